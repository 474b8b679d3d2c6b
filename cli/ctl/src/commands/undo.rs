//! `xebec undo`: returns an object, or a deleted namespace, to an earlier state.
//!
//! The old versions are written as new requests of the caller, so authorization, admission and quota apply, and
//! an undo can itself be undone. [`restorable`] decides what is written.

mod restorable;

use std::process::ExitCode;

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use http::Method;
use serde_json::{Value, json};

use crate::api::{Api, JSON, items, text, with_query};
use crate::discovery::Resource;
use crate::error::{found, status};
use crate::feed;
use crate::kubeconfig::ConnectionArgs;
use crate::point_in_time::{self, PointInTime};
use crate::printers::{Report, diff};
use crate::selection::{OneObject, Target};
use crate::session::Session;
use crate::terminal::{self, Progress};

const CONFLICTS_MAX: u32 = 10;

/// Return an object or a deleted namespace to an earlier state, after a preview.
///
/// Re-created objects get new UIDs. Objects that have an owner are left to their controllers, and the data in
/// volumes is not restored.
#[derive(Args, Clone, Debug)]
pub struct Undo {
    #[command(flatten)]
    object: OneObject,
    /// A revision, an RFC 3339 timestamp, or a duration ago [default: before the deletion, or before the latest
    /// change by a user].
    #[arg(long, alias = "at", value_parser = point_in_time::parse_flag)]
    to: Option<PointInTime>,
    /// Only show the preview.
    #[arg(long, conflicts_with = "yes")]
    dry_run: bool,
    /// Do not ask for confirmation.
    #[arg(short, long)]
    yes: bool,
    /// Output format.
    #[arg(short, long, value_enum, default_value = "table")]
    output: Report,
    #[command(flatten)]
    connection: ConnectionArgs,
}

/// One write.
struct Step {
    resource: Resource,
    /// The object now, or `null` if it does not exist.
    live: Value,
    old: Value,
}

impl Undo {
    pub(super) async fn run(&self) -> Result<ExitCode> {
        let session = Session::open(&self.connection).await?;
        let (api, target) = (&session.api, self.object.target(&session)?);
        let (path, title) = (target.path(), target.title());
        let history = feed::changes(api, &path).await?;
        let live = found(api.get(&path).await)?.unwrap_or_default();
        ensure!(!restorable::is_terminating(&live), "{title} is still being deleted; wait until it is gone");
        let at = match self.to {
            Some(at) => at,
            None => previous_state(api, &target, &history, &live).await?,
        };
        let old = feed::version(api, &path, at).await?;
        ensure!(!old.is_null(), "{title} did not exist at {at}; `xebec history {title}` lists its revisions");
        if let Some(owner) = restorable::owner(&old) {
            bail!("{title} is managed by {owner}, which would overwrite it; undo that object instead");
        }
        let is_namespace = target.resource.is("", "namespaces") && live.is_null();
        let mut steps = vec![Step { resource: target.resource.clone(), live, old }];
        let mut skipped = 0;
        if is_namespace {
            (skipped, steps) = contents(&session, &target.name, at, steps).await?;
        }
        let restored = restorable::restored(&target.resource, &steps[0].old, &steps[0].live);
        let changes = diff::preview(&restorable::intent(&steps[0].live), &restorable::intent(&restored));
        let is_text = matches!(self.output, Report::Table | Report::Wide);
        if changes.is_empty() {
            steps.clear();
        }
        if is_text && steps.is_empty() {
            terminal::line(format_args!("{title} unchanged"))?;
        } else if is_text {
            preview(&steps, at, skipped, (!is_namespace).then_some(&changes))?;
        }
        if !self.dry_run && !self.yes && !steps.is_empty() {
            let answer = terminal::confirm("Continue?")?;
            ensure!(answer.context("nothing was changed; confirm with --yes")?, "nothing was changed");
        }
        let mut results = Vec::new();
        for (index, step) in steps.iter().enumerate() {
            let name = step.resource.title(&step.old);
            let outcome = match self.dry_run {
                true => "planned",
                // Without the namespace, the other objects would only repeat the error.
                false if index == 0 => write(api, step, false).await?,
                false => {
                    session.check(write(api, step, true).await.context(name.clone())).unwrap_or("failed")
                }
            };
            if is_text && !matches!(outcome, "planned" | "failed") {
                terminal::write(terminal::highlight(&format!("{name} {outcome}\n")))?;
            }
            results.push(json!({"object": name, "outcome": outcome}));
        }
        self.output
            .print(&json!({"to": at.to_string(), "diff": changes, "objects": results, "skipped": skipped}))?;
        Ok(session.exit_code())
    }
}

/// Finds the state before the deletion, or before the latest request that changed what the object declares.
async fn previous_state(api: &Api, target: &Target, history: &[Value], live: &Value) -> Result<PointInTime> {
    let (path, title) = (target.path(), target.title());
    let version = async |revision| feed::version(api, &path, PointInTime::Revision(revision)).await;
    for change in history.iter().rev().filter(|change| live.is_null() || feed::is_request(change)) {
        let revision = feed::revision(change);
        let before = match version(revision.saturating_sub(1)).await {
            Err(error) if status(&error)["code"] == 410 => break,
            before => before?,
        };
        ensure!(
            !before.is_null(),
            "no user has changed {title} since it was created; `xebec delete` removes it"
        );
        let is_found = match live {
            Value::Null => !restorable::is_terminating(&before),
            _ => restorable::intent(&before) != restorable::intent(&version(revision).await?),
        };
        if is_found {
            return Ok(PointInTime::Revision(revision - 1));
        }
    }
    bail!("the retained history of {title} has nothing to undo; for an older state, restore a backup")
}

/// Appends the objects that a namespace contained to `steps`, and counts those that are left to controllers.
async fn contents(
    session: &Session,
    namespace: &str,
    at: PointInTime,
    mut steps: Vec<Step>,
) -> Result<(usize, Vec<Step>)> {
    let (revision, progress) = (feed::revision_at(&session.api, at).await?, Progress);
    let mut all = Vec::new();
    for resource in session.discovery.preferred().filter(|it| restorable::is_content(it)) {
        progress.show(&format!("reading {}", resource.plural));
        let list = session.api.list(&resource.path(namespace, ""), JSON, &revision).await;
        let list = list.with_context(|| format!("failed to read the {} of {namespace}", resource.plural))?;
        all.extend(resource.items(list).into_iter().map(|old| Step {
            resource: resource.clone(),
            live: Value::Null,
            old,
        }));
    }
    let count = all.len();
    all.retain(|step| !restorable::is_derived(&step.resource, &step.old));
    all.sort_by_key(|step| restorable::order(&step.resource, &step.old));
    let skipped = count - all.len();
    steps.extend(all);
    Ok((skipped, steps))
}

fn preview(steps: &[Step], at: PointInTime, skipped: usize, changes: Option<&String>) -> Result<()> {
    let verb = if steps[0].live.is_null() { "Re-create" } else { "Revert" };
    let at = if let PointInTime::Time(time) = at { format!("{time:.3}") } else { format!("revision {at}") };
    terminal::line(format_args!("{verb} {} as of {at}:", steps[0].resource.title(&steps[0].old)))?;
    let listed = || steps.iter().map(|step| format!("+ {}\n", step.resource.title(&step.old))).collect();
    terminal::write(diff::colored(&changes.cloned().unwrap_or_else(listed)))?;
    if skipped > 0 {
        terminal::line(format_args!("{skipped} more objects are left to their controllers."))?;
    }
    if steps.iter().any(|step| step.live.is_null() && step.resource.is("", "persistentvolumeclaims")) {
        terminal::warn("PersistentVolumeClaims get new volumes; their data is not restored");
    }
    Ok(())
}

/// Writes one object. With `replaces`, one that a controller has created in the meantime is overwritten.
async fn write(api: &Api, step: &Step, replaces: bool) -> Result<&'static str> {
    let Step { resource, old, .. } = step;
    let (path, query) = (resource.path_of(old), [("fieldManager", "xebec-undo")]);
    let collection = with_query(&resource.path(text(&old["metadata"]["namespace"]), ""), &query);
    let (mut live, mut old, mut conflicts) = (step.live.clone(), old.clone(), 0);
    loop {
        let object = restorable::restored(resource, &old, &live);
        let (method, url) = if live.is_null() {
            (Method::POST, collection.clone())
        } else {
            (Method::PUT, with_query(&path, &query))
        };
        let Err(error) = api.write(method, &url, JSON, &object).await else {
            return Ok(if step.live.is_null() { "created" } else { "reverted" });
        };
        let causes = items(&status(&error)["details"]["causes"]);
        if live.is_null() && restorable::release_addresses(&mut old, causes) {
            terminal::warn(&format!(
                "{} gets new addresses, because the old ones are taken",
                resource.title(&old)
            ));
            continue;
        }
        conflicts += 1;
        if status(&error)["code"] != 409 || conflicts > CONFLICTS_MAX {
            return Err(error);
        }
        live = api.get(&path).await?;
        let is_as_previewed = restorable::intent(&live) == restorable::intent(&step.live);
        ensure!(
            replaces || is_as_previewed,
            "{} has changed since the preview; run the command again",
            resource.title(&old)
        );
    }
}
