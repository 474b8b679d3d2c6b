//! The subcommands of `xebec config` that write clusters, users and contexts. They take most values from the flags that
//! otherwise select a cluster.

use anyhow::{Context, Result};
use apimachinery::json::{items, text};
use apimachinery::patch::merge_patch;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use super::{CURRENT, Files};
use crate::kubeconfig::overrides::Overrides;
use crate::terminal;

/// The settings that name a file. Each has a twin that ends in `-data`.
const FILE_SETTINGS: [&str; 3] = ["certificate-authority", "client-certificate", "client-key"];

/// Returns a merge patch with those of the settings that are given.
pub(super) fn patch(settings: &[(&str, &Option<String>)]) -> Result<Value> {
    let mut patch = json!({});
    for (name, value) in settings {
        match value.as_deref() {
            None => {}
            Some("") => patch[name] = Value::Null,
            Some(file) if FILE_SETTINGS.contains(name) => {
                patch[name] = std::path::absolute(file)?.to_string_lossy().into();
                patch[format!("{name}-data")] = Value::Null;
            }
            Some(value) => patch[name] = value.into(),
        }
    }
    Ok(patch)
}

pub(super) fn cluster_patch(flags: &Overrides) -> Result<Value> {
    let mut patch = patch(&[
        ("server", &flags.server),
        ("tls-server-name", &flags.tls_server_name),
        ("certificate-authority", &flags.certificate_authority),
    ])?;
    if flags.insecure_skip_tls_verify == Some(true) {
        patch["insecure-skip-tls-verify"] = true.into();
        patch["certificate-authority"] = Value::Null;
        patch["certificate-authority-data"] = Value::Null;
    } else if flags.insecure_skip_tls_verify.is_some() || flags.certificate_authority.is_some() {
        patch["insecure-skip-tls-verify"] = Value::Null;
    }
    Ok(patch)
}

/// Returns a merge patch that replaces the files in `settings`, which are relative to `dir`, by their contents.
pub(super) fn embedded(settings: &Value, dir: &std::path::Path) -> Result<Value> {
    let mut patch = settings.clone();
    for name in FILE_SETTINGS {
        if let Some(file) = settings[name].as_str() {
            let content =
                std::fs::read(dir.join(file)).with_context(|| format!("failed to read the {name} {file}"))?;
            patch[name] = Value::Null;
            patch[format!("{name}-data")] = STANDARD.encode(content).into();
        }
    }
    Ok(patch)
}

impl Files {
    /// Patches or creates a `cluster`, `user` or `context`. Returns whether it existed.
    pub(super) fn set(&mut self, kind: &str, name: &str, patch: &Value) -> Result<bool> {
        let found = self.find(kind, name).ok();
        let list = format!("{kind}s");
        self.edit(found.map_or(0, |(index, _)| index), |file| {
            let mut entries = items(&file[&list]).to_vec();
            let at = found.map_or(entries.len(), |(_, at)| at);
            if found.is_none() {
                entries.push(json!({"name": name}));
            }
            entries[at][kind] = merge_patch::apply(&entries[at][kind], patch);
            file[list] = entries.into();
        })?;
        Ok(found.is_some())
    }

    /// Removes an entry, and returns the index of the file that had it.
    fn remove(&mut self, kind: &str, name: &str) -> Result<usize> {
        let (index, at) = self.find(kind, name)?;
        self.edit(index, |file| drop(file[format!("{kind}s")].as_array_mut().map(|all| all.remove(at))))?;
        Ok(index)
    }

    pub(super) fn unset(&mut self, property: &str) -> Result<()> {
        if property == CURRENT {
            let defining = self.0.iter().position(|(_, file)| !text(&file[CURRENT]).is_empty());
            return self.edit(defining.unwrap_or(0), |file| file[CURRENT] = "".into());
        }
        let (kind, path) = property.split_once("s.").with_context(|| {
            format!("unknown property {property:?}; expected {CURRENT}, clusters.NAME, contexts.NAME or users.NAME")
        })?;
        // A name may contain dots.
        if self.find(kind, path).is_ok() {
            self.remove(kind, path)?;
        } else if let Some((name, setting)) = path.rsplit_once('.')
            && self.find(kind, name).is_ok()
        {
            self.set(kind, name, &json!({setting: null}))?;
        }
        Ok(())
    }

    pub(super) fn delete(&mut self, kind: &str, name: &str) -> Result<()> {
        let index = self.remove(kind, name)?;
        terminal::line(format_args!("deleted {kind} {name} from {}", self.0[index].0.display()))
    }

    pub(super) fn print_names(&self, list: &str) -> Result<()> {
        terminal::line("NAME")?;
        self.merged(list).iter().try_for_each(|entry| terminal::line(text(&entry["name"])))
    }

    /// Embeds all certificates and keys, in memory.
    pub(super) fn flatten(&mut self) -> Result<()> {
        for (path, file) in &mut self.0 {
            for (list, kind) in [("clusters", "cluster"), ("users", "user")] {
                for settings in
                    apimachinery::json::items_mut(file, &[list]).iter_mut().filter_map(|it| it.get_mut(kind))
                {
                    *settings = merge_patch::apply(settings, &embedded(settings, &path.with_file_name(""))?);
                }
            }
        }
        Ok(())
    }
}
