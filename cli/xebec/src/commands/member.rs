//! `xebec member`: lists and removes standalone masters.
//!
//! There is no `add` subcommand, because a master joins when it starts; see
//! [`cluster::bootstrap::wiped_master_rejoin`]. On a master, these commands use the peer protocol and authenticate with
//! the peer CA key from the shared directory. With a kubeconfig, they go through the API server.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::{Args, Subcommand};
use cluster::bootstrap::multi_host::{SharedConfig, shared_dir};
use cluster::clients::admin::Admin;
use cluster::pki::peer_tls;
use cluster::process::current_thread_runtime;
use futures::future::join_all;
use master::member_endpoint::REMOVE_MEMBER_PATH;
use serde_json::{Value, json};
use store::ANONYMOUS;
use store::remote::RemoteCluster;

use crate::flags::cluster::ClusterArgs;
use crate::output::format::OutputArgs;
use crate::output::table;

/// The time after which a master that has not responded is shown as unreachable.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// List and remove standalone masters.
///
/// To add a master, run the command that `xebec token create --master --print-join-command` prints on its host.
#[derive(Subcommand, Clone, Debug)]
pub(crate) enum MemberCommand {
    List(List),
    Remove(Remove),
}

/// List the masters.
#[derive(Args, Clone, Debug)]
pub(crate) struct List {
    #[command(flatten)]
    cluster: ClusterArgs,
    #[command(flatten)]
    output: OutputArgs,
}

/// Permanently remove a master, whether or not it is running.
#[derive(Args, Clone, Debug)]
pub(crate) struct Remove {
    /// Name of the master.
    name: String,
    #[command(flatten)]
    cluster: ClusterArgs,
    #[command(flatten)]
    output: OutputArgs,
}

/// Runs `xebec member`.
pub(crate) fn run(command: &MemberCommand) -> Result<()> {
    match command {
        MemberCommand::List(List { cluster, output }) => {
            let rows = current_thread_runtime()?.block_on(rows(cluster))?;
            let member = |[name, address, state]: &[String; 3]| json!({"name": name, "address": address, "state": state});
            let value = json!({"members": rows.iter().map(member).collect::<Value>()});
            let header = ["NAME", "ADDRESS", "STATE"].map(str::to_owned);
            let text = table::lines(&[vec![header], rows].concat()).join("\n") + "\n";
            match output.output {
                Some(_) => output.print(&value, ""),
                None => ctl::terminal::write(ctl::terminal::highlight(&text)),
            }
        }
        MemberCommand::Remove(Remove { name, cluster, output }) => {
            current_thread_runtime()?.block_on(async {
                match standalone_dir(cluster) {
                    Some(dir) => remove(name, &dir).await,
                    None => remove_through_api(name, cluster).await,
                }
            })?;
            let text = format!(
                "{name} removed; stop its process. To let it join again with a new token, first delete `cluster` and \
                 `master` in its --dir"
            );
            output.print(&json!({"removed": name}), &text)
        }
    }
}

/// Fetches the membership from the first master that responds.
async fn connect(dir: &Path) -> Result<RemoteCluster> {
    let shared = shared_dir(dir);
    let shared_config = SharedConfig::read(&shared)
        .with_context(|| format!("{} is not a master directory", dir.display()))?;
    let tls = peer_tls::issued(&shared, ANONYMOUS, Ipv4Addr::LOCALHOST.into(), &[])?;
    Ok(RemoteCluster::connect(tls, &shared_config.peer_addresses()).await?)
}

/// Returns the directory of the standalone master that selects the cluster, if one does.
fn standalone_dir(cluster: &ClusterArgs) -> Option<PathBuf> {
    cluster.local_dir().filter(|dir| SharedConfig::read(&shared_dir(dir)).is_ok())
}

/// Returns the name, peer address and state of each master.
async fn rows(cluster: &ClusterArgs) -> Result<Vec<[String; 3]>> {
    let mut masters = cluster.masters().await?;
    let members: Vec<[String; 3]> = match standalone_dir(cluster) {
        Some(dir) => {
            let members = connect(&dir).await?.members().to_vec();
            members.into_iter().map(|member| [member.name, member.peer_address, member.client_url]).collect()
        }
        None => {
            let admin = masters.admin()?;
            let statuses = masters.urls.iter().map(|(_, url)| Box::pin(admin.status(url)));
            let (status, _) = futures::future::select_ok(statuses).await?;
            let fields = |member: &Value| {
                ["name", "peerAddress", "clientURL"]
                    .map(|field| member[field].as_str().unwrap_or_default().to_owned())
            };
            status["members"].as_array().into_iter().flatten().map(fields).collect()
        }
    };
    masters.urls = members.iter().map(|[name, _, url]| (name.clone(), url.clone())).collect();
    let admin = masters.admin()?;
    let row = async |[name, address, url]: [String; 3]| [name, address, state(&admin, &url).await.to_owned()];
    Ok(join_all(members.into_iter().map(row)).await)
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

async fn remove(name: &str, dir: &Path) -> Result<()> {
    let cluster = connect(dir).await?;
    let found = cluster.members().iter().find(|member| member.name == name);
    let member = found.with_context(|| format!("master {name} not found"))?;
    ensure!(cluster.members().len() > 1, "cannot remove {name}: it is the only master");
    cluster.remove_member(member.id).await.with_context(|| format!("failed to remove {name}"))
}

async fn remove_through_api(name: &str, cluster: &ClusterArgs) -> Result<()> {
    let masters = cluster.masters().await?;
    let admin = masters.admin()?;
    // The master that is removed stops, and might not respond any more.
    let others = masters.urls.iter().filter(|(other, _)| other != name);
    let states = join_all(others.map(async |(_, url)| (url, state(&admin, url).await))).await;
    let ready = states.into_iter().find(|(_, state)| *state == "started");
    let (url, _) = ready.with_context(|| format!("cannot remove {name}: no other master is ready"))?;
    let removed = admin.post(url, REMOVE_MEMBER_PATH, json!({"name": name}).to_string().into_bytes()).await;
    removed.map(drop).with_context(|| format!("failed to remove {name}"))
}
