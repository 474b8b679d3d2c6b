//! Carries out a plan. Each write is conditional on the object being as the preview showed it.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use apimachinery::object;
use component_base::Backoff;
use http::Method;
use serde_json::{Value, json};

use super::change::Key;
use super::plan::{Action, Step};
use super::restorable::{self, FIELD_MANAGER};
use crate::api::{Api, JSON, MERGE_PATCH, items, text, with_query};
use crate::discovery::Discovery;
use crate::error::{found, status};
use crate::{feed, terminal};

/// With [`BACKOFF`], about ten seconds: enough for a new CRD to be served, and for a controller's burst of updates.
const ATTEMPTS_MAX: u32 = 16;
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(1));

/// Writes the steps, and passes the result of each to `report`. Fails if the server stops responding.
pub(super) async fn run(
    api: &Api,
    steps: &[Step],
    mut report: impl FnMut(&Step, Result<()>) -> Result<()>,
) -> Result<()> {
    let mut pending: Vec<&Step> = steps.iter().collect();
    loop {
        let mut failed = Vec::new();
        let mut missing = BTreeSet::new();
        for step in &pending {
            if let Some(parent) = step.key().parents().iter().find(|parent| missing.contains(*parent)) {
                failed.push((*step, anyhow!("{}/{} was not created", parent.plural, parent.name)));
                continue;
            }
            let is_new_kind = |other: &Step| other.key() == step.key().definition();
            match write(api, step, || steps.iter().any(is_new_kind)).await {
                Ok(()) => report(step, Ok(()))?,
                Err(error) if status(&error).is_null() && !error.is::<Changed>() => return Err(error),
                Err(error) => {
                    if step.action == Action::Create {
                        missing.insert(step.key());
                    }
                    failed.push((*step, error));
                }
            }
        }
        // A later step may have reverted the quota, policy or webhook that rejected an earlier one.
        if failed.len() == pending.len() {
            return failed.into_iter().try_for_each(|(step, error)| report(step, Err(error)));
        }
        pending = failed.into_iter().map(|(step, _)| step).collect();
    }
}

/// Asks the server which reverts it would reject as invalid, such as those of immutable fields, and notes that.
pub(super) async fn note_rejections(api: &Api, steps: &mut [Step]) {
    for step in steps.iter_mut().filter(|step| step.action == Action::Revert) {
        let path = with_query(&step.target.path(), &[("dryRun", "All")]);
        let result = api.write(Method::PUT, &path, JSON, &restorable::restored(&step.old, &step.live)).await;
        if let Err(error) = result
            && status(&error)["code"] == 422
        {
            // The message may quote the values of a Secret.
            let causes = items(&status(&error)["details"]["causes"]);
            let fields: BTreeSet<&str> = causes.iter().map(|cause| text(&cause["field"])).collect();
            step.notes.push(format!(
                "cannot return in place: the server rejects {}; delete the object, and undo with --force",
                Vec::from_iter(fields).join(", ")
            ));
        }
    }
}

#[derive(Debug, thiserror::Error)]
#[error("it has changed since the preview; run the command again")]
struct Changed;

fn attributed(path: &str) -> String {
    with_query(path, &[("fieldManager", FIELD_MANAGER)])
}

/// Writes one object. `is_new_kind` tells whether the plan also writes its CRD.
async fn write(api: &Api, step: &Step, is_new_kind: impl Fn() -> bool) -> Result<()> {
    let mut old = step.old.clone();
    let mut live = step.live.clone();
    if let Some(volume) = &step.released_volume {
        reserve(api, volume).await.with_context(|| format!("failed to rebind {}", object::name(volume)))?;
    }
    if step.action == Action::Create {
        resolve_owners(api, &mut old).await?;
    }
    let mut backoff = BACKOFF;
    loop {
        let error = match send(api, step, &old, &live).await {
            Ok(written) => {
                restore_managers(api, step, &written).await;
                return Ok(());
            }
            Err(error) => error,
        };
        let causes = items(&status(&error)["details"]["causes"]);
        if object::uid(&old) != object::uid(&live) && restorable::release_addresses(&mut old, causes) {
            terminal::warn(&format!(
                "{} gets new addresses, because the old ones are taken",
                step.target.resource.title(&old)
            ));
            continue;
        }
        match status(&error)["code"].as_u64() {
            Some(404) if step.action == Action::Delete => return Ok(()),
            _ if backoff.failures() >= ATTEMPTS_MAX => return Err(error),
            Some(404) if is_new_kind() => {}
            Some(409) => {
                live = api.get(&step.target.path()).await?;
                ensure!(may_overwrite(api, step, &live).await?, Changed);
            }
            _ => return Err(error),
        }
        backoff.wait().await;
    }
}

async fn send(api: &Api, step: &Step, old: &Value, live: &Value) -> Result<Value> {
    let target = &step.target;
    let (method, path, body) = if step.action == Action::Delete {
        let preconditions =
            json!({"uid": object::uid(live), "resourceVersion": object::resource_version(live)});
        (
            Method::DELETE,
            target.path(),
            json!({"preconditions": preconditions, "propagationPolicy": "Background"}),
        )
    } else if live.is_null() {
        (Method::POST, target.resource.path(&target.namespace, ""), restorable::restored(old, live))
    } else {
        (Method::PUT, target.path(), restorable::restored(old, live))
    };
    api.write(method, &attributed(&path), JSON, &body).await
}

/// Returns whether nothing is lost if `live` is replaced in place of the previewed object.
async fn may_overwrite(api: &Api, step: &Step, live: &Value) -> Result<bool> {
    if step.action != Action::Create {
        return Ok(restorable::declares_the_same(live, &step.live));
    }
    // A controller may have been quicker, as with the default ServiceAccount of a new namespace.
    let changes = feed::changes(api, &step.target.path()).await?;
    let mut since_creation = changes.iter().rev().take_while(|change| change["type"] != "DELETED");
    Ok(!step.key().is_claim() && !since_creation.any(feed::is_request))
}

/// Makes a released volume accept a new claim of the old one's name, and no other.
async fn reserve(api: &Api, previewed: &Value) -> Result<()> {
    let path = Key::volume(object::name(previewed)).target(previewed).path();
    let uid = &previewed["spec"]["claimRef"]["uid"];
    if api.get(&path).await?["spec"]["claimRef"]["uid"].is_null() {
        return Ok(());
    }
    let patch = json!([
        {"op": "test", "path": "/spec/claimRef/uid", "value": uid},
        {"op": "remove", "path": "/spec/claimRef/uid"},
    ]);
    api.write(Method::PATCH, &attributed(&path), "application/json-patch+json", &patch).await.map(drop)
}

/// Gives the owner references of `old` the owners' current UIDs. One to a missing owner would get the object collected.
async fn resolve_owners(api: &Api, old: &mut Value) -> Result<()> {
    let references = items(&old["metadata"]["ownerReferences"]);
    if references.is_empty() {
        return Ok(());
    }
    // An earlier step may have created the owner's CRD.
    let discovery = Discovery::fetch(api).await?;
    let mut resolved = Vec::new();
    for reference in references {
        let Some(resource) = discovery.of(reference) else { continue };
        let path = resource.path(object::namespace(old), text(&reference["name"]));
        if let Some(owner) = found(api.get(&path).await)?.filter(restorable::is_present) {
            let mut reference = reference.clone();
            reference["uid"] = object::uid(&owner).into();
            resolved.push(reference);
        }
    }
    object::set_owner_references(old, resolved);
    Ok(())
}

/// Hands the fields back to their managers, whose next server-side apply would otherwise conflict with the undo.
async fn restore_managers(api: &Api, step: &Step, written: &Value) {
    if restorable::has_lost_managers(&step.old, written) {
        let patch = json!({"metadata": {"uid": object::uid(written), "managedFields": object::managed_fields(&step.old)}});
        let patched = api.write(Method::PATCH, &attributed(&step.target.path()), MERGE_PATCH, &patch).await;
        if let Err(error) = patched {
            let title = step.target.title();
            terminal::warn(&format!(
                "the next server-side apply of {title} may need --force-conflicts: {error:#}"
            ));
        }
    }
}
