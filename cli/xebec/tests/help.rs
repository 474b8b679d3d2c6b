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
    let listed = help.lines().skip_while(|line| *line != "Commands:").skip(1);
    let listed = listed.take_while(|line| !line.is_empty()).map(|line| {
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
