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

/// Adds the examples to `command`, which is invoked by the words `path`, and to its subcommands.
pub(super) fn add(command: Command, path: &[&str]) -> Command {
    const TOP_LEVEL: [&str; 5] = ["up", "status", "apply", "changes", "dashboard"];
    let own: Vec<_> = match path {
        [] => TOP_LEVEL
            .iter()
            .filter_map(|name| examples().find(|(_, line)| arguments(line)[0] == *name))
            .collect(),
        _ => examples().filter(|(_, line)| arguments(line).starts_with(path)).collect(),
    };
    let command = command.mut_subcommands(|subcommand| {
        let name = subcommand.get_name().to_owned();
        add(subcommand, &[path, &[name.as_str()]].concat())
    });
    if own.is_empty() {
        return command;
    }
    let style = command.get_styles().get_header();
    let listed: Vec<String> = own.iter().map(|(purpose, line)| format!("  # {purpose}\n  {line}")).collect();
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
