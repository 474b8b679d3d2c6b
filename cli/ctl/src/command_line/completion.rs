//! Shell completion. The scripts run `PROGRAM __complete WORD...`, which prints what the last word may become, one
//! candidate on a line. The upstream counterpart is kubectl's `util/completion`.

use std::ffi::OsString;
use std::time::Duration;

use anyhow::Result;
use apimachinery::json::{items, text};
use clap::{Arg, Args, Command, FromArgMatches};

use super::words::{commands_first, flags_named, names, takes_next};
use crate::kubeconfig::ConnectionArgs;
use crate::selection::{containers, one_pod};
use crate::session::Session;
use crate::terminal;

/// The shell is blocked meanwhile.
const TIMEOUT: Duration = Duration::from_secs(5);
const METADATA: &str = "application/json;as=PartialObjectMetadataList;v=v1;g=meta.k8s.io,application/json";

/// Returns the candidates for an argument of a command that this crate does not define.
pub type OtherValues = fn(&Command, &Arg) -> Vec<String>;

/// Returns the script of `program` for bash, zsh or fish.
pub fn script(program: &str, shell: &str) -> Option<String> {
    let script = match shell {
        "bash" => include_str!("completion.bash"),
        "zsh" => include_str!("completion.zsh"),
        "fish" => include_str!("completion.fish"),
        _ => return None,
    };
    Some(script.replace("PROGRAM", program))
}

/// If a script has started this process, prints the candidates and exits.
pub fn answer(program: fn() -> Command, other: OtherValues) {
    let mut words: Vec<OsString> = std::env::args_os().skip(1).collect();
    if words.first().is_none_or(|word| word != "__complete") {
        return;
    }
    let current = words.pop().unwrap_or_default().to_string_lossy().into_owned();
    let mut program = program();
    program.build();
    let (words, command) = commands_first(&program, words);
    let depth = command.get_bin_name().map_or(1, |path| path.split(' ').count());
    let line = Line::parse(command, words.get(depth..).unwrap_or_default());
    // A failure must not disturb the prompt.
    for candidate in line.candidates(&current, other).unwrap_or_default() {
        if candidate.starts_with(&current) && !candidate.contains(char::is_control) {
            let _ = terminal::line(candidate);
        }
    }
    std::process::exit(0);
}

/// The words between the command and the cursor.
struct Line<'a> {
    command: &'a Command,
    positionals: Vec<String>,
    /// The flags that select the cluster and the namespace, each as one word.
    connection: Vec<String>,
    /// The flag whose value is at the cursor.
    pending: Option<&'a Arg>,
}

/// What only the cluster knows.
enum Query<'a> {
    Kinds,
    Names(&'a str),
    Containers(&'a str),
}

impl<'a> Line<'a> {
    fn parse(command: &'a Command, words: &[OsString]) -> Line<'a> {
        let mut line = Line { command, positionals: Vec::new(), connection: Vec::new(), pending: None };
        for word in words.iter().map(|word| word.to_string_lossy()) {
            if let Some(flag) = line.pending.take() {
                line.record(flag, &word);
            } else if !word.starts_with('-') {
                line.positionals.push(word.into_owned());
            } else if let Some(flag) = line.flag(&word) {
                if takes_next(flag) {
                    line.pending = Some(flag);
                } else {
                    line.record(flag, "true");
                }
            } else if let Some((name, value)) = word.split_once('=').or(word.split_at_checked(2))
                && let Some(flag) = line.flag(name)
            {
                line.record(flag, value);
            }
        }
        line
    }

    fn flag(&self, word: &str) -> Option<&'a Arg> {
        let own = self.command.get_arguments().find(|flag| names(word, flag));
        own.or_else(|| flags_named(self.command, word).into_iter().find(|flag| flag.is_global_set()))
    }

    fn record(&mut self, flag: &Arg, value: &str) {
        let connection = connection_flags();
        let known = connection.get_arguments().find(|known| known.get_id() == flag.get_id());
        let Some(name) = known.and_then(Arg::get_long) else { return };
        // The shell has not expanded the word yet.
        self.connection.push(match value.strip_prefix("~/").zip(crate::cluster_dirs::home()) {
            Some((path, home)) => format!("--{name}={}", home.join(path).display()),
            None => format!("--{name}={value}"),
        });
    }

    fn candidates(&self, current: &str, other: OtherValues) -> Result<Vec<String>> {
        if let Some(flag) = self.pending {
            return self.values(flag, current, other);
        }
        if let Some((name, value)) = current.split_once('=')
            && let Some(flag) = self.flag(name)
        {
            return Ok(prefixed(&format!("{name}="), self.values(flag, value, other)?));
        }
        if current.starts_with('-') {
            let flags = self.command.get_arguments().filter(|flag| !flag.is_hide_set());
            return Ok(flags.filter_map(Arg::get_long).map(|name| format!("--{name}")).collect());
        }
        if self.command.has_subcommands() {
            let commands = self.command.get_subcommands().filter(|command| !command.is_hide_set());
            return Ok(commands.map(|command| command.get_name().to_owned()).collect());
        }
        let is_list = |it: &Arg| it.get_num_args().is_some_and(|count| count.max_values() > 1);
        let mut positionals = self.command.get_positionals().enumerate();
        match positionals.find(|(at, it)| *at == self.positionals.len() || is_list(it)) {
            Some((_, positional)) => self.values(positional, current, other),
            None => Ok(Vec::new()),
        }
    }

    /// Returns the values of an argument, which its placeholder in `--help` describes.
    fn values(&self, argument: &Arg, current: &str, other: OtherValues) -> Result<Vec<String>> {
        let possible = argument.get_possible_values();
        if !possible.is_empty() {
            return Ok(possible.iter().map(|value| value.get_name().to_owned()).collect());
        }
        let takes_objects =
            self.command.get_positionals().next().is_some_and(|it| placeholder(it).starts_with("TYPE"));
        let kubeconfig = || self.connection()?.kubeconfig.load();
        match placeholder(argument) {
            _ if takes_objects && argument.is_positional() => self.objects(current),
            "CONTEXT" => Ok(kubeconfig()?.contexts.into_iter().map(|named| named.name).collect()),
            "CLUSTER" => Ok(kubeconfig()?.clusters.into_iter().map(|named| named.name).collect()),
            "AUTHINFO" => Ok(kubeconfig()?.auth_infos.into_iter().map(|named| named.name).collect()),
            "NAMESPACE" => self.ask(Query::Names("namespaces")),
            "NODE" => self.ask(Query::Names("nodes")),
            "POD" if !current.contains('/') => self.ask(Query::Names("pods")),
            "POD" | "TYPE/NAME" => self.objects(current),
            "CONTAINER" if !self.positionals.is_empty() => self.ask(Query::Containers(&self.positionals[0])),
            "OUTPUT" => Ok(["json", "jsonpath=", "name", "wide", "yaml"].map(str::to_owned).into()),
            _ => Ok(other(self.command, argument)),
        }
    }

    /// Completes `TYPE[,TYPE...] NAME...` and `TYPE/NAME...`.
    fn objects(&self, current: &str) -> Result<Vec<String>> {
        if let Some((kind, _)) = current.split_once('/') {
            return Ok(prefixed(&format!("{kind}/"), self.ask(Query::Names(kind))?));
        }
        match self.positionals.split_first() {
            Some((kind, given)) if !kind.contains('/') => {
                let mut names = self.ask(Query::Names(kind))?;
                names.retain(|name| !given.contains(name));
                Ok(names)
            }
            _ => Ok(prefixed(current.trim_end_matches(|it| it != ','), self.ask(Query::Kinds)?)),
        }
    }

    fn connection(&self) -> Result<ConnectionArgs> {
        Ok(ConnectionArgs::from_arg_matches(&connection_flags().try_get_matches_from(&self.connection)?)?)
    }

    fn ask(&self, query: Query<'_>) -> Result<Vec<String>> {
        let connection = self.connection()?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(async { tokio::time::timeout(TIMEOUT, Box::pin(query.run(&connection))).await? })
    }
}

impl Query<'_> {
    async fn run(self, connection: &ConnectionArgs) -> Result<Vec<String>> {
        let session = Session::open(connection).await?;
        Ok(match self {
            Query::Kinds => {
                let readable = session.discovery.preferred().filter(|resource| resource.allows("get"));
                readable.map(|resource| resource.qualify(&resource.plural)).collect()
            }
            Query::Names(kind) => {
                let path = session.discovery.find(kind)?.path(&session.namespace, "");
                let list = session.api.list(&path, METADATA, "").await?;
                items(&list["items"]).iter().map(|item| text(&item["metadata"]["name"]).to_owned()).collect()
            }
            Query::Containers(pod) => {
                let pod = one_pod(&session, pod).await?;
                containers(&pod).into_iter().map(|(name, _)| name.to_owned()).collect()
            }
        })
    }
}

fn connection_flags() -> Command {
    ConnectionArgs::augment_args(Command::new("connection").no_binary_name(true).args_override_self(true))
}

fn placeholder(argument: &Arg) -> &str {
    argument.get_value_names().and_then(<[_]>::first).map_or("", |name| name.as_str())
}

fn prefixed(prefix: &str, values: Vec<String>) -> Vec<String> {
    values.into_iter().map(|value| format!("{prefix}{value}")).collect()
}
