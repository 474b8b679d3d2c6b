//! Reading objects, changing them in memory and sending the difference. `label`, `annotate`, `set`, `taint`, `cordon`,
//! `edit` and `rollout` supply only the change. The upstream counterpart is kubectl's `set.CalculatePatches`.

use std::process::ExitCode;

use anyhow::{Context, Result, ensure};
use apimachinery::json::fields;
use clap::Args;
use http::Method;
use rest::MERGE_PATCH;
use serde_json::{Map, Value};

use super::dry_run::{DryRun, WriteArgs};
use crate::error::status;
use crate::kubeconfig::ConnectionArgs;
use crate::selection::{Selection, Target};
use crate::session::Session;
use crate::three_way_merge::merge_patch;

/// How often a write is computed again because someone else, usually a controller, wrote first.
pub(super) const CONFLICTS_MAX: u32 = 10;

/// Changes an object, and returns the word to report it with, if any. It may be called again on a newer version.
pub(super) type Change<'a> = &'a dyn Fn(&mut Value) -> Result<Option<&'static str>>;

/// The flags of the verbs that change any number of objects.
#[derive(Args, Clone, Debug)]
pub(super) struct Mutation {
    #[command(flatten)]
    pub(super) selection: Selection,
    /// Select all objects of the given types in the namespace.
    #[arg(long, conflicts_with_all = ["selector", "field_selector"])]
    pub(super) all: bool,
    /// Change the objects as they are in the files, without contacting the server.
    #[arg(long)]
    pub(super) local: bool,
    #[command(flatten)]
    pub(super) write: WriteArgs,
    #[command(flatten)]
    pub(super) connection: ConnectionArgs,
}

impl Mutation {
    /// Separates the `KEY=VALUE` and `KEY-` arguments from those that name objects.
    pub(super) fn split(&self) -> Result<(Mutation, Vec<String>)> {
        let mut mutation = self.clone();
        let assignments =
            mutation.selection.take_assignments(|word| word.contains('=') || word.ends_with('-'))?;
        Ok((mutation, assignments))
    }

    /// Changes and reports each selected object. `manager` is kubectl's field manager for the verb.
    pub(super) async fn run(&self, manager: &str, change: Change<'_>) -> Result<ExitCode> {
        let mut outcomes = self.write.outcomes()?;
        if self.local {
            ensure!(
                self.write.dry_run != DryRun::Server,
                "cannot specify --local and --dry-run=server - did you mean --dry-run=client?"
            );
            for mut object in self.selection.local_objects()? {
                if let Some(outcome) = change(&mut object)? {
                    outcomes.add(object, outcome)?;
                }
            }
            return Ok(ExitCode::SUCCESS);
        }
        let session = Session::open(&self.connection).await?;
        let targets = self.selection.targets(&session, self.all)?;
        for (target, live) in self.selection.fetch(&session, &targets).await {
            let updated = update(&session, &target, live, &self.write, manager, change).await;
            if let Some((object, Some(outcome))) = session.check(updated) {
                outcomes.add(object, outcome)?;
            }
        }
        Ok(session.exit_code())
    }
}

/// Changes one object, which was read as `live`. Returns the result and the outcome of `change`.
pub(super) async fn update(
    session: &Session,
    target: &Target,
    mut live: Value,
    write: &WriteArgs,
    manager: &str,
    change: Change<'_>,
) -> Result<(Value, Option<&'static str>)> {
    let mut conflicts = 0;
    loop {
        let mut changed = live.clone();
        let outcome = change(&mut changed)?;
        if changed == live || write.dry_run == DryRun::Client {
            return Ok((changed, outcome));
        }
        let mut patch = merge_patch(&live, &changed);
        // A list is replaced as a whole, which is right only for the version that it was computed from.
        if has_list(&patch) || has_list(&merge_patch(&changed, &live)) {
            patch["metadata"]["resourceVersion"] = changed["metadata"]["resourceVersion"].take();
        }
        if let Some(version) = &write.precondition {
            patch["metadata"]["resourceVersion"] = version.as_str().into();
        }
        let may_retry = conflicts < CONFLICTS_MAX && write.precondition.is_none();
        match session
            .api
            .write(Method::PATCH, &write.path(&target.path(), manager), MERGE_PATCH, &patch)
            .await
        {
            Err(error) if status(&error)["code"] == 409 && may_retry => conflicts += 1,
            written => return Ok((written?, outcome)),
        }
        live = session.api.get(&target.path()).await?;
    }
}

fn has_list(patch: &Value) -> bool {
    patch.is_array() || fields(patch).any(|(_, field)| has_list(field))
}

/// Returns the map at a path, which is created if it is absent. Fails if a file has something else there.
pub(super) fn map_at<'a>(value: &'a mut Value, path: &[&str]) -> Result<&'a mut Map<String, Value>> {
    if value.is_null() {
        *value = Map::new().into();
    }
    let map = value.as_object_mut().context("expected a map")?;
    match path.split_first() {
        Some((name, rest)) => {
            map_at(map.entry(*name).or_insert(Value::Null), rest).context((*name).to_owned())
        }
        None => Ok(map),
    }
}

/// Sets a list, or removes it if it is empty.
pub(super) fn set_list(parent: &mut Map<String, Value>, name: &str, list: Vec<Value>) {
    if list.is_empty() {
        parent.remove(name);
    } else {
        parent.insert(name.to_owned(), list.into());
    }
}
