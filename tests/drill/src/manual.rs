//! Partitions by hand: `xebec drill cut` and `xebec drill heal`.
//!
//! The first cut starts a recorder process, which runs a drill's clients and makes the cuts that it is sent over a Unix
//! socket. When it is told to heal, or the cut expires, it leaves the history in the cluster's directory and exits. The
//! kernel ends a cut even if the recorder dies.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::Shutdown;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use rand::SeedableRng;
use rand::rngs::StdRng;
use serde::{Deserialize, Serialize};
use testbed::local_cluster::LocalCluster;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixListener;
use tokio::time::{Instant, timeout};

use crate::cluster::Cluster;
use crate::local::LocalNodes;
use crate::nemesis::{Active, Plan, RESTART_WAIT, Target};
use crate::recorder::{Printer, Recorder};
use crate::recording::Recording;
use crate::report::Run;
use crate::traffic::Load;

/// The kernel ends a cut this much later than the recorder, which must not claim a cut that has ended.
const KERNEL_MARGIN: Duration = Duration::from_secs(10);
/// The time for a healthy cluster to serve, and for a command to send its request, on a busy host.
const START_WAIT: Duration = Duration::from_secs(30);
const POLL: Duration = Duration::from_millis(100);
const DONE: &str = "done";

/// A partition of a local cluster.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Cut {
    /// The names of the nodes on one side.
    pub nodes: Vec<String>,
    /// Those on the other side; if empty, all other nodes.
    pub from: Vec<String>,
    /// Whether only the packets that `nodes` send are dropped.
    pub is_one_way: bool,
    /// Whether the earlier cuts stay.
    pub is_added: bool,
    /// The time after which all cuts end.
    pub limit: Duration,
}

#[derive(Serialize, Deserialize)]
enum Request {
    Cut(Cut),
    Heal,
}

fn socket_path(local: &LocalCluster) -> PathBuf {
    // The cluster's directory may be too deep for a socket. `xebec down` removes this one.
    Path::new("/run/xebec").join(&local.id).join("drill.sock")
}

fn history_path(local: &LocalCluster) -> PathBuf {
    local.dir.join("drill-history.json")
}

fn log_path(local: &LocalCluster) -> PathBuf {
    local.dir.join("logs/drill.log")
}

impl Cut {
    fn plan(&self, local: &LocalCluster) -> Result<Plan> {
        if let Some(name) = self.nodes.iter().find(|name| self.from.contains(name)) {
            bail!("{name} is on both sides");
        }
        let indexes =
            |names: &[String]| names.iter().map(|name| local.index(name)).collect::<Result<Vec<_>>>();
        let plan =
            Plan::cut(&local.names(), indexes(&self.nodes)?, &indexes(&self.from)?, self.is_one_way.into());
        ensure!(!plan.links.is_empty(), "name only the nodes of one side, not all nodes");
        Ok(plan)
    }

    /// Makes the cut, and returns its description. Unless a recorder runs, starts `recorder`, which must call [`record`].
    pub fn apply(&self, local: &LocalCluster, recorder: Command) -> Result<String> {
        let plan = self.plan(local)?;
        let stream = match UnixStream::connect(socket_path(local)) {
            Ok(stream) => stream,
            Err(_) => start_recorder(local, recorder)?,
        };
        let response = send(stream, &Request::Cut(self.clone()));
        ensure!(
            response.is_ok_and(|response| response == DONE),
            "the recording has ended, so nothing is cut; try again, or see {}",
            log_path(local).display()
        );
        Ok(plan.description)
    }

    /// Like [`Cut::apply`], but without clients and a report, so the cluster need not be healthy.
    pub fn apply_unrecorded(&self, local: &LocalCluster) -> Result<String> {
        let is_recording = UnixStream::connect(socket_path(local)).is_ok();
        ensure!(!is_recording, "an earlier cut is being recorded; end it with `xebec drill heal`");
        let plan = self.plan(local)?;
        local.partition(&plan.links, Some(self.limit))?;
        Ok(plan.description)
    }
}

fn start_recorder(local: &LocalCluster, mut command: Command) -> Result<UnixStream> {
    let log = File::create(log_path(local))?;
    let mut child =
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).process_group(0).spawn()?;
    // Every wait of the recorder is bounded, so it either listens or exits.
    while child.try_wait()?.is_none() {
        if let Ok(stream) = UnixStream::connect(socket_path(local)) {
            return Ok(stream);
        }
        std::thread::sleep(POLL);
    }
    let log = fs::read_to_string(log_path(local))?;
    let reason = log.lines().last().unwrap_or_default().trim_start_matches("xebec: ");
    bail!("failed to start recording: {reason}; to cut without a report, add --no-record")
}

fn send(mut stream: UnixStream, request: &Request) -> Result<String> {
    stream.set_read_timeout(Some(START_WAIT))?;
    stream.write_all(&serde_json::to_vec(request)?)?;
    stream.shutdown(Shutdown::Write)?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    Ok(response)
}

/// Opens the file that the recorder keeps locked.
fn lock_file(local: &LocalCluster) -> Result<File> {
    Ok(File::create(local.dir.join("drill.lock"))?)
}

/// Ends all cuts. Returns what was recorded since the last call, if anything.
pub fn heal(local: &LocalCluster) -> Result<Option<Run>> {
    if let Ok(stream) = UnixStream::connect(socket_path(local)) {
        // This fails if the cut has just expired.
        let _ = send(stream, &Request::Heal);
    }
    let lock = lock_file(local)?;
    lock.lock()?;
    local.partition(&[], None)?;
    let path = history_path(local);
    if !path.exists() {
        return Ok(None);
    }
    let kept = local.dir.join("logs/drill-history.json");
    fs::rename(path, &kept)?;
    let history = serde_json::from_slice(&fs::read(&kept)?)
        .with_context(|| format!("failed to parse {}", kept.display()))?;
    Ok(Some(Run::new("cut", "xebec", 0, format!("xebec check lin {}", kept.display()), history)))
}

/// The body of the recorder process.
pub fn record(local: &LocalCluster, print: &Printer) -> Result<()> {
    // A predecessor may still be saving its history.
    let lock = lock_file(local)?;
    lock.lock()?;
    let recorder = Recorder::new(print.clone());
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(Box::pin(record_cuts(local, &recorder)))
}

async fn record_cuts(local: &LocalCluster, recorder: &Arc<Recorder>) -> Result<()> {
    local.partition(&[], None)?;
    let nodes = Rc::new(LocalNodes::of(local.clone()));
    let cluster = Cluster::open(nodes.clone()).await?;
    let is_healthy = cluster.recover(START_WAIT).await?;
    cluster.remove_objects().await;
    ensure!(is_healthy, "not every master serves");
    recorder.phase("Before the cut");
    let recording =
        Recording::start(&cluster.apis, cluster.names(), recorder, Load::Light, cluster.apis.len(), 0)
            .await?;
    // The report needs something to compare the cut with.
    tokio::time::sleep(Duration::from_secs(1)).await;

    let served = Box::pin(serve(&cluster, &nodes, recorder)).await;
    if !socket_path(local).exists() {
        // The cluster has stopped, and another one may have its addresses by now.
        return served;
    }
    fs::remove_file(socket_path(local))?;
    local.partition(&[], None)?;
    let finished = recording.finish(Vec::new()).await;
    cluster.remove_objects().await;
    let run =
        Run::conclude("cut", "xebec", 0, String::new(), recorder, Some(served.and(finished).map(drop)))?;
    Ok(fs::write(history_path(local), run.history.to_json()?)?)
}

fn listen(path: &Path) -> Result<UnixListener> {
    fs::create_dir_all(path.with_file_name(""))?;
    // A recorder that was killed leaves its socket behind.
    let _ = fs::remove_file(path);
    let listener = UnixListener::bind(path)?;
    fs::set_permissions(path, fs::Permissions::from_mode(0o600))?;
    Ok(listener)
}

/// Makes the requested cuts, and heals them in the end.
async fn serve(cluster: &Cluster, nodes: &LocalNodes, recorder: &Recorder) -> Result<()> {
    let path = socket_path(&nodes.cluster);
    let listener = listen(&path)?;
    let mut random = StdRng::seed_from_u64(0);
    let mut active: Option<Active<'_, Cluster>> = None;
    let mut deadline = Instant::now() + START_WAIT;
    while Instant::now() < deadline {
        ensure!(path.exists(), "the cluster has stopped");
        let Ok(accepted) = timeout(POLL, listener.accept()).await else { continue };
        let (mut stream, _) = accepted?;
        let mut request = Vec::new();
        timeout(START_WAIT, stream.read_to_end(&mut request)).await??;
        let cut = match serde_json::from_slice(&request) {
            Ok(Request::Cut(cut)) => cut,
            Ok(Request::Heal) => break,
            // A command only looked whether a recorder runs.
            Err(_) => continue,
        };
        let plan = cut.plan(&nodes.cluster)?;
        recorder.phase(format!("Fault: {}", plan.description));
        deadline = Instant::now() + cut.limit;
        nodes.partition_limit.set(Some(cut.limit + KERNEL_MARGIN));
        match &mut active {
            Some(active) if cut.is_added => active.add(plan, &mut random).await?,
            Some(active) => active.replace_cuts(plan, &mut random).await?,
            None => active = Some(Active::begin(cluster, recorder, vec![plan], &mut random).await?),
        }
        // The cut stands even if its command was interrupted.
        let _ = stream.write_all(DONE.as_bytes()).await;
    }
    drop(listener);
    let active = active.context("nothing was cut")?;
    recorder.phase("Heal");
    active.drop_untested_claims();
    active.heal(RESTART_WAIT).await.map(drop)
}
