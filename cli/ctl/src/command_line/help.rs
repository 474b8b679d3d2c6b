//! The groups of commands in `--help`, and the suggestions for a mistyped one.

use clap::Command;

use super::kubectl;

/// The verbs that kubectl has too, by purpose.
const OBJECTS: &str = "get describe apply create run expose edit patch replace label annotate set delete wait \
    explain api-resources api-versions";
const WORKLOADS: &str = "logs exec attach cp port-forward events top rollout scale autoscale";
const NODES: &str = "cluster-info cordon uncordon drain taint auth certificate";
const GROUPS: [(&str, &str); 7] = [
    (
        "Cluster",
        "up down status doctor dashboard master worker store member token user certs secrets-encrypt \
         upgrade snapshot recover import export",
    ),
    ("Objects", OBJECTS),
    ("Workloads", WORKLOADS),
    ("Nodes and access", NODES),
    ("History", "changes history diff trace undo"),
    ("Testing", "envtest drill jepsen sim check bench"),
    ("Other", ""),
];
/// As in cobra.
const TYPO_DISTANCE_MAX: usize = 2;

pub(super) fn is_kubectl_verb(verb: &str) -> bool {
    [OBJECTS, WORKLOADS, NODES, "diff config version"]
        .iter()
        .any(|verbs| verbs.split(' ').any(|it| it == verb))
}

/// Returns the group of a command and its position there.
fn place(name: &str) -> (usize, usize) {
    let mut groups = GROUPS.iter().enumerate();
    let found =
        groups.find_map(|(group, (_, names))| Some((group, names.split(' ').position(|it| it == name)?)));
    found.unwrap_or((GROUPS.len() - 1, 0))
}

/// Lists the program's commands under headings, which clap cannot do.
pub(super) fn grouped(program: Command) -> Command {
    let header = program.get_styles().get_header();
    let literal = program.get_styles().get_literal();
    let mut commands: Vec<&Command> = program.get_subcommands().filter(|it| !it.is_hide_set()).collect();
    commands.sort_by_key(|command| place(command.get_name()));
    let width = commands.iter().map(|command| command.get_name().len()).max().unwrap_or(0);
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
    for group in commands.chunk_by(|a, b| place(a.get_name()).0 == place(b.get_name()).0) {
        let (title, _) = GROUPS[place(group[0].get_name()).0];
        template += &format!("\n{header}{title}:{header:#}\n");
        for command in group {
            let about = command.get_about().map(ToString::to_string).unwrap_or_default();
            template += &format!("  {literal}{:width$}{literal:#}  {about}\n", command.get_name());
        }
    }
    template += "\nkustomize (-k), Go templates, debug, proxy and plugins are handed to kubectl, if it is installed.\n";
    template += &format!("\n{header}Options:{header:#}\n{{options}}{{after-help}}");
    program.help_template(template)
}

/// Returns the error for a command that does not exist, with those that it resembles most.
pub(super) fn unknown_command(program: &Command, word: &str) -> anyhow::Error {
    let own = program.get_subcommands().filter(|command| !command.is_hide_set()).map(Command::get_name);
    let mut similar: Vec<&str> = own.chain(kubectl::COMMANDS).chain(kubectl::OFFLINE_COMMANDS).collect();
    let distance = |name: &str| {
        if name.starts_with(word) { 1 } else { strsim::osa_distance(&word.to_lowercase(), name) }
    };
    let closest = similar.iter().map(|name| distance(name)).fold(TYPO_DISTANCE_MAX, usize::min);
    similar.retain(|name| distance(name) == closest);
    let name = program.get_name();
    if similar.is_empty() {
        return anyhow::anyhow!("unknown command {word:?} for {name:?}; `{name} --help` lists the commands");
    }
    anyhow::anyhow!("unknown command {word:?} for {name:?}\n\nDid you mean this?\n\t{}", similar.join("\n\t"))
}
