//! The examples in `--help`. Each line of `examples.txt` belongs to the command that it runs.

use clap::Command;

const EXAMPLES: &str = include_str!("examples.txt");

/// Returns each example as its explanation and its command line.
fn examples() -> impl Iterator<Item = (&'static str, &'static str)> {
    EXAMPLES.lines().filter_map(|line| line.split_once(" | "))
}

/// Returns the arguments of the `xebec` invocation in a command line.
fn arguments(line: &str) -> Vec<&str> {
    let invocation = line.split_once("xebec ").map_or("", |(_, rest)| rest);
    invocation.split([')', '>']).next().unwrap_or_default().split_whitespace().collect()
}

struct Example {
    purpose: &'static str,
    line: &'static str,
    arguments: Vec<&'static str>,
}

/// Adds the examples to the program and its subcommands. Every start of the binary does this, so each is parsed once.
pub(super) fn add(program: Command) -> Command {
    const TOP_LEVEL: [&str; 5] = ["up", "status", "apply", "changes", "dashboard"];
    let parsed = Vec::from_iter(examples().map(|(purpose, line)| Example {
        purpose,
        line,
        arguments: arguments(line),
    }));
    let first =
        TOP_LEVEL.iter().filter_map(|name| parsed.iter().find(|example| example.arguments[0] == *name));
    with_examples(distribute(program, 0, &Vec::from_iter(&parsed)), &Vec::from_iter(first))
}

/// Passes the examples of `command`, which is invoked by `depth` words, on to its subcommands.
fn distribute(command: Command, depth: usize, examples: &[&Example]) -> Command {
    command.mut_subcommands(|subcommand| {
        let mut own = examples.to_vec();
        own.retain(|example| example.arguments.get(depth) == Some(&subcommand.get_name()));
        with_examples(distribute(subcommand, depth + 1, &own), &own)
    })
}

fn with_examples(command: Command, own: &[&Example]) -> Command {
    if own.is_empty() {
        return command;
    }
    let style = command.get_styles().get_header();
    let listed: Vec<String> =
        own.iter().map(|Example { purpose, line, .. }| format!("  # {purpose}\n  {line}")).collect();
    let rest = command.get_after_help().map(|rest| format!("\n\n{rest}")).unwrap_or_default();
    let help = format!("{style}Examples:{style:#}\n{}{rest}", listed.join("\n\n"));
    command.after_help(help)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_example_is_a_valid_command_line() {
        let mut command = crate::commands::command();
        for (_, line) in examples() {
            let parsed = command.try_get_matches_from_mut([vec!["xebec"], arguments(line)].concat());
            assert!(parsed.is_ok(), "{line}: {}", parsed.map(drop).expect_err("it has failed"));
        }
        assert_eq!(examples().count(), EXAMPLES.lines().count());
    }
}
