//! `xebec config`: shows and edits kubeconfig files. Fields that it does not know are kept.

mod entries;

use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow, ensure};
use apimachinery::json::{items, text};
use clap::{Args, Subcommand};
use serde_json::{Value, json};

use crate::kubeconfig::{ConnectionArgs, NoKubeconfig};
use crate::printers::table::TableWriter;
use crate::printers::{Printer, pretty_json, yaml};
use crate::terminal;

const CURRENT: &str = "current-context";
const LISTS: [&str; 3] = ["clusters", "contexts", "users"];

/// Show, select and edit the contexts, clusters and users of a kubeconfig.
#[derive(Args, Clone, Debug)]
pub struct Config {
    #[command(subcommand)]
    action: Action,
    #[command(flatten)]
    connection: ConnectionArgs,
}

#[derive(Subcommand, Clone, Debug)]
enum Action {
    /// Print the name of the current context.
    CurrentContext,
    /// List the contexts.
    GetContexts {
        /// Contexts to list [default: all].
        #[arg(value_name = "CONTEXT")]
        names: Vec<String>,
        /// Output format.
        #[arg(short, long, value_parser = ["name", "json"])]
        output: Option<String>,
        /// Omit the table's header.
        #[arg(long)]
        no_headers: bool,
    },
    /// Select the current context.
    #[command(alias = "use")]
    UseContext {
        /// Name of the context.
        #[arg(value_name = "CONTEXT")]
        name: String,
    },
    /// Create a context, or change its --cluster, --user or --namespace.
    SetContext {
        /// Name of the context.
        #[arg(value_name = "CONTEXT", required_unless_present = "current", conflicts_with = "current")]
        name: Option<String>,
        /// Change the current context.
        #[arg(long)]
        current: bool,
    },
    /// Create a cluster, or change its --server, --certificate-authority, --tls-server-name or --insecure-skip-tls-verify.
    SetCluster {
        /// Name of the cluster.
        cluster: String,
        /// Store the certificate instead of its path.
        #[arg(long)]
        embed_certs: bool,
    },
    /// Create a user, or change its --token, --client-certificate or --client-key.
    SetCredentials {
        /// Name of the user.
        authinfo: String,
        /// Store the certificate and key instead of their paths.
        #[arg(long)]
        embed_certs: bool,
    },
    /// Remove current-context, an entry such as users.NAME, or a setting such as contexts.NAME.namespace.
    Unset {
        /// What to remove.
        property: String,
    },
    /// List the clusters.
    GetClusters,
    /// List the users.
    GetUsers,
    /// Delete a cluster.
    DeleteCluster {
        /// Name of the cluster.
        cluster: String,
    },
    /// Delete a user.
    DeleteUser {
        /// Name of the user.
        authinfo: String,
    },
    /// Rename a context.
    RenameContext {
        /// Name of the context.
        #[arg(value_name = "CONTEXT")]
        name: String,
        /// Its new name.
        new_name: String,
    },
    /// Delete a context.
    DeleteContext {
        /// Name of the context.
        #[arg(value_name = "CONTEXT")]
        name: String,
    },
    /// Print the merged kubeconfig without its credentials.
    View {
        /// Only what the current context uses.
        #[arg(long)]
        minify: bool,
        /// Include the credentials.
        #[arg(long)]
        raw: bool,
        /// Include the credentials, and the contents of the files that they are in.
        #[arg(long)]
        flatten: bool,
        /// Output format: yaml, json or jsonpath=TEMPLATE.
        #[arg(short, long, default_value = "yaml")]
        output: String,
    },
}

/// The kubeconfig files, in order of precedence.
struct Files(Vec<(PathBuf, Value)>);

impl Files {
    fn read(paths: Vec<PathBuf>) -> Result<Files> {
        let read = |path: PathBuf| {
            let bytes = std::fs::read(&path).with_context(|| format!("failed to read {}", path.display()))?;
            let content =
                apimachinery::yaml::parse(&bytes).map_err(|error| anyhow!("{}: {error}", path.display()))?;
            ensure!(content.is_object() || content.is_null(), "{} is not a kubeconfig", path.display());
            Ok((path, content))
        };
        paths.into_iter().map(read).collect::<Result<_>>().map(Files)
    }

    fn current(&self) -> Option<String> {
        self.0.iter().map(|(_, file)| text(&file[CURRENT])).find(|name| !name.is_empty()).map(str::to_owned)
    }

    /// Returns the entries of a list by name. The first file that has a name defines it.
    fn merged(&self, list: &str) -> Vec<Value> {
        let mut entries: Vec<Value> =
            self.0.iter().flat_map(|(_, file)| items(&file[list])).cloned().collect();
        entries.sort_by(|a, b| text(&a["name"]).cmp(text(&b["name"])));
        entries.dedup_by(|a, b| a["name"] == b["name"]);
        entries
    }

    /// Returns the file that defines a `context`, `cluster` or `user`, and its position there.
    fn find(&self, kind: &str, name: &str) -> Result<(usize, usize)> {
        let position =
            |file: &Value| items(&file[format!("{kind}s")]).iter().position(|entry| entry["name"] == name);
        let found = self.0.iter().enumerate().find_map(|(index, (_, file))| Some((index, position(file)?)));
        found.with_context(|| format!("no {kind} exists with the name: {name:?}"))
    }

    fn edit(&mut self, index: usize, change: impl FnOnce(&mut Value)) -> Result<()> {
        let (path, file) = &mut self.0[index];
        change(file);
        replace(path, &yaml::to_string(file)).with_context(|| format!("failed to write {}", path.display()))
    }
}

/// Replaces a file atomically, so that a full disk cannot destroy the credentials in it.
fn replace(path: &Path, content: &str) -> std::io::Result<()> {
    let path = path.canonicalize()?;
    let (staged, old) = (path.with_extension(format!("new-{}", std::process::id())), path.metadata()?);
    let mut file = std::fs::File::options().write(true).create_new(true).mode(0o600).open(&staged)?;
    let mut write = || {
        use std::os::unix::fs::MetadataExt;
        // Under sudo, the file must stay its owner's. Other users cannot change the owner and need not.
        let _ = std::os::unix::fs::fchown(&file, Some(old.uid()), Some(old.gid()));
        file.set_permissions(old.permissions())?;
        file.write_all(content.as_bytes())?;
        file.sync_all()?;
        std::fs::rename(&staged, &path)
    };
    write().inspect_err(|_| drop(std::fs::remove_file(&staged)))
}

impl Config {
    /// Returns the kubeconfig files. A subcommand that adds an entry creates the first one if there is none.
    fn paths(&self) -> Result<Vec<PathBuf>> {
        let paths = self.connection.kubeconfig.files();
        if !matches!(
            self.action,
            Action::SetCluster { .. }
                | Action::SetCredentials { .. }
                | Action::SetContext { current: false, .. }
        ) {
            return paths;
        }
        let path = match paths {
            Ok(paths) if paths[0].exists() => return Ok(paths),
            Ok(mut paths) => paths.swap_remove(0),
            Err(error) => match error.downcast()? {
                NoKubeconfig::Missing(path) => path,
                NoKubeconfig::Unset => {
                    crate::cluster_dirs::home().context("$HOME is not set")?.join(".kube/config")
                }
            },
        };
        let create = || {
            std::fs::create_dir_all(path.with_file_name(""))?;
            let mut file = std::fs::File::options().write(true).create_new(true).mode(0o600).open(&path)?;
            file.write_all(b"apiVersion: v1\nkind: Config\n")
        };
        create().with_context(|| format!("failed to create {}", path.display()))?;
        Ok(vec![path])
    }

    pub(super) fn run(&self) -> Result<()> {
        let flags = &self.connection.kubeconfig;
        let values = &flags.overrides;
        let mut files = Files::read(self.paths()?)?;
        let current = files.current().context("current-context is not set");
        match &self.action {
            Action::CurrentContext => terminal::line(current?),
            Action::GetContexts { names, output, no_headers } => {
                let mut contexts = files.merged("contexts");
                contexts.retain(|entry| names.is_empty() || names.iter().any(|name| entry["name"] == *name));
                list(&contexts, &current.unwrap_or_default(), output.as_deref(), *no_headers)?;
                let missing = names.iter().find(|name| files.find("context", name).is_err());
                missing.map_or(Ok(()), |name| Err(anyhow!("context {name} not found")))
            }
            Action::UseContext { name } => {
                files.find("context", name)?;
                files.edit(0, |file| file[CURRENT] = json!(name))?;
                terminal::line(format_args!("Switched to context {name:?}."))
            }
            Action::SetContext { name, .. } => {
                let name = name.clone().map_or(current, Ok)?;
                let namespace = &self.connection.namespace;
                let patch = entries::patch(&[
                    ("cluster", &values.cluster),
                    ("user", &values.user),
                    ("namespace", namespace),
                ])?;
                let outcome = if files.set("context", &name, &patch)? { "modified" } else { "created" };
                terminal::line(format_args!("Context {name:?} {outcome}."))
            }
            Action::SetCluster { cluster, embed_certs } => {
                let patch = entries::cluster_patch(values)?;
                let patch = if *embed_certs { entries::embedded(&patch, Path::new(""))? } else { patch };
                files.set("cluster", cluster, &patch)?;
                terminal::line(format_args!("Cluster {cluster:?} set."))
            }
            Action::SetCredentials { authinfo, embed_certs } => {
                let patch = entries::patch(&[
                    ("token", &values.token),
                    ("client-certificate", &values.client_certificate),
                    ("client-key", &values.client_key),
                ])?;
                let patch = if *embed_certs { entries::embedded(&patch, Path::new(""))? } else { patch };
                files.set("user", authinfo, &patch)?;
                terminal::line(format_args!("User {authinfo:?} set."))
            }
            Action::Unset { property } => {
                files.unset(property)?;
                terminal::line(format_args!("Property {property:?} unset."))
            }
            Action::GetClusters => files.print_names("clusters"),
            Action::GetUsers => files.print_names("users"),
            Action::DeleteCluster { cluster } => files.delete("cluster", cluster),
            Action::DeleteUser { authinfo } => files.delete("user", authinfo),
            Action::RenameContext { name, new_name } => {
                let (index, at) = files.find("context", name)?;
                ensure!(files.find("context", new_name).is_err(), "the context {new_name:?} already exists");
                files.edit(index, |file| file["contexts"][at]["name"] = json!(new_name))?;
                if current.is_ok_and(|current| current == *name) {
                    files.edit(0, |file| file[CURRENT] = json!(new_name))?;
                }
                terminal::line(format_args!("Context {name:?} renamed to {new_name:?}."))
            }
            Action::DeleteContext { name } => {
                files.delete("context", name)?;
                if current.is_ok_and(|current| current == *name) {
                    terminal::warn(
                        "this removed your active context; select another with `xebec config use-context`",
                    );
                }
                Ok(())
            }
            Action::View { minify, raw, flatten, output } => {
                if *flatten {
                    files.flatten()?;
                }
                let current = flags.context.clone().or(current.ok()).unwrap_or_default();
                Printer::new(output)?.print(view(&files, &current, *minify, *raw || *flatten)?)
            }
        }
    }
}

fn list(contexts: &[Value], current: &str, output: Option<&str>, no_headers: bool) -> Result<()> {
    let mut table = TableWriter::default();
    if output.is_none() && !no_headers {
        table.header(["CURRENT", "NAME", "CLUSTER", "AUTHINFO", "NAMESPACE"]);
    }
    for entry in contexts {
        let (name, field) = (text(&entry["name"]), |field: &str| text(&entry["context"][field]));
        let row = [
            if name == current { "*" } else { " " },
            name,
            field("cluster"),
            field("user"),
            field("namespace"),
        ];
        table.row(if output.is_some() { &row[1..2] } else { &row[..] });
    }
    if output == Some("json") {
        terminal::write(pretty_json(&json!(contexts)))
    } else {
        terminal::write(table.take())
    }
}

fn view(files: &Files, current: &str, is_minified: bool, has_credentials: bool) -> Result<Value> {
    let mut config = json!({"apiVersion": "v1", "kind": "Config", CURRENT: current});
    let used = is_minified.then(|| files.find("context", current)).transpose()?;
    let used = used.map(|(index, at)| &files.0[index].1["contexts"][at]);
    for list in LISTS {
        let (mut entries, field) = (files.merged(list), list.trim_end_matches('s'));
        if let Some(used) = used {
            let name = if field == "context" { &used["name"] } else { &used["context"][field] };
            entries.retain(|entry| entry["name"] == *name);
        }
        let settings = entries.iter_mut().filter_map(|entry| entry.get_mut(field)?.as_object_mut());
        for (name, value) in settings.flatten().filter(|_| !has_credentials) {
            match name.as_str() {
                "token" | "password" | "auth-provider" => *value = "REDACTED".into(),
                name if name.ends_with("-data") => *value = "DATA+OMITTED".into(),
                _ => {}
            }
        }
        config[list] = entries.into();
    }
    Ok(config)
}
