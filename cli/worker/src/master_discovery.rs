//! Keeps a worker's list of masters up to date from the `kubernetes` Endpoints, and its CA bundle and the ID of the
//! ServiceAccount signing key from the masters.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use client::k8s_openapi::api::core::v1::Endpoints;
use client::kube::Api;
use client::transport::{Connection, Staggered};
use cluster::clients::certificates::{Bundle, CERTIFICATES_PATH};
use cluster::files;
use cluster::pki::node_credentials::JoinResponse;
use cluster::pki::x509;
use component_base::{Health, Impact, Job};
use http::{Request, Uri};
use tokio::sync::watch;

/// The interval between refreshes of the CA bundle. It is longer in a large cluster; see [`Staggered::Poll`].
const INTERVAL: Duration = Duration::from_secs(10);
/// The number of those intervals between refreshes of the list of masters.
const DISCOVERY_ROUNDS: u64 = 6;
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

/// Periodically discovers new masters and CAs and saves them for the next start, since those that the worker joined
/// with may all be replaced over time. Never returns.
pub(crate) async fn discover_masters(
    dir: &Path,
    configured: &[Uri],
    mut response: JoinResponse,
    connection: &Connection,
    ca: &watch::Sender<String>,
    token_key: &watch::Sender<Option<String>>,
    health: &Health,
) {
    let remedy = "check that the worker's directory is writable";
    let task = health.register(Job::new("master-discovery", Impact::Warning, remedy));
    for round in 1..u64::MAX {
        tokio::time::sleep(INTERVAL).await;
        let bundle = ca_bundle(connection).await;
        if let Some(bundle) = &bundle {
            token_key.send_replace(bundle.token_key.clone());
        }
        let bundle = bundle.map(|bundle| bundle.ca).filter(|bundle| *bundle != response.ca);
        let masters = match round.is_multiple_of(DISCOVERY_ROUNDS) {
            true => merge_masters(live_masters(connection).await.into_iter(), &response.servers),
            false => None,
        };
        if bundle.is_none() && masters.is_none() {
            continue;
        }
        let mut updated = response.clone();
        (updated.ca, updated.servers) = (bundle.unwrap_or(updated.ca), masters.unwrap_or(updated.servers));
        let saved = servers(configured, &updated).and_then(|servers| {
            connection.set_servers(servers);
            files::write_json(&dir.join("cluster.json"), &updated)
        });
        if task.report(saved.context("failed to save the list of masters and CAs")).is_none() {
            continue;
        }
        if updated.ca != response.ca {
            tracing::info!("CA bundle updated");
            ca.send_replace(updated.ca.clone());
        }
        response = updated;
    }
}

/// Fetches the CA bundle. The ConfigMap `kube-root-ca.crt` has it too, but the right to edit ConfigMaps must not
/// decide whom a kubelet trusts.
async fn ca_bundle(connection: &Connection) -> Option<Bundle> {
    let request = Request::get(CERTIFICATES_PATH).extension(Staggered::Poll).body(Vec::new()).ok()?;
    let bundle = connection.client().request::<Bundle>(request).await.ok()?;
    x509::validity(&bundle.ca).is_ok().then_some(bundle)
}

async fn live_masters(connection: &Connection) -> Vec<String> {
    let endpoints: Api<Endpoints> = Api::namespaced(connection.client(), "default");
    let found = endpoints.get("kubernetes").await.ok().and_then(|found| found.subsets);
    let mut live = Vec::new();
    for subset in found.into_iter().flatten() {
        let Some(port) = subset.ports.iter().flatten().next() else { continue };
        live.extend(
            subset.addresses.iter().flatten().map(|address| format!("https://{}:{}", address.ip, port.port)),
        );
    }
    live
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
