//! Lists and removes masters, for `xebec member`: through the peer protocol on a master's host, which works while the
//! API servers do not, and otherwise through an API server.

use std::net::Ipv4Addr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use endpoints::members::{REMOVE_PATH, RemoveRequest, RemoveResponse};
use futures::future::{LocalBoxFuture, join_all};
use serde::Serialize;
use store::ANONYMOUS;
use store::remote::RemoteCluster;

use crate::bootstrap::multi_host::{SharedConfig, shared_dir};
use crate::clients::admin::{Admin, Masters};
use crate::pki::peer_tls;

/// The time after which a master that has not responded is shown as unreachable.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// A master in the membership.
#[derive(Debug, Serialize)]
pub struct MemberState {
    /// The master's name.
    pub name: String,
    /// Its peer address.
    pub address: String,
    /// `joining`, `started`, `not ready` or `unreachable`.
    pub state: &'static str,
}

/// Fetches the membership from the first master that responds.
async fn connect(dir: &Path) -> Result<RemoteCluster> {
    let shared = shared_dir(dir);
    let shared_config = SharedConfig::read(&shared)
        .with_context(|| format!("{} is not a master directory", dir.display()))?;
    let tls = peer_tls::issued(&shared, ANONYMOUS, Ipv4Addr::LOCALHOST.into(), &[])?;
    Ok(RemoteCluster::connect(tls, &shared_config.peer_addresses()).await?)
}

/// Returns the members and asks each for its state. `dir` is the directory of a standalone master on this host.
pub fn list(mut masters: Masters, dir: Option<&Path>) -> LocalBoxFuture<'_, Result<Vec<MemberState>>> {
    Box::pin(async move {
        let members: Vec<[String; 3]> = match dir {
            Some(dir) => {
                let members = connect(dir).await?.members().to_vec();
                members
                    .into_iter()
                    .map(|member| [member.name, member.peer_address, member.client_url])
                    .collect()
            }
            None => {
                let admin = masters.admin()?;
                let statuses = masters.urls.iter().map(|(_, url)| Box::pin(admin.status(url)));
                let (status, _) = futures::future::select_ok(statuses).await?;
                status
                    .members
                    .into_iter()
                    .map(|member| [member.name, member.peer_address, member.client_url])
                    .collect()
            }
        };
        masters.urls = members.iter().map(|[name, _, url]| (name.clone(), url.clone())).collect();
        let admin = masters.admin()?;
        let probe = async |[name, address, url]: [String; 3]| MemberState {
            name,
            address,
            state: state(&admin, &url).await,
        };
        Ok(join_all(members.into_iter().map(probe)).await)
    })
}

/// Asks a master for its state. The membership records only that it has started at some time.
async fn state(admin: &Admin, url: &str) -> &'static str {
    if url.is_empty() {
        return "joining";
    }
    match tokio::time::timeout(PROBE_TIMEOUT, admin.failed_checks(url)).await {
        Ok(Ok(None)) => "started",
        Ok(Ok(Some(_))) => "not ready",
        Ok(Err(_)) | Err(_) => "unreachable",
    }
}

/// Removes the master `name` with the peer CA key in `dir`, the directory of a standalone master.
pub fn remove<'a>(name: &'a str, dir: &'a Path) -> LocalBoxFuture<'a, Result<()>> {
    Box::pin(async move {
        let cluster = connect(dir).await?;
        let found = cluster.members().iter().find(|member| member.name == name);
        let member = found.with_context(|| format!("master {name} not found"))?;
        ensure!(cluster.members().len() > 1, "cannot remove {name}: it is the only master");
        let failed = || format!("failed to remove {name}");
        let current = cluster.remove_member(member.id).await.with_context(failed)?;
        // The ID can come from a stale master, which has missed that `name` lost its data and rejoined.
        if let Some(rejoined) = current.members().iter().find(|member| member.name == name) {
            current.remove_member(rejoined.id).await.with_context(failed)?;
        }
        Ok(())
    })
}

/// Removes the master `name` through the API server of another one.
pub fn remove_through_api<'a>(name: &'a str, masters: &'a Masters) -> LocalBoxFuture<'a, Result<()>> {
    Box::pin(async move {
        let admin = masters.admin()?;
        // The master that is removed stops, and might not respond any more.
        let others = masters.urls.iter().filter(|(other, _)| other != name);
        let states = join_all(others.map(async |(_, url)| (url, state(&admin, url).await))).await;
        let ready = states.into_iter().find(|(_, state)| *state == "started");
        let (url, _) = ready.with_context(|| format!("cannot remove {name}: no other master is ready"))?;
        let request = RemoveRequest { name: name.to_owned() };
        let _: RemoveResponse = admin
            .post_json(url, REMOVE_PATH, &request)
            .await
            .with_context(|| format!("failed to remove {name}"))?;
        Ok(())
    })
}
