//! Keeps a worker's list of masters up to date from the `kubernetes` Endpoints.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use client::k8s_openapi::api::core::v1::Endpoints;
use client::kube::Api;
use client::transport::Connection;
use http::Uri;

use crate::bootstrap::worker_join::JoinResponse;
use crate::files;
use crate::networking::API_PORT;

/// The interval between refreshes of the list of masters.
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(60);
/// The maximum number of master URLs to remember.
const KNOWN_MASTERS_MAX: usize = 16;

/// Returns the masters from `--server` followed by those learned from the cluster.
pub(crate) fn servers(configured: &[Uri], response: &JoinResponse) -> Result<Vec<Uri>> {
    let mut servers: Vec<Uri> = configured.to_vec();
    for server in &response.servers {
        let server: Uri = server.parse().with_context(|| format!("invalid server URL {server}"))?;
        if !servers.contains(&server) {
            servers.push(server);
        }
    }
    Ok(servers)
}

/// Periodically discovers new masters and saves them for the next start, since the masters that the worker
/// joined with may all be replaced over time. Never returns.
pub(crate) async fn discover_masters(
    dir: &Path,
    configured: &[Uri],
    mut response: JoinResponse,
    connection: &Connection,
) {
    let endpoints: Api<Endpoints> = Api::namespaced(connection.client(), "default");
    loop {
        tokio::time::sleep(DISCOVERY_INTERVAL).await;
        let found = endpoints.get("kubernetes").await.ok().and_then(|found| found.subsets);
        let live = found.into_iter().flatten().flat_map(|subset| subset.addresses.unwrap_or_default());
        let live = live.map(|address| format!("https://{}:{API_PORT}", address.ip));
        let Some(known) = merge_masters(live, &response.servers) else { continue };
        response.servers = known;
        let saved = servers(configured, &response).and_then(|servers| {
            connection.set_servers(servers);
            files::write_json(&dir.join("cluster.json"), &response)
        });
        if let Err(error) = saved {
            tracing::warn!(error = format!("{error:#}"), "failed to save the list of masters");
        }
    }
}

/// Prepends newly seen masters to the known ones, which are kept even while they are down. Returns `None` if
/// there are no new masters.
fn merge_masters(live: impl Iterator<Item = String>, known: &[String]) -> Option<Vec<String>> {
    let mut all: Vec<String> = live.filter(|master| !known.contains(master)).collect();
    if all.is_empty() {
        return None;
    }
    all.extend_from_slice(known);
    all.truncate(KNOWN_MASTERS_MAX);
    Some(all)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_masters_are_added_and_unreachable_ones_kept() {
        let masters = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<Vec<String>>();
        let known = masters(&["a", "b"]);
        assert_eq!(merge_masters(masters(&["b"]).into_iter(), &known), None);
        assert_eq!(merge_masters(masters(&["b", "c"]).into_iter(), &known), Some(masters(&["c", "a", "b"])));
    }
}
