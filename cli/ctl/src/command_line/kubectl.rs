//! Hands what only kubectl can do over to it: kustomize, Go templates, `debug`, plugins and rare flags.

use std::ffi::{OsStr, OsString};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result};

use super::words::{options, take_value};
use crate::kubeconfig::{KubeconfigArgs, NoKubeconfig};

/// kubectl's own commands that talk to a cluster, and those that do not.
pub(super) const COMMANDS: [&str; 3] = ["alpha", "debug", "proxy"];
pub(super) const OFFLINE_COMMANDS: [&str; 4] = ["kuberc", "kustomize", "options", "plugin"];
const FLAGS: [&str; 4] = ["-k", "--kustomize", "--template", "--prune"];
const FORMATS: [&str; 5] = ["go-template", "go-template-file", "template", "templatefile", "kyaml"];
/// Identifies the command line that was handed over, in case `kubectl` is a link or a script that runs this program.
const HANDED_OVER: &str = "XEBEC_HANDED_OVER";

/// Searches `PATH`, without its relative entries: the working directory may be a stranger's.
fn find_program(name: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH")?;
    let mut files = std::env::split_paths(&path).filter(|dir| dir.is_absolute()).map(|dir| dir.join(name));
    files.find(|file| file.metadata().is_ok_and(|it| it.is_file() && it.permissions().mode() & 0o111 != 0))
}

fn fingerprint(arguments: &[OsString]) -> String {
    let mut hasher = DefaultHasher::new();
    // A script may add flags each time, but keeps the verb and the end.
    (arguments.first(), arguments.last()).hash(&mut hasher);
    hasher.finish().to_string()
}

/// Returns the kubectl to which `arguments` can be handed, if there is one.
pub(super) fn find(arguments: &[OsString]) -> Option<PathBuf> {
    if std::env::var(HANDED_OVER) == Ok(fingerprint(arguments)) {
        return None;
    }
    find_program("kubectl")
}

/// Returns whether the arguments start with a command of kubectl's or with the name of an installed plugin.
pub(super) fn has_command(arguments: &[OsString]) -> bool {
    if COMMANDS.iter().chain(&OFFLINE_COMMANDS).any(|command| arguments[0] == *command) {
        return true;
    }
    let mut name = "kubectl".to_owned();
    for word in arguments.iter().map_while(|word| word.to_str()) {
        name = format!("{name}-{}", word.replace('-', "_"));
        if find_program(&name).is_some() {
            return true;
        }
    }
    false
}

/// Names the flag or output format for which a command line needs kubectl.
pub(super) fn exclusive_feature(arguments: &[OsString]) -> Option<String> {
    let among = |word: &OsStr, known: &[&'static str]| {
        let name = word.to_str()?.split('=').next()?;
        known.iter().copied().find(|known| *known == name)
    };
    if let Some(flag) = options(arguments).iter().find_map(|word| among(word, &FLAGS)) {
        return Some(format!("`{flag}`"));
    }
    let output = ["-o", "--output"].into_iter().find_map(|name| take_value(&mut arguments.to_vec(), name))?;
    among(&output, &FORMATS).map(|format| format!("`-o {format}`"))
}

/// Replaces this process by kubectl, on the cluster that this program would use. Returns why that was not possible.
pub(super) fn hand_over(feature: &str, arguments: &[OsString]) -> anyhow::Error {
    let Err(error) = execute(feature, arguments.to_vec());
    error
}

fn execute(feature: &str, mut arguments: Vec<OsString>) -> Result<!> {
    let program = find(&arguments).with_context(|| {
        format!(
            "{feature} needs kubectl, which is not installed; put it in PATH and run the same command again"
        )
    })?;
    let mut command = Command::new(&program);
    let mut selected =
        KubeconfigArgs::new(take_value(&mut arguments.clone(), "--kubeconfig").map(Into::into), None);
    selected.dir = take_value(&mut arguments, "--dir").map(Into::into);
    if let (Some(file), None) = (&selected.kubeconfig, &selected.dir) {
        // It may be a pipe, which only kubectl must read.
        command.env("KUBECONFIG", std::path::absolute(file)?);
    } else if !OFFLINE_COMMANDS.iter().any(|command| arguments[0] == *command) {
        // Loading rejects credentials that kubectl must not use either.
        match selected.load() {
            // Plugins need not understand `--kubeconfig`, and may change their directory.
            Ok(_) => {
                let files: Result<Vec<_>, _> = selected.files()?.iter().map(std::path::absolute).collect();
                command.env("KUBECONFIG", std::env::join_paths(files?)?);
            }
            // `--server` may name the cluster, and some plugins need none.
            Err(error) if error.is::<NoKubeconfig>() => {}
            Err(error) => return Err(error),
        }
    }
    let error = command.env(HANDED_OVER, fingerprint(&arguments)).args(arguments).exec();
    Err(error).with_context(|| format!("failed to run {}", program.display()))
}
