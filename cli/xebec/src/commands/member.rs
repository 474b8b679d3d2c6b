//! `xebec member`: lists and removes standalone masters.
//!
//! There is no `add` subcommand, because a master joins when it starts; see
//! [`crate::bootstrap::wiped_master_rejoin`]. These commands use the peer protocol and authenticate with the peer
//! CA key from the shared directory.

use std::io::Write;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::{Args, Subcommand};
use futures::future::join_all;
use store::remote::RemoteCluster;
use store::{ANONYMOUS, Member};

use crate::bootstrap::multi_host::{SharedConfig, shared_dir};
use crate::clients::admin::{Admin, Masters};
use crate::output::table;
use crate::pki::peer_tls;
use crate::process::current_thread_runtime;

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
    /// Directory of a master on this host.
    #[arg(long, default_value = "/var/lib/xebec")]
    dir: PathBuf,
}

/// Permanently remove a master, whether or not it is running.
#[derive(Args, Clone, Debug)]
pub(crate) struct Remove {
    /// Name of the master.
    name: String,
    /// Directory of a master on this host.
    #[arg(long, default_value = "/var/lib/xebec")]
    dir: PathBuf,
}

/// Runs `xebec member`.
pub(crate) fn run(command: &MemberCommand) -> Result<()> {
    let output = match command {
        MemberCommand::List(List { dir }) => {
            table::lines(&current_thread_runtime()?.block_on(rows(dir))?).join("\n")
        }
        MemberCommand::Remove(Remove { name, dir }) => {
            current_thread_runtime()?.block_on(remove(name, dir))?;
            format!(
                "{name} removed; stop its process. To let it join again, first delete the `master` directory in \
                 its --dir"
            )
        }
    };
    Ok(writeln!(std::io::stdout(), "{output}")?)
}

/// Fetches the membership from the first master that responds.
async fn connect(dir: &Path) -> Result<RemoteCluster> {
    let shared = shared_dir(dir);
    let shared_config = SharedConfig::read(&shared)
        .with_context(|| format!("{} is not a master directory", dir.display()))?;
    let tls = peer_tls::peer_tls(&shared, ANONYMOUS, Ipv4Addr::LOCALHOST.into())?;
    Ok(RemoteCluster::connect(tls, &shared_config.peer_addresses()).await?)
}

async fn rows(dir: &Path) -> Result<Vec<Vec<String>>> {
    let cluster = connect(dir).await?;
    let admin = Masters::load(dir)?.admin()?;
    let header = ["NAME", "ADDRESS", "STATE"].map(str::to_owned).to_vec();
    let members = cluster.members().iter().map(async |member| {
        vec![member.name.clone(), member.peer_address.clone(), state(&admin, member).await.to_owned()]
    });
    Ok(std::iter::once(header).chain(join_all(members).await).collect())
}

/// Asks a master for its state. The membership records only that it has started at some time.
async fn state(admin: &Admin, member: &Member) -> &'static str {
    if member.client_url.is_empty() {
        return "joining";
    }
    match tokio::time::timeout(PROBE_TIMEOUT, admin.failed_checks(&member.client_url)).await {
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
