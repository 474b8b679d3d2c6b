//! `xebec member`: who the masters on hosts of their own are, and how one leaves for good. To join there is
//! no command: a master does so when it is started, see [`crate::part`].
//!
//! The masters are asked as one of them would, with the keys in the folder that they share.

use std::io::Write;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow, bail, ensure};
use clap::{Args, Subcommand};
use store_raft::ClusterInfo;
use store_raft::transport::grpc::{self, PeerAuth};

use crate::separate::{SharedPlan, shared_folder};
use crate::{asking, part, table};

/// Shows and removes masters on hosts of their own.
///
/// To add one, copy the folder `cluster` of another to its host, and start it there with `xebec master --name
/// NAME --address ADDRESS`.
#[derive(Subcommand, Clone, Debug)]
pub(crate) enum MemberCommand {
    List(List),
    Remove(Remove),
}

/// Shows the masters.
#[derive(Args, Clone, Debug)]
pub(crate) struct List {
    /// The folder of a master on this host.
    #[arg(long, default_value = "/var/lib/xebec")]
    dir: PathBuf,
}

/// Removes a master for good, whether or not it still runs.
#[derive(Args, Clone, Debug)]
pub(crate) struct Remove {
    /// Its name.
    name: String,
    /// The folder of a master on this host.
    #[arg(long, default_value = "/var/lib/xebec")]
    dir: PathBuf,
}

/// Runs `xebec member`.
pub(crate) fn run(command: &MemberCommand) -> Result<()> {
    let said = match command {
        MemberCommand::List(List { dir }) => {
            let (_, introduction) = asking()?.block_on(introduce(dir))?;
            table::lines(&rows(&introduction)).join("\n")
        }
        MemberCommand::Remove(Remove { name, dir }) => {
            asking()?.block_on(remove(name, dir))?;
            format!(
                "{name} is removed: end its process. Before it may join again, remove the folder `master` in \
                 its --dir"
            )
        }
    };
    Ok(writeln!(std::io::stdout(), "{said}")?)
}

/// What the first master that answers says of all, and what it was asked with.
async fn introduce(dir: &Path) -> Result<(PeerAuth, ClusterInfo)> {
    let shared = shared_folder(dir);
    let plan =
        SharedPlan::read(&shared).with_context(|| format!("{} is no master's folder", dir.display()))?;
    let proof = part::nobody(&shared)?;
    let mut refusals = Vec::new();
    for address in plan.peer_addresses() {
        match grpc::fetch_cluster_info(proof.clone(), &address).await {
            Ok(introduction) if introduction.members.is_empty() => {
                refusals.push(format!("{address} knows no masters yet"));
            }
            Ok(introduction) => return Ok((proof, introduction)),
            Err(why) => refusals.push(why),
        }
    }
    bail!("no master told who the masters are: {}", refusals.join("; "))
}

fn rows(introduction: &ClusterInfo) -> Vec<Vec<String>> {
    let head = ["NAME", "ADDRESS", "STATE"].map(str::to_owned).to_vec();
    let members = introduction.members.iter().map(|member| {
        let state = if member.client_url.is_empty() { "joins" } else { "takes part" };
        vec![member.name.clone(), member.peer_address.clone(), state.to_owned()]
    });
    std::iter::once(head).chain(members).collect()
}

async fn remove(name: &str, dir: &Path) -> Result<()> {
    let (proof, introduction) = introduce(dir).await?;
    let found = introduction.members.iter().find(|member| member.name == name);
    let member = found.with_context(|| format!("there is no master {name}"))?;
    ensure!(introduction.members.len() > 1, "{name} is the only master");
    let removed = grpc::remove_member(proof, &introduction, member.id).await;
    removed.map_err(|why| anyhow!("{name} is not removed: {why}"))
}
