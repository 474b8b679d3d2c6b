//! `xebec snapshot`: backups of the store, taken, looked at, and gone back to.
//!
//! A backup is a snapshot file as members write it, or one of etcd, which etcd's own tools take and make.
//! A restore begins a new cluster: its revision is past any that was ever given out, and all before it
//! are compacted, so that everybody who watches is told to list again.

use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, Result, bail, ensure};
use clap::{Args, Subcommand, ValueEnum};
use serde_json::json;
use sha2::{Digest, Sha256};
use store_api::{LogIndex, Member, MemberId, Revision, WrittenAt};
use store_backup::content::REVISION_BUMP;
use store_backup::{Content, etcd};
use store_env::real::{RealDisk, RealEnv};
use store_mvcc::{Mvcc, Search, SnapshotReader};
use store_raft::backup;
use store_raft::transport::grpc::{PeerAuth, TonicNet};

use crate::api::Admin;
use crate::master::MasterConfig;
use crate::moment::{self, Moment};
use crate::plan::{Cluster, Folder, Master, PEER_PORT};
use crate::store_client::{self, Caller};
use crate::{files, part, recover, separate, store, up};

/// How long a running member may take to write a snapshot.
const SAVE_TIMEOUT: Duration = Duration::from_secs(600);
const POLL: Duration = Duration::from_millis(200);

/// Backups of the store.
#[derive(Subcommand, Debug)]
pub(crate) enum SnapshotCommand {
    Save(Box<Save>),
    Restore(Box<Restore>),
    Status(Status),
    Ls(Ls),
}

/// Takes a backup of a cluster of this machine, running or stopped, or of a running store, and checks it.
#[derive(Args, Clone, Debug)]
pub(crate) struct Save {
    /// The file to write; with --every the folder for them.
    file: PathBuf,
    /// The cluster's folder.
    #[arg(long, default_value = up::DEFAULT_DIR)]
    dir: PathBuf,
    /// The data folder of a stopped member, instead of a cluster's folder.
    #[arg(long, conflicts_with = "dir")]
    data_dir: Option<PathBuf>,
    /// Clients' addresses of a running `xebec store`, or of masters with --etcd, instead of a cluster's
    /// folder: the first that answers is asked.
    #[arg(long, value_delimiter = ',', conflicts_with_all = ["dir", "data_dir"])]
    endpoints: Vec<String>,
    #[command(flatten)]
    caller: Caller,
    /// The form of the file [default: xebec; etcd with --endpoints].
    #[arg(long, value_enum)]
    format: Option<Format>,
    /// Go on for ever, with a backup each so many seconds.
    #[arg(long, value_name = "SECONDS")]
    every: Option<u64>,
    /// With --every: keep so many, and remove the oldest beyond that.
    #[arg(long, default_value_t = 24)]
    keep: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Format {
    /// As members write it.
    Xebec,
    /// As etcd has it, for `etcdutl snapshot restore`.
    Etcd,
}

/// Begins a new cluster from a backup: on the folders of the masters of a stopped cluster of this
/// machine; on that of one master on a host of its own, which the others join anew; or on the data folder
/// of one member of `xebec store`, which is done for each of them.
#[derive(Args, Clone, Debug)]
pub(crate) struct Restore {
    /// The backup: ours or etcd's.
    file: PathBuf,
    /// The folder of a stopped cluster, or of a stopped master on a host of its own. What was there is set aside.
    #[arg(long, conflicts_with = "data_dir")]
    dir: Option<PathBuf>,
    /// Begin with what the store had then: at a revision, a time, or so long before now. A backup of our own
    /// reaches back as far as the store's history did.
    #[arg(long, value_parser = moment::from_option, value_name = "REVISION|TIME|AGO")]
    at: Option<Moment>,
    /// By how much the revision is raised: by more than was written since the backup. Without --dir, that
    /// includes what an earlier restore has raised it by.
    #[arg(long, default_value_t = REVISION_BUMP)]
    bump_revision: u64,
    /// Take a copy of an etcd's `db` file, which has no digest behind it.
    #[arg(long)]
    skip_hash_check: bool,
    #[command(flatten)]
    member: store::StoreArgs,
}

/// Says what is in a backup, after checking all of it.
#[derive(Args, Clone, Debug)]
pub(crate) struct Status {
    /// The backup.
    file: PathBuf,
    /// As JSON.
    #[arg(long)]
    json: bool,
}

/// Lists the backups in a folder.
#[derive(Args, Clone, Debug)]
pub(crate) struct Ls {
    /// The folder.
    folder: PathBuf,
}

/// Runs `xebec snapshot`.
pub(crate) fn run(command: &SnapshotCommand) -> Result<()> {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    runtime.block_on(async {
        match command {
            SnapshotCommand::Save(save) => save.run().await,
            SnapshotCommand::Restore(restore) => restore.run().await,
            SnapshotCommand::Status(status) => status.run(),
            SnapshotCommand::Ls(ls) => ls.run(),
        }
    })
}

/// A disk as one member's whole world; nobody is called.
fn world(data: &Path) -> io::Result<RealEnv<TonicNet>> {
    Ok(RealEnv::new(RealDisk::open(data)?, TonicNet::new(MemberId(0), PeerAuth::Plain)))
}

impl Save {
    async fn run(&self) -> Result<()> {
        let Some(seconds) = self.every else {
            return self.take().await?.write(&self.file);
        };
        ensure!(seconds > 0 && self.keep > 0, "--every and --keep are at least 1");
        fs::create_dir_all(&self.file)?;
        loop {
            let began = Instant::now();
            // One that failed is not the last.
            match self.one_of_many().await {
                Ok(()) => {}
                Err(error) => tracing::error!(error = format!("{error:#}"), "no backup was taken"),
            }
            tokio::time::sleep(Duration::from_secs(seconds).saturating_sub(began.elapsed())).await;
        }
    }

    async fn one_of_many(&self) -> Result<()> {
        let backup = self.take().await?;
        let time = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH)?.as_secs();
        let extension = if self.format() == Format::Etcd { "db" } else { "snapshot" };
        let name = format!("{time:012}-{}.{extension}", backup.content.revision);
        let newest = self.file.join(name);
        backup.write(&newest)?;
        let mut backups = backups_in(&self.file)?;
        // The newest stays also if the clock was set back.
        backups.retain(|file| is_scheduled(file) && *file != newest);
        backups.truncate(backups.len().saturating_sub(self.keep - 1));
        for old in backups {
            fs::remove_file(&old).with_context(|| format!("{} cannot be removed", old.display()))?;
        }
        Ok(())
    }

    fn format(&self) -> Format {
        self.format.unwrap_or(if self.endpoints.is_empty() { Format::Xebec } else { Format::Etcd })
    }

    async fn take(&self) -> Result<Backup> {
        if !self.endpoints.is_empty() {
            let own = self.format() == Format::Xebec;
            return Backup::checked(store_client::snapshot(&self.endpoints, &self.caller, own).await?);
        }
        let state = self.state().await?;
        let view = state.view();
        let backup = Backup::checked(match self.format() {
            Format::Xebec => backup::frames(&view).await?,
            Format::Etcd => {
                let mut out = io::Cursor::new(Vec::new());
                etcd::export(&view, &mut out).await?;
                out.into_inner()
            }
        })?;
        ensure!(backup.content.revision == state.revision(), "the backup does not read as it was written");
        Ok(backup)
    }

    /// The state to keep.
    async fn state(&self) -> Result<Mvcc> {
        if let Some(data) = &self.data_dir {
            return of_stopped(data).await.with_context(|| format!("the data folder {}", data.display()));
        }
        let folder = Folder::new(&self.dir)?;
        let of_one = separate::data_folder(folder.path());
        ensure!(
            folder.cluster().exists() || !of_one.exists(),
            "{} is the folder of a master on a host of its own: say --endpoints with its address if it runs with \
             --etcd, or --data-dir {} when it is stopped",
            folder.path().display(),
            of_one.display()
        );
        let cluster = Cluster::read(&folder)?;
        let mut newest: Option<Mvcc> = None;
        let mut readable = 0;
        for master in &cluster.masters {
            let data = folder.master(&master.name).join("data");
            match of_stopped(&data).await {
                // Stopped: the one that has the most counts.
                Ok(state) => {
                    readable += 1;
                    if newest.as_ref().is_none_or(|newest| newest.applied() < state.applied()) {
                        newest = Some(state);
                    }
                }
                Err(error) if error.kind() == io::ErrorKind::ResourceBusy => {
                    return of_running(&folder, &cluster, master, &data).await;
                }
                Err(error) => {
                    tracing::warn!(master = master.name, %error, "its data cannot be read")
                }
            }
        }
        newest.filter(|_| readable > cluster.masters.len() / 2).context(
            "no majority of the masters can be read, so that acknowledged writes may be missing: say --data-dir \
             to save what one of them has",
        )
    }
}

/// A backup that would be taken at a restore.
struct Backup {
    bytes: Vec<u8>,
    content: Content,
}

impl Backup {
    fn checked(bytes: Vec<u8>) -> Result<Backup> {
        let content = load(&bytes, true)?;
        Ok(Backup { bytes, content })
    }

    fn write(&self, file: &Path) -> Result<()> {
        files::write_secret(file, &self.bytes)?;
        let line = format!(
            "{}: revision {}, {} keys, {} bytes, sha256 {}",
            file.display(),
            self.content.revision,
            self.content.kvs.len(),
            self.bytes.len(),
            hex(&Sha256::digest(&self.bytes))
        );
        Ok(writeln!(io::stdout(), "{line}")?)
    }
}

/// What a member has that does not run.
async fn of_stopped(data: &Path) -> io::Result<Mvcc> {
    // Opening it would make it.
    fs::metadata(data)?;
    backup::read_data_dir(&world(data)?).await
}

/// The newest revision that the masters in a folder still know of.
async fn newest_revision_in(dir: &Path) -> Result<Revision> {
    let folder = Folder::new(dir)?;
    let masters = Cluster::read(&folder).map(|cluster| cluster.masters).unwrap_or_default();
    let all = masters.iter().map(|master| folder.master(&master.name).join("data"));
    let mut newest = Revision(0);
    for data in all.chain([separate::data_folder(folder.path())]) {
        // That it cannot be read may be why a backup is restored.
        newest = of_stopped(&data).await.map_or(newest, |state| state.revision().max(newest));
    }
    Ok(newest)
}

/// Has a running master write a snapshot, and reads that.
async fn of_running(folder: &Folder, cluster: &Cluster, master: &Master, data: &Path) -> Result<Mvcc> {
    let admin = Admin::of(folder, cluster)?;
    let wanted = LogIndex(admin.request_snapshot(master).await?);
    let deadline = Instant::now() + SAVE_TIMEOUT;
    loop {
        if let Some((path, covers)) = newest_file(&data.join(backup::SNAPSHOT_DIR))?
            && covers >= wanted
        {
            // It may be removed by the next one just now.
            if let Ok(bytes) = fs::read(&path) {
                let mut reader = SnapshotReader::new();
                reader.push(&bytes)?;
                return Ok(reader.finish()?.0);
            }
        }
        ensure!(Instant::now() < deadline, "{} wrote no snapshot within {SAVE_TIMEOUT:?}", master.name);
        tokio::time::sleep(POLL).await;
    }
}

fn newest_file(folder: &Path) -> Result<Option<(PathBuf, LogIndex)>> {
    let mut newest = None;
    for entry in fs::read_dir(folder).with_context(|| format!("{}", folder.display()))? {
        let entry = entry?;
        if let Some(covers) = backup::position_of(Path::new(&entry.file_name())) {
            newest = newest.max(Some((covers, entry.path())));
        }
    }
    Ok(newest.map(|(covers, path)| (path, covers)))
}

/// Reads a backup of either kind.
fn load(bytes: &[u8], digest_required: bool) -> Result<Content> {
    Ok(if etcd::is_snapshot(bytes) {
        etcd::import(bytes, digest_required)?
    } else {
        Content::from_snapshot(bytes)?
    })
}

fn load_file(file: &Path, digest_required: bool) -> Result<(Vec<u8>, Content)> {
    let bytes = fs::read(file).with_context(|| format!("{} cannot be read", file.display()))?;
    let content = load(&bytes, digest_required).with_context(|| format!("{}", file.display()))?;
    Ok((bytes, content))
}

/// What a backup has of an earlier moment, and which revision that means.
async fn past(file: &Path, moment: Moment) -> Result<(Revision, Content)> {
    let bytes = fs::read(file).with_context(|| format!("{} cannot be read", file.display()))?;
    ensure!(
        !etcd::is_snapshot(&bytes),
        "{} is in etcd's form, which is restored as it was taken: --at needs a backup of our own form",
        file.display()
    );
    let mut reader = SnapshotReader::new();
    reader.push(&bytes).with_context(|| format!("{}", file.display()))?;
    let view = reader.finish().with_context(|| format!("{}", file.display()))?.0.view();
    let revision = match moment {
        Moment::Revision(revision) => Revision(revision),
        Moment::Time(time) => match view.revision_at(WrittenAt::of(time.into()), None, usize::MAX)? {
            Search::Found(revision) | Search::Before(revision) => revision,
        },
    };
    let content = Content::at_revision(&view, revision).await;
    Ok((revision, content.with_context(|| format!("{} has nothing of revision {revision}", file.display()))?))
}

impl Restore {
    async fn run(&self) -> Result<()> {
        let (taken_at, mut content) = match self.at {
            Some(moment) => past(&self.file, moment).await?,
            None => {
                let (_, content) = load_file(&self.file, !self.skip_hash_check)?;
                (content.revision, content)
            }
        };
        if let Some(dir) = &self.dir {
            // They may have been restored from this backup before.
            content.revision = content.revision.max(newest_revision_in(dir).await?);
        }
        let state = content.restore(self.bump_revision, backup::RESTORED_AT)?;
        match &self.dir {
            Some(dir) if Folder::new(dir)?.cluster().exists() => begin_cluster_again(&state, dir).await?,
            Some(dir) => begin_master_again(&state, dir, &self.member.name).await?,
            None => store::begin_with(&self.member, &state).await?,
        }
        let line = format!(
            "restored {} keys of revision {taken_at}; the cluster begins at revision {}",
            content.kvs.len(),
            state.revision()
        );
        Ok(writeln!(io::stdout(), "{line}")?)
    }
}

/// Has all masters of a stopped cluster of this machine begin a new one with a state.
pub(crate) async fn begin_cluster_again(state: &Mvcc, dir: &Path) -> Result<()> {
    let folder = Folder::new(dir)?;
    let mut cluster = Cluster::read(&folder)?;
    let mut found = Vec::new();
    for master in &cluster.masters {
        let own = folder.master(&master.name);
        let config: MasterConfig = files::read_json(&own.join("config.json"))?;
        let data = own.join("data");
        // Held until it is set aside, so that no master starts meanwhile.
        let lock =
            RealDisk::open(&data).with_context(|| format!("{} runs: stop the cluster first", master.name))?;
        found.push((own, config, data, lock));
    }
    // A master that was not restored must not take part under the old name.
    let mut time = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH)?.as_secs();
    while found.iter().any(|(own, ..)| own.join(format!("data.before-{time}")).exists()) {
        time += 1;
    }
    let id = format!("{}-restored-{time:x}", cluster.id.split("-restored-").next().unwrap_or_default());
    for (own, config, data, lock) in found {
        let fresh = own.join("data.restored");
        if fresh.exists() {
            fs::remove_dir_all(&fresh)?;
        }
        plant(&fresh, state, &config.members, &id, config.member.id).await?;
        part::allow_to_begin(&own)?;
        let aside = own.join(format!("data.before-{time}"));
        fs::rename(&data, &aside)?;
        fs::rename(&fresh, &data)?;
        drop(lock);
        files::write_json(&own.join("config.json"), &MasterConfig { cluster_id: id.clone(), ..config })?;
        tracing::info!(before = %aside.display(), "what the master had is set aside");
    }
    cluster.id = id;
    files::write_json(&folder.cluster(), &cluster)
}

/// Has one master on a host of its own begin a new cluster with a state, alone.
async fn begin_master_again(state: &Mvcc, dir: &Path, name: &str) -> Result<()> {
    let dir = std::path::absolute(dir)?;
    let shared = separate::shared_folder(&dir);
    ensure!(
        shared.exists(),
        "{} is neither the folder of a cluster nor that of a master: there is no {}",
        dir.display(),
        shared.display()
    );
    let (mut others, master) = separate::masters_of(&dir, name)?;
    let data = separate::data_folder(&dir);
    // Held until it is set aside. A host that was set up anew has none.
    let lock = data.exists().then(|| RealDisk::open(&data)).transpose();
    let lock = lock.with_context(|| format!("{} runs: stop it first", master.name))?;
    others.remove(&master.name);
    for (other, address) in &others {
        ensure!(
            !recover::answers(&format!("{address}:{PEER_PORT}")).await,
            "{other} answers at {address}: stop all masters first, or there would be two clusters"
        );
    }
    let cluster = recover::begin_alone(&data, &master, state).await?;
    drop(lock);
    let next = recover::next_steps(&dir, &others);
    Ok(writeln!(io::stdout(), "{} begins cluster {cluster} alone: start it as before\n{next}", master.name)?)
}

/// Makes an empty data folder that of the member `me` of a cluster that begins with a state.
pub(crate) async fn plant(
    data: &Path,
    state: &Mvcc,
    members: &[Member],
    cluster: &str,
    me: MemberId,
) -> Result<()> {
    let planted = async {
        let env = world(data)?;
        backup::restore(&env, state, members).await?;
        store_raft::claim(&env, cluster, me).await
    };
    planted.await.with_context(|| format!("the data folder {}", data.display()))
}

impl Status {
    fn run(&self) -> Result<()> {
        let (bytes, content) = load_file(&self.file, false)?;
        let format = if etcd::is_snapshot(&bytes) { "etcd" } else { "xebec" };
        let digest = hex(&Sha256::digest(&bytes));
        let mut out = io::stdout();
        if self.json {
            let status = json!({
                "format": format,
                "revision": content.revision.0,
                "keys": content.kvs.len(),
                "leases": content.leases.len(),
                "bytes": bytes.len(),
                "sha256": digest,
            });
            return Ok(writeln!(out, "{status}")?);
        }
        writeln!(out, "format    {format}")?;
        writeln!(out, "revision  {}", content.revision)?;
        writeln!(out, "keys      {}", content.kvs.len())?;
        writeln!(out, "leases    {}", content.leases.len())?;
        writeln!(out, "bytes     {}", bytes.len())?;
        Ok(writeln!(out, "sha256    {digest}")?)
    }
}

impl Ls {
    fn run(&self) -> Result<()> {
        let mut out = io::stdout();
        for file in backups_in(&self.folder)? {
            let name = file.file_name().unwrap_or_default().to_string_lossy().into_owned();
            match load_file(&file, false) {
                Ok((bytes, content)) => writeln!(
                    out,
                    "{name}  revision {}  {} keys  {} bytes",
                    content.revision,
                    content.kvs.len(),
                    bytes.len()
                )?,
                Err(error) => writeln!(out, "{name}  damaged: {error:#}")?,
            }
        }
        Ok(())
    }
}

/// Whether a file is named as `--every` names them, `TIME-REVISION`: others were put there by somebody, and stay.
fn is_scheduled(file: &Path) -> bool {
    let parts = file.file_stem().and_then(|stem| stem.to_str()?.split_once('-'));
    parts.is_some_and(|(time, revision)| {
        time.len() == 12
            && time.starts_with('0')
            && time.parse::<u64>().is_ok()
            && revision.parse::<u64>().is_ok()
    })
}

/// The backups of a folder, oldest first by name.
fn backups_in(folder: &Path) -> Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(folder).with_context(|| format!("{} cannot be read", folder.display()))? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "snapshot" || extension == "db") {
            found.push(path);
        }
    }
    found.sort();
    if found.is_empty() && !folder.is_dir() {
        bail!("{} is no folder", folder.display());
    }
    Ok(found)
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
