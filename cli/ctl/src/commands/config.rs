//! `xebec config`: shows and edits the contexts of kubeconfig files. Fields that it does not know are kept.

use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow, ensure};
use clap::{Args, Subcommand};
use serde_json::{Value, json};

use crate::api::{items, text};
use crate::kubeconfig::ConnectionArgs;
use crate::printers::table::TableWriter;
use crate::printers::{Printer, pretty_json, yaml};
use crate::terminal;

const CURRENT: &str = "current-context";
const LISTS: [&str; 3] = ["clusters", "contexts", "users"];

/// Show, select and edit the contexts of a kubeconfig.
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
        name: String,
    },
    /// Create a context, or change its cluster, user or namespace.
    SetContext {
        /// Name of the context.
        #[arg(required_unless_present = "current", conflicts_with = "current")]
        name: Option<String>,
        /// Change the current context.
        #[arg(long)]
        current: bool,
        /// Name of a cluster entry.
        #[arg(long)]
        cluster: Option<String>,
        /// Name of a user entry.
        #[arg(long)]
        user: Option<String>,
    },
    /// Rename a context.
    RenameContext {
        /// Name of the context.
        name: String,
        /// Its new name.
        new_name: String,
    },
    /// Delete a context.
    DeleteContext {
        /// Name of the context.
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

    /// Returns the file that defines a context, and its position there.
    fn context(&self, name: &str) -> Result<(usize, usize)> {
        let position = |file: &Value| items(&file["contexts"]).iter().position(|entry| entry["name"] == name);
        let found = self.0.iter().enumerate().find_map(|(index, (_, file))| Some((index, position(file)?)));
        found.with_context(|| format!("no context exists with the name: {name:?}"))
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
    pub(super) fn run(&self) -> Result<()> {
        let flags = &self.connection.kubeconfig;
        let mut files = Files::read(flags.files()?)?;
        let current = files.current().context("current-context is not set");
        match &self.action {
            Action::CurrentContext => terminal::line(current?),
            Action::GetContexts { names, output, no_headers } => {
                let mut contexts = files.merged("contexts");
                contexts.retain(|entry| names.is_empty() || names.iter().any(|name| entry["name"] == *name));
                list(&contexts, &current.unwrap_or_default(), output.as_deref(), *no_headers)?;
                let missing = names.iter().find(|name| files.context(name).is_err());
                missing.map_or(Ok(()), |name| Err(anyhow!("context {name} not found")))
            }
            Action::UseContext { name } => {
                files.context(name)?;
                files.edit(0, |file| file[CURRENT] = json!(name))?;
                terminal::line(format_args!("Switched to context {name:?}."))
            }
            Action::SetContext { name, cluster, user, .. } => {
                let name = name.clone().map_or(current, Ok)?;
                let found = files.context(&name).ok();
                files.edit(found.map_or(0, |(index, _)| index), |file| {
                    let mut contexts = items(&file["contexts"]).to_vec();
                    let old = found.map(|(_, at)| contexts.remove(at)["context"].take());
                    let mut context = old.filter(Value::is_object).unwrap_or_else(|| json!({}));
                    for (field, value) in
                        [("cluster", cluster), ("user", user), ("namespace", &self.connection.namespace)]
                    {
                        if let Some(value) = value {
                            context[field] = json!(value);
                        }
                    }
                    contexts.insert(
                        found.map_or(contexts.len(), |(_, at)| at),
                        json!({"name": name, "context": context}),
                    );
                    file["contexts"] = contexts.into();
                })?;
                terminal::line(format_args!(
                    "Context {name:?} {}.",
                    if found.is_some() { "modified" } else { "created" }
                ))
            }
            Action::RenameContext { name, new_name } => {
                let (index, at) = files.context(name)?;
                ensure!(files.context(new_name).is_err(), "the context {new_name:?} already exists");
                files.edit(index, |file| file["contexts"][at]["name"] = json!(new_name))?;
                if current.is_ok_and(|current| current == *name) {
                    files.edit(0, |file| file[CURRENT] = json!(new_name))?;
                }
                terminal::line(format_args!("Context {name:?} renamed to {new_name:?}."))
            }
            Action::DeleteContext { name } => {
                let (index, at) = files.context(name)?;
                files.edit(index, |file| drop(file["contexts"].as_array_mut().map(|all| all.remove(at))))?;
                if current.is_ok_and(|current| current == *name) {
                    terminal::warn(
                        "this removed your active context; select another with `xebec config use-context`",
                    );
                }
                terminal::line(format_args!("deleted context {name} from {}", files.0[index].0.display()))
            }
            Action::View { minify, raw, output } => {
                let current = flags.context.clone().or(current.ok()).unwrap_or_default();
                Printer::new(output)?.print(view(&files, &current, *minify, *raw)?)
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
    let used = is_minified.then(|| files.context(current)).transpose()?;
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
