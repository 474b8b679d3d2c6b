//! `xebec apply`: creates or updates the objects in files. It keeps kubectl's annotation and field managers, so
//! that the two tools can take turns on an object.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use apimachinery::selector::LabelSelector;
use clap::{Args, ValueEnum};
use http::Method;
use kinds::Catalog;
use serde_json::{Value, json};

use super::dry_run::{DryRun, WriteArgs};
use crate::api::{JSON, MERGE_PATCH, text, with_query};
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

const CONFLICTS_MAX: u32 = 10;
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
    /// Merge on the server, which tracks the owner of each field.
    #[arg(long)]
    server_side: bool,
    /// With --server-side, take over fields that another manager owns.
    #[arg(long, requires = "server_side")]
    force_conflicts: bool,
    /// Name of the field manager [default: kubectl's].
    #[arg(long)]
    field_manager: Option<String>,
    /// What to do about unknown and duplicate fields.
    #[arg(long, value_enum, default_value = "strict", require_equals = true, num_args = 0..=1, default_missing_value = "strict")]
    validate: Validation,
    #[arg(long, hide = true)]
    prune: bool,
    #[command(flatten)]
    write: WriteArgs,
    #[command(flatten)]
    connection: ConnectionArgs,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Validation {
    #[value(alias = "true")]
    Strict,
    Warn,
    #[value(alias = "false")]
    Ignore,
}

impl Apply {
    pub(super) async fn run(&self) -> Result<ExitCode> {
        ensure!(!self.prune, "--prune is not supported; use `kubectl apply --prune`");
        let mut manifests = self.files.read()?;
        ensure!(!self.files.filename.is_empty(), "must specify one of -f and -k");
        let is_client_dry_run = self.write.dry_run == DryRun::Client;
        ensure!(
            !(self.server_side && is_client_dry_run),
            "--dry-run=client doesn't work with --server-side (did you mean --dry-run=server instead?)"
        );
        let selector = LabelSelector::parse(&self.selector).context("invalid --selector")?;
        manifests.retain(|manifest| selector.matches_object(&manifest.object));
        ensure!(!manifests.is_empty(), "no objects passed to apply");
        let mut outcomes = self.write.outcomes()?;
        let session = Session::open(&self.connection).await?;
        if self.validate == Validation::Strict {
            self.check(&session, &mut manifests).await?;
        }
        let (mut defined, mut refreshed) = (Vec::new(), None);
        for manifest in &mut manifests {
            // A kind is served shortly after its definition has been created.
            for _ in 0..DISCOVERY_POLLS_MAX {
                let is_served =
                    refreshed.as_ref().unwrap_or(&session.discovery).of(&manifest.object).is_some();
                if is_served || !defined.contains(&manifest.object["kind"]) {
                    break;
                }
                tokio::time::sleep(POLL).await;
                refreshed = Some(Discovery::fetch(&session.api).await?);
            }
            let resource = manifest.resolve(&session, refreshed.as_ref().unwrap_or(&session.discovery));
            let Some(resource) = session.check(resource) else { continue };
            let applied = self.apply(&session, &resource, manifest, self.write.dry_run).await;
            let Some((object, outcome)) = session.check(applied.map_err(|error| explain(manifest, error)))
            else {
                continue;
            };
            if is_definition(manifest) && self.write.dry_run == DryRun::None {
                defined.push(object["spec"]["names"]["kind"].clone());
            }
            if !object["metadata"]["deletionTimestamp"].is_null() {
                let name = manifest.name();
                terminal::warn(&format!(
                    "Detected changes to resource {name} which is currently being deleted."
                ));
            }
            outcomes.add(object, outcome)?;
        }
        outcomes.finish()?;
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
                && let Err(error) = self.apply(session, &resource, manifest, DryRun::Server).await
            {
                found.extend(rejected_fields(manifest, status(&error)));
            }
        }
        if !found.is_empty() {
            bail!("nothing was applied, because the input is invalid:\n{}", found.join("\n"));
        }
        Ok(())
    }

    /// Returns the resulting object and what happened to it.
    async fn apply(
        &self,
        session: &Session,
        resource: &Resource,
        manifest: &Manifest,
        dry_run: DryRun,
    ) -> Result<(Value, &'static str)> {
        let default_manager = if self.server_side { "kubectl" } else { "kubectl-client-side-apply" };
        let validation = format!("{:?}", self.validate);
        let query = [
            ("fieldManager", self.field_manager.as_deref().unwrap_or(default_manager)),
            ("fieldValidation", &validation),
            ("force", if self.force_conflicts { "true" } else { "" }),
            dry_run.parameter(),
        ];
        let (api, path) = (&session.api, resource.path_of(&manifest.object));
        if self.server_side {
            let (path, media_type) = (with_query(&path, &query), "application/apply-patch+yaml");
            return Ok((
                api.write(Method::PATCH, &path, media_type, &manifest.object).await?,
                "serverside-applied",
            ));
        }
        let (catalog, wanted) = (Catalog::builtin(), annotated(&manifest.object));
        let schema = builtin_schema(&catalog, &wanted);
        let mut conflicts = 0;
        loop {
            let live = found(api.get(&path).await)?.unwrap_or_default();
            let last = live["metadata"]["annotations"][LAST_APPLIED].as_str();
            if last.is_none() && !live.is_null() && conflicts == 0 && dry_run == self.write.dry_run {
                terminal::warn(&format!(
                    "resource {}/{} is missing the {LAST_APPLIED} annotation, which will be added",
                    resource.plural,
                    manifest.name()
                ));
            }
            let last = last.and_then(|last| serde_json::from_str(last).ok()).unwrap_or_default();
            let merged = merge(&last, &wanted, &live, schema);
            let outcome = if live.is_null() { "created" } else { "configured" };
            let written = if merged == live {
                return Ok((live, "unchanged"));
            } else if dry_run == DryRun::Client {
                Ok(merged)
            } else if live.is_null() {
                let collection = resource.path(text(&wanted["metadata"]["namespace"]), "");
                api.write(Method::POST, &with_query(&collection, &query), JSON, &merged).await
            } else {
                let mut patch = merge_patch(&live, &merged);
                // The patch replaces whole lists, so it is right only for the version that it was computed from.
                patch["metadata"]["resourceVersion"] = merged["metadata"]["resourceVersion"].clone();
                api.write(Method::PATCH, &with_query(&path, &query), MERGE_PATCH, &patch).await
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
fn annotated(object: &Value) -> Value {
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
