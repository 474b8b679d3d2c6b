//! Flags from the environment and from the configuration file, as in k3s.
//!
//! A flag `--tls-san` of `xebec master`, `xebec worker` or `xebec store` can also be set as `XEBEC_TLS_SAN` or as
//! `tls-san:` in the file. The command line takes precedence over the environment, and that over the file.
//! `xebec up` takes its own flags from the environment, but not from the file, which describes the host's master or
//! worker. The other commands use only `dir`. A key that has no effect on the server that reads the file is an error.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::io::ErrorKind;
use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use clap::{Arg, ArgMatches, Command};
use cluster::bootstrap::multi_host::{self, SharedConfig};
use ctl::cluster_dirs;
use serde_json::Value;

const FILE_VARIABLE: &str = "XEBEC_CONFIG_FILE";
const SERVERS: [&str; 3] = ["master", "worker", "store"];
/// Flags that mark a child process of `xebec up`, which is independent of the host's settings.
const LOCAL_CLUSTER_FLAGS: [&str; 2] = ["config", "cluster-id"];
/// Flags that are not settings. `dir` becomes a default value instead, because it applies to every command.
const EXCLUDED: [&str; 6] = ["config", "teardown", "help", "version", "output", "dir"];

type File = BTreeMap<String, Value>;

/// Parses the command line, completed by the settings. Exits on a usage error.
pub(crate) fn parse(command: Command) -> Result<ArgMatches> {
    let mut args: Vec<OsString> = std::env::args_os().collect();
    if let Some(store) =
        command.find_subcommand("store").filter(|_| args.get(1).is_some_and(|word| word == "store"))
    {
        args = args.into_iter().map(|word| with_two_dashes(store, word)).collect();
    }
    let words: Vec<String> = args.iter().skip(1).map(|arg| arg.to_string_lossy().into_owned()).collect();
    let env = |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty());
    if let Some(server) = configurable(&command, &words) {
        let path = cluster_dirs::config_file();
        let invalid = || format!("invalid settings in {} or the environment", path.display());
        let mut file = read(&path, env(FILE_VARIABLE).is_some()).with_context(invalid)?;
        // The file describes the host's own master, beside which a rehearsal runs.
        if flag_value(&words, "dir").map(str::to_owned).or_else(|| env("XEBEC_DIR")).is_some_and(is_rehearsal)
        {
            file.clear();
        }
        let added = flags(server, &words, &file, env).with_context(invalid)?;
        check_keys(&command, server, &[&words[..], &added].concat(), &file).with_context(invalid)?;
        args.extend(added.into_iter().map(Into::into));
    }
    if let Some(up) = command.find_subcommand("up").filter(|_| words.first().is_some_and(|word| word == "up"))
    {
        let added = flags(up, &words, &File::new(), env).context("invalid settings in the environment")?;
        args.extend(added.into_iter().map(Into::into));
    }
    let host = cluster_dirs::host();
    let command = command.mut_subcommands(|command| match command.get_name() {
        "master" => with_default_dir(command, &host),
        "worker" => with_default_dir(command, &host.join("worker")),
        _ => command,
    });
    Ok(ctl::command_line::parse(command, args))
}

/// Turns `-data-dir` into `--data-dir`. etcd accepts both, and Compose files such as that of Milvus use the former.
fn with_two_dashes(command: &Command, word: OsString) -> OsString {
    let name = word.to_str().and_then(|word| word.strip_prefix('-')?.split('=').next());
    if name.is_some() && command.get_arguments().any(|flag| flag.get_long() == name) {
        return format!("-{}", word.display()).into();
    }
    word
}

fn with_default_dir(server: Command, dir: &Path) -> Command {
    // clap requires default values that live as long as the process.
    let dir: &'static Path = Box::leak(dir.into());
    server
        .mut_args(|arg| if arg.get_long() == Some("dir") { arg.default_value(dir.as_os_str()) } else { arg })
}

/// Returns the subcommand if `words` start a server to which the settings apply.
fn configurable<'a>(command: &'a Command, words: &[String]) -> Option<&'a Command> {
    let name = words.first().filter(|name| SERVERS.contains(&name.as_str()))?;
    let has_subcommand = words.get(1).is_some_and(|word| !word.starts_with('-'));
    let is_exempt = LOCAL_CLUSTER_FLAGS.iter().chain(&["help"]).any(|flag| has_flag(words, flag));
    command.find_subcommand(name).filter(|_| !has_subcommand && !is_exempt)
}

fn has_flag(words: &[String], flag: &str) -> bool {
    words.iter().filter_map(|word| word.strip_prefix("--")?.split('=').next()).any(|name| name == flag)
}

fn flag_value<'a>(words: &'a [String], flag: &str) -> Option<&'a str> {
    let index = words.iter().position(|word| has_flag(std::slice::from_ref(word), flag))?;
    words[index].split_once('=').map(|(_, value)| value).or_else(|| words.get(index + 1).map(String::as_str))
}

fn is_rehearsal(dir: String) -> bool {
    SharedConfig::read(&multi_host::shared_dir(dir.as_ref())).is_ok_and(|cluster| cluster.is_rehearsal)
}

fn read(path: &Path, is_required: bool) -> Result<File> {
    match std::fs::read_to_string(path) {
        Err(error) if error.kind() == ErrorKind::NotFound && !is_required => Ok(File::new()),
        text => Ok(yaml_serde::from_str::<Option<File>>(&text?)?.unwrap_or_default()),
    }
}

fn settings_of(server: &Command) -> impl Iterator<Item = (&Arg, &str)> {
    let named = server.get_arguments().filter_map(|arg| Some((arg, arg.get_long()?)));
    named.filter(|(arg, long)| !arg.is_hide_set() && !EXCLUDED.contains(long))
}

/// Returns the name of a flag and its aliases.
fn names(arg: &Arg) -> impl Iterator<Item = &str> {
    arg.get_long().into_iter().chain(arg.get_all_aliases().unwrap_or_default())
}

fn variable(flag: &str) -> String {
    format!("XEBEC_{}", flag.to_uppercase().replace('-', "_"))
}

/// Returns the variables that configure `xebec master` or `xebec worker`, but have no effect on `xebec up`.
pub(crate) fn ignored_by_up(command: &Command) -> BTreeSet<String> {
    let settings = |name: &str| command.find_subcommand(name).into_iter().flat_map(settings_of);
    let applied: Vec<String> = settings("up").map(|(_, long)| variable(long)).collect();
    let servers = settings("master").chain(settings("worker")).map(|(arg, long)| (arg, variable(long)));
    // A child process inherits the environment, so it reads the variable that a flag declares itself.
    let not_inherited = servers.filter(|(arg, name)| arg.get_env() != Some(OsStr::new(name)));
    let names = not_inherited.map(|(_, name)| name).chain([FILE_VARIABLE.to_owned()]);
    names.filter(|name| !applied.contains(name)).collect()
}

/// Rejects a key that has no effect on `server`. `words` is its command line, completed by the settings.
fn check_keys(command: &Command, server: &Command, words: &[String], file: &File) -> Result<()> {
    // These processes read the file of the host's master too, which has checked it.
    let is_shared = has_flag(words, "colocated") || has_flag(words, "teardown");
    let role = server.get_name();
    for key in file.keys().filter(|key| *key != "dir") {
        let has_key = |name: &&str| {
            let mut settings = command.find_subcommand(name).into_iter().flat_map(settings_of);
            settings.any(|(arg, _)| names(arg).any(|name| name == key))
        };
        let owners: Vec<&str> = SERVERS.into_iter().filter(has_key).collect();
        let Some(owner) = owners.first() else {
            bail!("unknown setting {key:?}; use the flag names of `xebec {role} --help`, without dashes")
        };
        if is_shared || owners.contains(&role) {
            continue;
        }
        if role == "master" && owners.contains(&"worker") {
            ensure!(
                has_flag(words, "node"),
                "{key:?} has no effect on a master that is not a node; remove it, or set `node: true`"
            );
            continue;
        }
        bail!(
            "{key:?} is a setting of `xebec {owner}` and has no effect on `xebec {role}`; remove it, or give each server \
             its own file with {FILE_VARIABLE}"
        );
    }
    Ok(())
}

/// Returns the flags that the settings add to the command line `words`.
fn flags(
    server: &Command,
    words: &[String],
    file: &File,
    env: impl Fn(&str) -> Option<String>,
) -> Result<Vec<String>> {
    let given: Vec<&Arg> =
        server.get_arguments().filter(|arg| names(arg).any(|name| has_flag(words, name))).collect();
    let mut flags = Vec::new();
    for (arg, long) in settings_of(server) {
        let has_own_variable = arg.get_env().and_then(|name| env(name.to_str()?)).is_some();
        if given.contains(&arg) || has_own_variable {
            continue;
        }
        let keys: Vec<&str> = names(arg).filter(|name| file.contains_key(*name)).collect();
        ensure!(keys.len() <= 1, "{} are the same setting; remove one", keys.join(" and "));
        let from_env = names(arg).find_map(|name| env(&variable(name))).map(Value::String);
        let values = match from_env.or_else(|| file.get(*keys.first()?).cloned()) {
            Some(Value::Array(values)) => values,
            value => value.into_iter().collect(),
        };
        for value in values {
            let text = match value {
                Value::String(text) => text,
                Value::Bool(_) | Value::Number(_) => value.to_string(),
                _ => bail!("{long} must be a string, a number, true or false, or a list of those"),
            };
            match text.as_str() {
                _ if arg.get_action().takes_values() => flags.push(format!("--{long}={text}")),
                "true" | "1" => flags.push(format!("--{long}")),
                "false" | "0" => {}
                _ => bail!("{long} must be true or false"),
            }
        }
    }
    Ok(flags)
}

/// Returns the flags of the subcommand that have a value, from any source, with credentials redacted.
pub(crate) fn publishable(root: &Command, matches: &ArgMatches) -> BTreeMap<String, String> {
    let chosen =
        matches.subcommand().and_then(|(name, matches)| Some((root.find_subcommand(name)?, matches)));
    let flags = chosen.into_iter().flat_map(|(command, matches)| {
        command.get_arguments().filter_map(move |flag| {
            let (name, values) = (flag.get_long()?, matches.try_get_raw(flag.get_id().as_str()).ok()??);
            let value = values.map(|value| value.to_string_lossy()).collect::<Vec<_>>().join(",");
            // A URL may have a password, and the value may be a flag of another command.
            let is_secret = ["token", "secret", "password", "key"]
                .iter()
                .any(|word| name.contains(word) || value.contains(word))
                || value.contains('@');
            Some((name.to_owned(), if is_secret { "CLASSIFIED".to_owned() } else { value }))
        })
    });
    flags.collect()
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::commands::Cli;

    #[test]
    fn published_flags_have_defaults_and_no_credentials() -> Result<()> {
        let words = ["xebec", "master", "--server=https://a:6443", "--token=hidden"];
        let flags = publishable(&Cli::command(), &Cli::command().try_get_matches_from(words)?);
        assert_eq!((flags["token"].as_str(), flags["audit-log-maxage"].as_str()), ("CLASSIFIED", "30"));
        Ok(())
    }

    #[test]
    fn up_ignores_only_variables_that_reach_no_process() {
        let ignored = ignored_by_up(&Cli::command());
        for name in ["XEBEC_AUDIT_LOG_PATH", "XEBEC_ELECTION_TIMEOUT", "XEBEC_STATIC_PODS"] {
            assert!(ignored.contains(name), "{name}");
        }
        for name in ["XEBEC_POD_CIDR", "XEBEC_BACKUP_DIR", "XEBEC_DIR"] {
            assert!(!ignored.contains(name), "{name}");
        }
    }

    #[test]
    fn command_line_overrides_environment_which_overrides_file() -> Result<()> {
        let command = Cli::command();
        let text =
            "name: file\naddress: 10.0.0.1\nvip: 10.0.0.9\ntls-san: [a, b]\nnew-cluster: true\netcd: false\n";
        let file: File = yaml_serde::from_str(text)?;
        let words = ["master", "--name=flag"].map(str::to_owned);
        let env = |name: &str| ["XEBEC_NAME", "XEBEC_ADDRESS"].contains(&name).then(|| "10.0.0.2".to_owned());
        let mut added = flags(configurable(&command, &words).context("a server")?, &words, &file, env)?;
        added.sort();
        assert_eq!(
            added,
            ["--address=10.0.0.2", "--new-cluster", "--tls-san=a", "--tls-san=b", "--vip=10.0.0.9"]
        );

        for words in [&["status"][..], &["store", "get", "key"], &["master", "--config", "config.json"]] {
            let words: Vec<String> = words.iter().map(|word| (*word).to_owned()).collect();
            assert!(configurable(&command, &words).is_none(), "{words:?}");
        }
        Ok(())
    }

    #[test]
    fn key_without_effect_in_its_role_is_an_error() -> Result<()> {
        let command = Cli::command();
        for (line, text, expected) in [
            ("master", "node-ip: 10.0.0.1", Ok("--address=10.0.0.1")),
            ("master --node-ip=10.0.0.2", "address: 10.0.0.1", Ok("")),
            ("master", "{node: true, static-pods: /pods, dir: /x}", Ok("--node")),
            ("master --node", "static-pods: /pods", Ok("")),
            ("worker --colocated=1", "{vip: 10.0.0.9, static-pods: /pods}", Ok("--static-pods=/pods")),
            ("worker --teardown", "new-cluster: true", Ok("")),
            ("master", "{node-ip: 10.0.0.1, address: 10.0.0.2}", Err("the same setting")),
            ("master", "static-pods: /pods", Err("set `node: true`")),
            ("master --node", "listen-client-urls: http://a:1", Err("a setting of `xebec store`")),
            ("worker", "vip: 10.0.0.9", Err("a setting of `xebec master`")),
            ("store", "token: a", Err("no effect on `xebec store`")),
            ("worker", "tls-sans: a", Err("unknown setting")),
        ] {
            let (words, file): (Vec<String>, File) =
                (line.split(' ').map(str::to_owned).collect(), yaml_serde::from_str(text)?);
            let server = configurable(&command, &words).context("a server")?;
            let found = flags(server, &words, &file, |_| None).and_then(|added| {
                check_keys(&command, server, &[&words[..], &added].concat(), &file)?;
                Ok(added.join(" "))
            });
            match expected {
                Ok(added) => assert_eq!(found?, added, "{line}: {text}"),
                Err(advice) => {
                    assert!(found.is_err_and(|error| error.to_string().contains(advice)), "{line}: {text}")
                }
            }
        }
        Ok(())
    }
}
