//! Finding all masters of a cluster from a kubeconfig, which names only some of them.

use std::time::Duration;

use anyhow::Result;
use endpoints::status::{STATUS_PATH, Status};
use futures::StreamExt;
use futures::stream::FuturesOrdered;
use rest::{Api, SHARED_CONTEXT};

use crate::error::status;
use crate::kubeconfig::KubeconfigArgs;

/// A host that is powered off never responds.
const TIMEOUT: Duration = Duration::from_secs(3);

/// The masters of a cluster.
pub struct Masters {
    /// A client for a master that has responded, or for the context's server if none has.
    pub api: Api,
    /// The name and URL of each master. The URL of one that is still joining is empty.
    pub urls: Vec<(String, String)>,
}

/// Returns the name and URL of each member in a master's status.
pub(crate) fn members(status: &Status) -> Vec<(String, String)> {
    let mut members: Vec<_> =
        status.members.iter().map(|member| (member.name.clone(), member.client_url.clone())).collect();
    members.sort();
    members
}

/// Asks the master behind `api` for its status.
pub(crate) async fn get_status(api: &Api) -> Result<Status> {
    Ok(serde_json::from_value(api.get(STATUS_PATH).await?)?)
}

/// Returns the name and URL of the selected server, and then those of the other contexts with the same user and CA.
fn seeds(flags: &KubeconfigArgs, api: &Api) -> Result<Vec<(String, String)>> {
    if flags.overrides.server.is_some() || flags.overrides.cluster.is_some() {
        return Ok(vec![(api.server(), api.server())]);
    }
    let file = flags.load()?;
    let current = flags.context.as_ref().filter(|name| !name.is_empty()).or(file.current_context.as_ref());
    let entries = file.contexts.iter().filter_map(|named| {
        let context = named.context.as_ref()?;
        let cluster = file.clusters.iter().find(|it| it.name == context.cluster)?.cluster.as_ref()?;
        let identity = (&context.user, &cluster.certificate_authority_data, &cluster.certificate_authority);
        Some((Some(&named.name) != current, identity, (context.cluster.clone(), cluster.server.clone()?)))
    });
    let mut entries: Vec<_> = entries.collect();
    entries.sort_by_key(|(is_other, ..)| *is_other);
    let own = entries.first().map(|(_, identity, _)| *identity);
    let mut seeds: Vec<(String, String)> = Vec::new();
    for (_, identity, seed) in entries {
        if Some(identity) == own && seeds.iter().all(|(_, url)| *url != seed.1) {
            seeds.push(seed);
        }
    }
    Ok(seeds)
}

/// Asks the context's server for the membership. If it is down, the servers of the other contexts with the same
/// user and CA are asked, and if all are down, the result lists those. It lists their shared address only if there is no other.
pub async fn discover(flags: &KubeconfigArgs) -> Result<Masters> {
    let api = flags.client()?;
    let mut seeds = seeds(flags, &api)?;
    let clients: Vec<Api> = seeds.iter().filter_map(|(_, url)| api.at(url).ok()).collect();
    let ask = async |api: Api| (tokio::time::timeout(TIMEOUT, get_status(&api)).await, api);
    let mut responses: FuturesOrdered<_> = clients.into_iter().map(ask).collect();
    while let Some(response) = responses.next().await {
        match response {
            // A master that is still joining knows no members.
            (Ok(Ok(status)), api) if !status.members.is_empty() => {
                return Ok(Masters { api, urls: members(&status) });
            }
            (Ok(Err(error)), _) if status(&error)["code"].as_u64().is_some_and(|code| code < 500) => {
                return Err(error.context("failed to read the status of the masters"));
            }
            _ => {}
        }
    }
    if seeds.len() > 1 {
        seeds.retain(|(name, _)| name != SHARED_CONTEXT);
    }
    Ok(Masters { api, urls: seeds })
}
