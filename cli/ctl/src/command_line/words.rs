//! Reads and rewrites the words of a command line before clap sees them.

use std::ffi::OsString;

use clap::{Arg, ArgAction, Command};

/// Returns whether `word`, such as `-n` or `--namespace`, is a name of `flag`.
pub(super) fn names(word: &str, flag: &Arg) -> bool {
    match word.strip_prefix("--") {
        Some(long) => flag.get_long() == Some(long),
        None => flag.get_short().is_some_and(|short| word == format!("-{short}")),
    }
}

/// Returns whether the word after `flag` is its value.
pub(super) fn takes_next(flag: &Arg) -> bool {
    flag.get_action().takes_values() && !flag.is_require_equals_set()
}

/// Returns the flags of this name in a command and its descendants.
pub(super) fn flags_named<'a>(command: &'a Command, word: &str) -> Vec<&'a Arg> {
    let own = command.get_arguments().filter(|flag| names(word, flag));
    own.chain(command.get_subcommands().flat_map(|command| flags_named(command, word))).collect()
}

/// Returns the words before `--`.
pub(super) fn options(arguments: &[OsString]) -> &[OsString] {
    &arguments[..arguments.iter().position(|word| word == "--").unwrap_or(arguments.len())]
}

/// Moves the command names of a line such as `xebec -n web set image …` ahead of the flags, which belong to the last
/// of them. Also returns that command.
pub(super) fn commands_first(program: &Command, mut arguments: Vec<OsString>) -> (Vec<OsString>, &Command) {
    let mut command = program;
    let mut moved = 0;
    let mut at = 1;
    while command.has_subcommands()
        && let Some(word) = arguments.get(at).and_then(|word| word.to_str())
    {
        if matches!(word, "--" | "-h" | "--help" | "-V" | "--version") {
            break;
        }
        if word.starts_with('-') {
            let has_value = word.contains('=') || (!word.starts_with("--") && word.len() > 2);
            let flags = flags_named(command, word);
            let needs_value = flags.is_empty() || flags.into_iter().any(takes_next);
            at += if needs_value && !has_value { 2 } else { 1 };
            continue;
        }
        let subcommand = command.find_subcommand(word);
        // An unknown verb may be kubectl's.
        if subcommand.is_some() || moved == 0 {
            moved += 1;
            arguments[moved..=at].rotate_right(1);
        }
        let Some(subcommand) = subcommand else { break };
        command = subcommand;
        at += 1;
    }
    (arguments, command)
}

/// Rewrites `--switch=true` to `--switch` and drops `--switch=false`. kubectl accepts these forms for every switch.
pub(super) fn plain_switches(command: &Command, arguments: &[OsString]) -> Vec<OsString> {
    let options = options(arguments);
    let mut plain: Vec<OsString> = Vec::new();
    for argument in options {
        if let Some((name, value)) = argument.to_str().and_then(|argument| argument.split_once('='))
            && let Some(flag) = command.get_arguments().find(|flag| names(name, flag))
            && matches!(flag.get_action(), ArgAction::SetTrue)
            && let Some(is_set) = boolean(value)
        {
            plain.retain(|earlier| !names(&earlier.to_string_lossy(), flag));
            if is_set {
                plain.push(name.into());
            }
        } else {
            plain.push(argument.clone());
        }
    }
    plain.extend_from_slice(&arguments[options.len()..]);
    plain
}

fn boolean(text: &str) -> Option<bool> {
    match text.to_lowercase().as_str() {
        "true" | "t" | "1" => Some(true),
        "false" | "f" | "0" => Some(false),
        _ => None,
    }
}

/// Removes every use of a flag that takes a value, and returns the last value. `name` includes its dashes.
pub(super) fn take_value(arguments: &mut Vec<OsString>, name: &str) -> Option<OsString> {
    let mut value = None;
    let mut at = 0;
    while at < options(arguments).len() {
        match arguments[at].to_str().and_then(|word| word.strip_prefix(name)) {
            Some("") if at + 1 < arguments.len() => value = Some(arguments.remove(at + 1)),
            Some(rest) if rest.starts_with('=') => value = Some(rest[1..].into()),
            Some(rest) if !name.starts_with("--") => value = Some(rest.into()),
            _ => {
                at += 1;
                continue;
            }
        }
        arguments.remove(at);
    }
    value
}

#[cfg(test)]
mod tests {
    use clap::Subcommand;

    use super::*;

    #[test]
    fn flags_may_precede_commands_and_switches_may_have_values() {
        let program = crate::Command::augment_subcommands(Command::new("x"));
        for (line, expected) in [
            ("x -n set set -n image image a", "x set image -n set -n image a"),
            ("x --insecure-skip-tls-verify -A -v6 get po", "x get --insecure-skip-tls-verify -A -v6 po"),
            ("x --context c plugin-name a", "x plugin-name --context c a"),
            ("x create -f job", "x create -f job"),
            ("x exec -t p --tty=false -i=true -- --tty=false", "x exec p -i -- --tty=false"),
        ] {
            let (moved, command) = commands_first(&program, line.split(' ').map(Into::into).collect());
            assert_eq!(plain_switches(command, &moved), expected.split(' ').collect::<Vec<_>>());
        }
    }
}
