//! `xebec recover`: going on after a majority of the members was lost for good.
//!
//! Nothing is changed without `--execute`. Before that, `--plan` reads what each survivor has, names the
//! best, says what is lost, and refuses whatever could lead to two clusters that both think they are the
//! one. Folders on several hosts are put together through the plans' files: `--output` on each, `--from`
//! on the one where it is decided.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, Write};
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, ensure};
use clap::{ArgGroup, Args};
use store_api::{Member, MemberId};
use store_backup::Content;
use store_backup::content::REVISION_BUMP;
use store_env::real::{RealDisk, RealEnv};
use store_mvcc::Mvcc;
use store_raft::backup;
use store_raft::recovery::{self, Plan, Survivor};
use store_raft::transport::grpc::{PeerAuth, TonicNet};

use crate::master::MasterConfig;
use crate::plan::{Cluster, Folder};
use crate::{files, separate, snapshot};

/// How long a member that is thought lost has to answer.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Goes on after a majority of the members was lost for good.
///
/// Shows what the survivors have (--plan), and begins a new cluster with the best of it (--execute).
#[derive(Args, Clone, Debug)]
#[command(group = ArgGroup::new("mode").required(true))]
pub(crate) struct Recover {
    /// Only show what there is and what would be done.
    #[arg(long, group = "mode")]
    plan: bool,
    /// Begin a new cluster, of one member, on the best survivor's data folder. What was there is set aside.
    #[arg(long, group = "mode")]
    execute: bool,
    /// The data folder of a stopped member of `xebec store`, or of a stopped master on a host of its own;
    /// several times for several members.
    #[arg(long)]
    data_dir: Vec<PathBuf>,
    /// What `xebec up` or `xebec master` had as --dir, instead of data folders.
    #[arg(long, conflicts_with = "data_dir")]
    dir: Option<PathBuf>,
    /// What --output wrote on another host.
    #[arg(long)]
    from: Vec<PathBuf>,
    /// With --plan: write down what the survivors here have, for another host.
    #[arg(long, conflicts_with = "execute")]
    output: Option<PathBuf>,
    /// With --execute: a member, by name or id, that is gone and will never come back. Each that is not
    /// among the survivors has to be named.
    #[arg(long, conflicts_with = "plan")]
    lost: Vec<String>,
    /// By how much the revision is raised: by more than can have been written on the members that are lost.
    #[arg(long, default_value_t = REVISION_BUMP)]
    bump_revision: u64,
}

/// A survivor whose folder is on this host, locked for as long as this lives.
struct Local {
    folder: PathBuf,
    survivor: Survivor,
    state: Mvcc,
    env: RealEnv<TonicNet>,
}

/// Runs `xebec recover`.
pub(crate) fn run(recover: &Recover) -> Result<()> {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    runtime.block_on(recover.run())
}

impl Recover {
    async fn run(&self) -> Result<()> {
        let mut out = io::stdout();
        let folders = self.folders()?;
        ensure!(
            !folders.is_empty() || !self.from.is_empty(),
            "say where the survivors are: --dir for the folder of a cluster or of a master on this host, or \
             --data-dir for each data folder; --from for each file of another host"
        );
        let mut local = Vec::new();
        for folder in folders {
            match read(&folder).await {
                Ok(read) => local.push(read),
                // One that runs forbids everything; one that cannot be read is just no survivor.
                Err(error) if is_locked(&error) => return Err(error),
                Err(error) => writeln!(out, "{}: cannot be used: {error:#}", folder.display())?,
            }
        }
        let mut survivors: Vec<Survivor> = local.iter().map(|local| local.survivor.clone()).collect();
        if let Some(output) = &self.output {
            files::write_json(output, &survivors)?;
            writeln!(out, "{}: {} survivors of this host", output.display(), survivors.len())?;
        }
        for file in &self.from {
            survivors.extend(files::read_json::<Vec<Survivor>>(file)?);
        }
        write_table(&mut out, &survivors)?;
        let answering = probe(&survivors).await;
        let plan = recovery::plan(&survivors, &answering)?;
        let best = &survivors[plan.best];
        writeln!(out, "best: {}, because {}", best.name(), plan.reason)?;
        for warning in &plan.warnings {
            writeln!(out, "note: {warning}")?;
        }
        if !self.execute {
            let mut lost: Vec<String> =
                plan.lost.iter().map(|member| format!(" --lost {}", name(member))).collect();
            lost.sort_unstable();
            let lost = lost.concat();
            let line = "to go on from it, if those members are gone for ever: xebec recover --execute";
            return Ok(writeln!(out, "{line}{lost} ... on the host of {}", best.name())?);
        }
        self.check_lost(&plan)?;
        let count = local.len();
        ensure!(
            plan.best < count,
            "the best survivor is {}, whose data folder is on another host: run this there, with --data-dir \
             for its folder and --from for those of the others",
            best.name()
        );
        let chosen = local.swap_remove(plan.best);
        let state = Content::from_state(&chosen.state).restore(self.bump_revision, backup::RESTORED_AT)?;
        match &self.dir {
            Some(dir) if Folder::new(dir)?.cluster().exists() => {
                // Its own locks are taken again, on every folder.
                drop((chosen, local));
                snapshot::begin_cluster_again(&state, dir).await?;
                writeln!(out, "all masters begin a new cluster at revision {}: start it", state.revision())?;
            }
            _ => begin_again(chosen, &state).await?,
        }
        Ok(())
    }

    /// The data folders on this host.
    fn folders(&self) -> Result<Vec<PathBuf>> {
        let Some(dir) = &self.dir else { return Ok(self.data_dir.clone()) };
        let folder = Folder::new(dir)?;
        if !folder.cluster().exists() {
            return Ok(vec![separate::data_folder(folder.path())]);
        }
        let cluster: Cluster = files::read_json(&folder.cluster())?;
        Ok(cluster.masters.iter().map(|master| folder.master(&master.name).join("data")).collect())
    }

    /// Whoever executes says of every voter that is not here that it is gone: that is what nobody can find
    /// out from here.
    fn check_lost(&self, plan: &Plan) -> Result<()> {
        for member in &plan.lost {
            let id = format!("{:x}", member.id.0);
            ensure!(
                self.lost.iter().any(|lost| *lost == member.name || *lost == id),
                "{} is not among the survivors: if it still ran somewhere there would be two clusters; say \
                 --lost {} if it is gone for ever, or give its data folder too",
                name(member),
                name(member)
            );
        }
        for lost in &self.lost {
            ensure!(
                plan.lost.iter().any(|member| *lost == member.name || *lost == format!("{:x}", member.id.0)),
                "--lost {lost}: there is no such voter, or it is among the survivors"
            );
        }
        Ok(())
    }
}

fn name(member: &Member) -> String {
    if member.name.is_empty() { format!("{:x}", member.id.0) } else { member.name.clone() }
}

fn is_locked(error: &anyhow::Error) -> bool {
    let busy = |error: &io::Error| error.kind() == io::ErrorKind::ResourceBusy;
    error.downcast_ref::<io::Error>().is_some_and(busy)
}

fn world(data: &Path) -> io::Result<RealEnv<TonicNet>> {
    Ok(RealEnv::new(RealDisk::open(data)?, TonicNet::new(MemberId(0), PeerAuth::Plain)))
}

async fn read(folder: &Path) -> Result<Local> {
    // Opening would make it.
    ensure!(folder.is_dir(), "there is no such folder");
    let env = world(folder).map_err(|error| {
        let busy = error.kind() == io::ErrorKind::ResourceBusy;
        let error = anyhow::Error::new(error);
        if busy { error.context("a member runs on it: stop the survivors first") } else { error }
    })?;
    let (survivor, state) = recovery::inspect(&env).await?;
    Ok(Local { folder: folder.to_owned(), survivor, state, env })
}

/// The members at whose addresses something listens.
async fn probe(survivors: &[Survivor]) -> BTreeSet<MemberId> {
    let members = survivors.iter().flat_map(|survivor| &survivor.members);
    let probes =
        members.map(|member| async move { answers(&member.peer_address).await.then_some(member.id) });
    futures::future::join_all(probes).await.into_iter().flatten().collect()
}

/// Whether something listens at an address, or at one of several with commas between them.
pub(crate) async fn answers(addresses: &str) -> bool {
    for address in addresses.split(',') {
        let connect = tokio::net::TcpStream::connect(address);
        if tokio::time::timeout(PROBE_TIMEOUT, connect).await.is_ok_and(|connected| connected.is_ok()) {
            return true;
        }
    }
    false
}

fn write_table(out: &mut impl Write, survivors: &[Survivor]) -> Result<()> {
    let head = ["SURVIVOR", "TERM", "LAST ENTRY", "OF TERM", "COMMITTED", "REVISION", "HASH"];
    let rows = survivors.iter().map(|one| {
        [
            one.name(),
            one.term.to_string(),
            one.last.0.to_string(),
            one.last.1.to_string(),
            one.committed.to_string(),
            one.revision.to_string(),
            format!("{:016x}", one.state_hash),
        ]
    });
    let rows: Vec<[String; 7]> = std::iter::once(head.map(str::to_owned)).chain(rows).collect();
    for row in &rows {
        let width = |column: usize| rows.iter().map(|row| row[column].len()).max().unwrap_or(0);
        let cells =
            row.iter().enumerate().map(|(column, cell)| format!("{cell:<width$}", width = width(column)));
        writeln!(out, "{}", cells.collect::<Vec<_>>().join("  ").trim_end())?;
    }
    Ok(())
}

/// Makes the best survivor the only member of a new cluster.
async fn begin_again(chosen: Local, state: &Mvcc) -> Result<()> {
    let Local { folder, survivor, env: lock, .. } = chosen;
    let folder = std::path::absolute(folder)?;
    ensure!(
        files::read_json::<MasterConfig>(&folder.with_file_name("config.json")).is_err(),
        "{} is that of a master of `xebec up`: use --dir with the folder of its cluster",
        folder.display()
    );
    let known = survivor.members.iter().find(|member| member.id == survivor.member);
    let known = known.with_context(|| format!("{} is no member of its cluster any more", survivor.name()))?;
    let cluster_id = begin_alone(&folder, known, state).await?;
    drop(lock);
    let mut out = io::stdout();
    let begins =
        format!("{} begins cluster {cluster_id} alone, at revision {}", survivor.name(), state.revision());
    match separate::dir_of(&folder) {
        Some(dir) => {
            let others = survivor.members.iter().filter(|member| member.id != survivor.member);
            let next = next_steps(dir, &separate::addresses(others));
            writeln!(out, "{begins}: start it as before\n{next}")?;
        }
        None => writeln!(
            out,
            "{begins}: start it with the flags it had, then add the other members with empty data folders \
             (member add, --initial-cluster-state existing)"
        )?,
    }
    Ok(())
}

/// Has a member begin a new cluster with a state, alone, under ids that were never used, on the data folder `folder`,
/// which is given by its absolute path. What was there is set aside. Returns the cluster's id.
pub(crate) async fn begin_alone(folder: &Path, known: &Member, state: &Mvcc) -> Result<String> {
    let member = Member { id: MemberId(rand::random_range(1..u64::MAX)), ..known.clone() };
    let cluster_id = format!("{:016x}", rand::random_range(1..u64::MAX));
    let time = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH)?.as_secs();
    let beside = |suffix: String| {
        let mut name = folder.file_name().unwrap_or_default().to_owned();
        name.push(suffix);
        folder.with_file_name(name)
    };
    let fresh = beside(".recovered".to_owned());
    if fresh.exists() {
        fs::remove_dir_all(&fresh).with_context(|| format!("{} cannot be removed", fresh.display()))?;
    }
    recovery::force_new_cluster(&world(&fresh)?, state, &cluster_id, &member)
        .await
        .with_context(|| format!("{} cannot be written", fresh.display()))?;
    if let Some(dir) = separate::dir_of(folder) {
        // Before the data: whoever is interrupted in between can begin again.
        separate::begin_again(dir, &cluster_id, &member)?;
    }
    if folder.exists() {
        let aside = beside(format!(".before-{time}"));
        fs::rename(folder, &aside).with_context(|| format!("{} cannot be set aside", folder.display()))?;
        writeln!(io::stdout(), "{} is set aside as {}", folder.display(), aside.display())?;
    }
    fs::rename(&fresh, folder).with_context(|| format!("{} cannot be put in place", fresh.display()))?;
    Ok(cluster_id)
}

/// How the other masters, by name and address, come back, on their hosts or on new ones.
pub(crate) fn next_steps(dir: &Path, others: &BTreeMap<String, Ipv4Addr>) -> String {
    let dir = dir.display();
    let starts: String = others
        .iter()
        .map(|(name, address)| format!("\n  xebec master --name {name} --address {address} --dir {dir}"))
        .collect();
    format!(
        "to have the other masters back, on their hosts or on new ones: end what runs there, remove \
         {dir}/cluster and {dir}/master, copy {dir}/cluster from here, and start, each with its host's \
         address:{starts}"
    )
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        recover: Recover,
    }

    #[test]
    fn who_names_no_survivor_is_told_how() {
        let line = Line::parse_from(["recover", "--plan"]);
        let refused = run(&line.recover).expect_err("there is no survivor").to_string();
        assert!(refused.contains("--dir") && refused.contains("--from"), "{refused}");
    }

    #[test]
    fn the_other_masters_are_told_how_to_come_back() {
        let member = |id: u64| Member {
            id: MemberId(id),
            name: format!("master-{id}"),
            peer_address: format!("10.0.0.{id}:2380"),
            client_url: String::new(),
        };
        let said = next_steps(Path::new("/x"), &separate::addresses([&member(2)]));
        assert!(said.contains("copy /x/cluster from here"), "{said}");
        assert!(said.contains("xebec master --name master-2 --address 10.0.0.2 --dir /x"), "{said}");
    }
}
