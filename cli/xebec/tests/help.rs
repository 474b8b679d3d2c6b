//! Checks the command line of the built binary.
//!
//! Having an integration test also makes `cargo test` build the binary, which the end-to-end tests run.

use std::process::Command;

/// Returns the subcommands listed in the help text of `xebec ARGS`, after checking that each has a summary.
fn subcommands(args: &[String]) -> Vec<String> {
    let output = Command::new(env!("CARGO_BIN_EXE_xebec")).args(args).arg("-h").output();
    let output = output.expect("xebec starts");
    assert!(output.status.success(), "xebec {args:?} -h: {output:?}");
    let help = String::from_utf8_lossy(&output.stdout);
    let is_list = |section: &&str| match section.lines().next() {
        Some("Options:" | "Examples:") | None => false,
        // The top level has a section for each group.
        Some(heading) => heading == "Commands:" || (args.is_empty() && heading.ends_with(':')),
    };
    let listed = help.split("\n\n").filter(is_list).flat_map(|section| section.lines().skip(1)).map(|line| {
        let (name, _) = line.trim().split_once(' ').unwrap_or_else(|| panic!("{line} has no summary"));
        name.to_owned()
    });
    listed.filter(|name| name != "help").collect()
}

#[test]
fn every_subcommand_has_help() {
    let mut pending = vec![Vec::new()];
    let mut checked = Vec::new();
    while let Some(args) = pending.pop() {
        pending.extend(subcommands(&args).into_iter().map(|name| [args.clone(), vec![name]].concat()));
        checked.push(args.join(" "));
    }
    assert!(checked.iter().any(|command| command == "snapshot restore"), "{checked:?}");
}

#[test]
fn a_revision_bump_that_would_overflow_is_a_usage_error() {
    for command in [&["recover", "--plan"][..], &["snapshot", "restore", "backup"]] {
        let flag = format!("--bump-revision={}", i64::MAX);
        let output = Command::new(env!("CARGO_BIN_EXE_xebec")).args(command).arg(flag).output();
        let output = output.expect("xebec starts");
        assert!(!output.status.success(), "{output:?}");
        assert!(String::from_utf8_lossy(&output.stderr).contains("is not in 0..="), "{output:?}");
    }
}
