//! `xebec apply`: creates or updates the objects in files. It keeps kubectl's annotation and field managers, so
//! that the two tools can take turns on an object.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use apimachinery::json::text;
use clap::Args;
use http::Method;
use kinds::Catalog;
use rest::{JSON, MERGE_PATCH, with_query};
use serde_json::{Value, json};

use super::dry_run::{DryRun, Validation, WriteArgs};
use super::mutation::{CONFLICTS_MAX, map_at};
use crate::discovery::{Discovery, Resource};
use crate::error::{found, status};
use crate::kubeconfig::ConnectionArgs;
use crate::manifest::{FileArgs, Manifest};
use crate::printers::compact_json;
use crate::printers::diff::LAST_APPLIED;
use crate::session::Session;
use crate::terminal;
use crate::three_way_merge::{merge, merge_patch};
use crate::validation::{builtin_schema, problems, rejected_fields};

const POLL: Duration = Duration::from_millis(100);
/// How often to look for a kind that the same input defines.
const DISCOVERY_POLLS_MAX: u32 = 100;

/// Create or update the objects in files, after checking all of them.
#[derive(Args, Clone, Debug)]
pub struct Apply {
    #[command(flatten)]
    files: FileArgs,
    /// Apply only the objects that match this label selector.
    #[arg(short = 'l', long, default_value = "", hide_default_value = true)]
    selector: String,
    #[command(flatten)]
    merge: MergeArgs,
    #[command(flatten)]
    write: WriteArgs,
    #[command(flatten)]
    connection: ConnectionArgs,
}

/// Flags that say how a manifest is merged into a live object.
#[derive(Args, Clone, Debug)]
pub(super) struct MergeArgs {
    /// Merge on the server, which tracks the owner of each field.
    #[arg(long)]
    server_side: bool,
    /// With --server-side, take over fields that another manager owns.
    #[arg(long, requires = "server_side")]
    force_conflicts: bool,
}

/// The resource types of a server, including those that earlier objects of the same input define.
#[derive(Default)]
pub(super) struct Definitions {
    kinds: Vec<Value>,
    refreshed: Option<Discovery>,
}

impl Definitions {
    /// Notes that a manifest has been written.
    pub(super) fn add(&mut self, manifest: &Manifest, dry_run: DryRun) {
        if is_definition(manifest) && dry_run == DryRun::None {
            self.kinds.push(manifest.object["spec"]["names"]["kind"].clone());
        }
    }

    /// Returns the types, after waiting for that of `object`: it is served shortly after its definition was created.
    pub(super) async fn discovery<'a>(
        &'a mut self,
        session: &'a Session,
        object: &Value,
    ) -> Result<&'a Discovery> {
        for _ in 0..DISCOVERY_POLLS_MAX {
            let is_served = self.refreshed.as_ref().unwrap_or(&session.discovery).of(object).is_some();
            if is_served || !self.kinds.contains(&object["kind"]) {
                break;
            }
            tokio::time::sleep(POLL).await;
            self.refreshed = Some(Discovery::fetch(&session.api).await?);
        }
        Ok(self.refreshed.as_ref().unwrap_or(&session.discovery))
    }
}

impl Apply {
    pub(super) async fn run(&self) -> Result<ExitCode> {
        let mut manifests = self.files.read_matching(&self.selector)?;
        let is_client_dry_run = self.write.dry_run == DryRun::Client;
        ensure!(
            !(self.merge.server_side && is_client_dry_run),
            "--dry-run=client doesn't work with --server-side (did you mean --dry-run=server instead?)"
        );
        ensure!(!manifests.is_empty(), "no objects passed to apply");
        let mut outcomes = self.write.outcomes()?;
        let session = Session::open(&self.connection).await?;
        if self.write.validate == Validation::Strict {
            self.check(&session, &mut manifests).await?;
        }
        let mut definitions = Definitions::default();
        let mut objects = Vec::new();
        for manifest in &mut manifests {
            let discovery = definitions.discovery(&session, &manifest.object).await?;
            let resource = manifest.resolve(&session, discovery);
            let Some(resource) = session.check(resource) else { continue };
            let applied = self.merge.apply(&session, &resource, manifest, &self.write, Purpose::Write).await;
            let Some((object, outcome)) = session.check(applied.map_err(|error| explain(manifest, error)))
            else {
                continue;
            };
            definitions.add(manifest, self.write.dry_run);
            if !object["metadata"]["deletionTimestamp"].is_null() {
                let name = manifest.name();
                terminal::warn(&format!(
                    "Detected changes to resource {name} which is currently being deleted."
                ));
            }
            match self.write.output {
                None => outcomes.add(object, outcome)?,
                Some(_) => objects.push(object),
            }
        }
        if let Some(mut printer) = self.write.printer()? {
            let is_single = objects.len() < 2;
            printer.print_all(objects, is_single)?;
        }
        Ok(session.exit_code())
    }

    /// Fails if any object has a field that its schema rejects, so that a typo does not leave half of the input
    /// applied. Only the server can check a custom object.
    async fn check(&self, session: &Session, manifests: &mut [Manifest]) -> Result<()> {
        let catalog = Catalog::builtin();
        let is_applied_at_once = manifests.len() == 1 && self.write.dry_run != DryRun::Client;
        let needs_dry_run = !is_applied_at_once && !manifests.iter().any(is_definition);
        let mut found = Vec::new();
        for manifest in manifests {
            let schema = builtin_schema(&catalog, &manifest.object);
            found.extend(problems(manifest, schema.filter(|_| session.has_same_schemas())));
            if schema.is_none()
                && needs_dry_run
                && let Ok(resource) = manifest.resolve(session, &session.discovery)
                && let Err(error) =
                    self.merge.apply(session, &resource, manifest, &self.write, Purpose::Preview).await
            {
                found.extend(rejected_fields(manifest, status(&error)));
            }
        }
        if !found.is_empty() {
            bail!("nothing was applied, because the input is invalid:\n{}", found.join("\n"));
        }
        Ok(())
    }
}

/// Why a manifest is applied.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    Write,
    /// A dry run on the server, without warnings and without updating the annotation.
    Preview,
}

impl MergeArgs {
    /// Returns the resulting object and what happened to it.
    pub(super) async fn apply(
        &self,
        session: &Session,
        resource: &Resource,
        manifest: &Manifest,
        write: &WriteArgs,
        purpose: Purpose,
    ) -> Result<(Value, &'static str)> {
        let default_manager = if self.server_side { "kubectl" } else { "kubectl-client-side-apply" };
        let mut write = write.clone();
        if purpose == Purpose::Preview {
            write.dry_run = DryRun::Server;
        }
        let force = [("force", if self.force_conflicts { "true" } else { "" })];
        let with_options = |path: &str| with_query(&write.path(path, default_manager), &force);
        let (api, path) = (&session.api, resource.path_of(&manifest.object));
        if self.server_side {
            let (path, media_type) = (with_options(&path), "application/apply-patch+yaml");
            return Ok((
                api.write(Method::PATCH, &path, media_type, &manifest.object).await?,
                "serverside-applied",
            ));
        }
        let catalog = Catalog::builtin();
        let wanted = match purpose {
            Purpose::Write => annotated(&manifest.object),
            Purpose::Preview => manifest.object.clone(),
        };
        let schema = builtin_schema(&catalog, &wanted);
        let mut conflicts = 0;
        loop {
            let live = found(api.get(&path).await)?.unwrap_or_default();
            let last = live["metadata"]["annotations"][LAST_APPLIED].as_str();
            if last.is_none() && !live.is_null() && conflicts == 0 && purpose == Purpose::Write {
                terminal::warn(&format!(
                    "resource {}/{} is missing the {LAST_APPLIED} annotation which is required by kubectl apply. \
                     kubectl apply should only be used on resources created declaratively by either kubectl create \
                     --save-config or kubectl apply. The missing annotation will be patched automatically.",
                    resource.plural,
                    manifest.name()
                ));
            }
            let last = last.and_then(|last| serde_json::from_str(last).ok()).unwrap_or_default();
            let mut wanted = wanted.clone();
            if live["metadata"]["annotations"].is_object() {
                // The recorded manifest always has this map, so its absence would remove everyone's annotations.
                map_at(&mut wanted, &["metadata", "annotations"])?;
            }
            let merged = merge(&last, &wanted, &live, schema);
            let outcome = if live.is_null() { "created" } else { "configured" };
            let written = if merged == live {
                return Ok((live, "unchanged"));
            } else if write.dry_run == DryRun::Client {
                Ok(merged)
            } else if live.is_null() {
                let collection = resource.path(text(&wanted["metadata"]["namespace"]), "");
                api.write(Method::POST, &with_options(&collection), JSON, &merged).await
            } else {
                let mut patch = merge_patch(&live, &merged);
                // The patch replaces whole lists, so it is right only for the version that it was computed from.
                patch["metadata"]["resourceVersion"] = merged["metadata"]["resourceVersion"].clone();
                api.write(Method::PATCH, &with_options(&path), MERGE_PATCH, &patch).await
            };
            match written {
                Err(error) if status(&error)["code"] == 409 && conflicts < CONFLICTS_MAX => conflicts += 1,
                written => return Ok((written?, outcome)),
            }
        }
    }
}

fn is_definition(manifest: &Manifest) -> bool {
    manifest.object["kind"] == "CustomResourceDefinition"
}

/// Returns `object` with the annotation that records it as the last applied configuration.
pub(super) fn annotated(object: &Value) -> Value {
    let mut object = object.clone();
    let mut annotations = object["metadata"]["annotations"].as_object().cloned().unwrap_or_default();
    annotations.remove(LAST_APPLIED);
    object["metadata"]["annotations"] = annotations.into();
    object["metadata"]["annotations"][LAST_APPLIED] = json!(compact_json(&object) + "\n");
    object
}

/// Adds the file to a rejection, and the lines if it names fields.
fn explain(manifest: &Manifest, error: anyhow::Error) -> anyhow::Error {
    let (status, kind) = (status(&error), text(&manifest.object["kind"]));
    let fields = rejected_fields(manifest, status);
    if !fields.is_empty() {
        let message = format!("The {kind} {:?} is invalid:\n{}", manifest.name(), fields.join("\n"));
        return crate::error::Verbatim(message).into();
    }
    let is_owned = status["details"]["causes"][0]["reason"] == "FieldManagerConflict";
    let hint = if is_owned { " (--force-conflicts takes the fields over)" } else { "" };
    error.context(format!("error when applying {:?}{hint}", manifest.source))
}
