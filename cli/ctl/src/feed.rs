//! Reading the change feed and the history of an object (ADR 3).

use anyhow::{Context, Result, bail};
use apimachinery::json::{items, text};
use rest::{Api, with_query};
use serde_json::Value;

use crate::error::found;
use crate::point_in_time::PointInTime;

const PATH: &str = "/xebec/v1/changes";
/// Resources that change all the time without anyone changing anything.
const HEARTBEATS: [(&str, &str); 2] = [("exclude", "leases.coordination.k8s.io"), ("exclude", "events")];
/// The users under which the cluster's own components write.
const COMPONENTS: [&str; 4] = ["system:apiserver", "system:kube-", "system:node:", "system:secrets-encrypt"];
/// Upstream's controller manager has a ServiceAccount in kube-system for each controller, with one of these endings.
const CONTROLLER_ACCOUNTS: [&str; 5] =
    ["-controller", "-garbage-collector", "-autoscaler", "-binder", "-publisher"];

/// A position in the change feed.
#[derive(Default)]
pub(crate) struct Feed {
    /// A revision or a time. Empty means now.
    pub(crate) since: String,
    /// Empty for the whole cluster.
    pub(crate) namespace: String,
    pub(crate) has_heartbeats: bool,
    pub(crate) has_references: bool,
}

impl Feed {
    /// Fetches the next page and moves past it.
    pub(crate) async fn next_page(&mut self, api: &Api) -> Result<Value> {
        let references = if self.has_references { "true" } else { "" };
        let query = [("since", &*self.since), ("namespace", &self.namespace), ("references", references)];
        let page =
            fetch(api, &[&query[..], if self.has_heartbeats { &[] } else { &HEARTBEATS[..] }].concat())
                .await?;
        text(&page["revision"]).clone_into(&mut self.since);
        Ok(page)
    }
}

/// Fetches one page of the feed.
pub(crate) async fn fetch(api: &Api, query: &[(&str, &str)]) -> Result<Value> {
    let page = found(api.get(&with_query(PATH, query)).await)?;
    page.context("the server has no change feed; it is not Xebec, or needs an upgrade")
}

/// Resolves a point in time to a revision that is still available.
pub(crate) async fn revision_at(api: &Api, at: PointInTime) -> Result<String> {
    let start = fetch(api, &[("since", &at.to_string()), ("sinceOnly", "true")]).await?;
    match start["truncated"].as_str() {
        Some(reason) => bail!("{reason}"),
        None => Ok(text(&start["since"]).to_owned()),
    }
}

/// Fetches the `ObjectHistory` of the object at `path`.
pub(crate) async fn history(api: &Api, path: &str, limit: u64) -> Result<Value> {
    let history = api.get(&format!("{path}?history=true&limit={limit}")).await?;
    // Other servers ignore the parameter, as they would ignore `asOf`.
    anyhow::ensure!(history["kind"] == "ObjectHistory", "the server keeps no history; it is not Xebec");
    Ok(history)
}

/// Fetches the retained changes of an object, oldest first.
pub(crate) async fn changes(api: &Api, path: &str) -> Result<Vec<Value>> {
    Ok(items(&history(api, path, 10_000).await?["changes"]).to_vec())
}

/// Fetches an earlier version of an object, or `null` if it did not exist then.
pub(crate) async fn version(api: &Api, path: &str, at: PointInTime) -> Result<Value> {
    Ok(found(api.get(&with_query(path, &[("asOf", &at.to_string())])).await)?.unwrap_or_default())
}

/// Returns the revision of a change.
pub(crate) fn revision(change: &Value) -> u64 {
    text(&change["revision"]).parse().unwrap_or_default()
}

/// Returns whether a user made the change, rather than a component of the cluster or an unknown author.
pub(crate) fn is_request(change: &Value) -> bool {
    let Some(user) = change["user"].as_str() else { return false };
    match user.strip_prefix("system:serviceaccount:kube-system:") {
        Some(account) => !CONTROLLER_ACCOUNTS.iter().any(|ending| account.ends_with(ending)),
        None => !COMPONENTS.iter().any(|prefix| user.starts_with(prefix)),
    }
}

/// Returns what a change did: `created`, `deleted`, or the fields that it changed.
pub(crate) fn summary(change: &Value, is_complete: bool) -> String {
    const FIELDS_SHOWN: usize = 2;
    let mut fields: Vec<&str> = items(&change["fields"]).iter().map(text).collect();
    let rank = |field: &&str| {
        let leading =
            ["metadata.deletionTimestamp", "spec.", "status.phase", "status.conditions[Ready].status"];
        leading.iter().position(|prefix| field.starts_with(prefix)).unwrap_or(leading.len())
    };
    fields.sort_by_key(rank);
    match text(&change["type"]) {
        "ADDED" => "created".to_owned(),
        "DELETED" => "deleted".to_owned(),
        _ if is_complete || fields.len() <= FIELDS_SHOWN => fields.join(", "),
        _ => fields[..FIELDS_SHOWN].join(", ") + ", ...",
    }
}
