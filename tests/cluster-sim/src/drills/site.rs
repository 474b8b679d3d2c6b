//! An application whose containers execute nothing. [`drill::Drill::simulation_caveats`] tells the user what its checks
//! mean.

use std::fs::{self, File};
use std::io::Write;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use async_trait::async_trait;
use client::json::text;
use drill::place::{ExecCheck, HttpCheck, Site};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::client::{parse, xebec};
use crate::cluster::Cluster;
use crate::node::Node;
use crate::worker::{ContainerRun, Destination, Machine};
use crate::world::net;

/// The time between two records of one container, as in the built-in drills.
const APPEND_PERIOD: Duration = Duration::from_millis(100);
/// The time after which TCP first repeats a connection request that got no answer.
const SYN_PAUSE: Duration = Duration::from_secs(1);

pub(super) struct SimulatedSite {
    cluster: Rc<Cluster>,
    shared_dir: PathBuf,
    _writers: JoinSet<()>,
}

/// Returns the containers that run on a node now.
fn running(node: &Node) -> impl Iterator<Item = ContainerRun> {
    node.machine().into_iter().flat_map(Machine::runs).filter(|run| run.ended.is_none())
}

/// Appends a record to `journal` for each container that mounts `volume`, for as long as it runs.
async fn append_records(workers: Vec<Arc<Node>>, volume: PathBuf, mut journal: File) {
    loop {
        for run in workers.iter().flat_map(|worker| running(worker)) {
            if run.volumes.iter().any(|mounted| Path::new(mounted).starts_with(&volume)) {
                let written = writeln!(journal, "{} {} {}", run.pod, run.host, run.uid);
                written.expect("invariant: the simulator can write to the directories of its hosts");
            }
        }
        sleep(APPEND_PERIOD).await;
    }
}

impl SimulatedSite {
    /// Creates the shared directory, in which containers append to `journal`.
    pub(super) fn new(cluster: Rc<Cluster>, journal: Option<&Path>) -> Result<SimulatedSite> {
        let shared_dir = cluster.dir().join("shared");
        // A kubelet looks for a `hostPath` below the directory of its own host.
        let volume = shared_dir.strip_prefix("/")?;
        for worker in cluster.workers() {
            fs::create_dir_all(worker.host.dir().join(volume))?;
        }
        let mut writers = JoinSet::new();
        if let Some(journal) = journal {
            let path = shared_dir.join(journal);
            fs::create_dir_all(path.with_file_name(""))?;
            writers.spawn(append_records(cluster.workers(), volume.to_owned(), File::create(path)?));
        }
        Ok(SimulatedSite { cluster, shared_dir, _writers: writers })
    }
}

#[async_trait(?Send)]
impl Site for SimulatedSite {
    async fn xebec(&self, args: &[&str], input: &str) -> Result<String> {
        xebec(&self.cluster.kubeconfig(), args, input).await
    }

    async fn http(&self, worker: usize, _check: &HttpCheck, address: SocketAddr) -> Result<()> {
        let from = self.cluster.node(worker);
        let (Some(machine), SocketAddr::V4(address)) = (from.machine(), address) else {
            bail!("{} has no rules for {address}", from.name);
        };
        // The check's timeout ends both loops.
        let endpoint = loop {
            match machine.route(address) {
                Destination::Endpoint(ip) => break ip,
                Destination::Rejected => {
                    bail!("connection refused: the Service has no ready endpoint on this port")
                }
                Destination::Dropped => sleep(SYN_PAUSE).await,
            }
        };
        let answers = |to: &Arc<Node>| {
            net::is_reachable(&from.host, &to.host)
                && running(to).any(|run| run.ip.unwrap_or(to.host.ip().into()) == endpoint)
        };
        while !self.cluster.workers().iter().any(answers) {
            sleep(SYN_PAUSE).await;
        }
        Ok(())
    }

    async fn exec(&self, check: &ExecCheck) -> Result<()> {
        let ctl::Command::Exec(exec) = parse(&self.cluster.kubeconfig(), &check.arguments())? else {
            bail!("the check is not an `exec` command");
        };
        let (pod, container) = exec.find_container().await?;
        let (name, worker) = (text(&pod["metadata"]["name"]), text(&pod["spec"]["nodeName"]));
        let worker = self.cluster.workers().into_iter().find(|node| node.name == worker);
        let worker = worker.with_context(|| format!("pod {name} is not on a worker"))?;
        let kubelet = worker.process().with_context(|| format!("{} refuses the connection", worker.name))?;
        // A real request goes through the master that has the virtual IP. The check's timeout ends the wait.
        let is_reachable =
            || net::virtual_ip_holders().last().is_some_and(|master| net::is_reachable(master, &worker.host));
        while kubelet.is_paused() || !is_reachable() {
            sleep(SYN_PAUSE).await;
        }
        let is_target = |run: ContainerRun| pod["metadata"]["uid"] == run.uid && run.container == container;
        ensure!(running(&worker).any(is_target), "container {container} of pod {name} is not running");
        Ok(())
    }

    async fn run(&self, _words: &[String], _dir: &Path) -> Result<()> {
        bail!("a program on this host cannot reach a simulated cluster")
    }

    fn running_pods(&self) -> Vec<String> {
        self.cluster.workers().iter().flat_map(|worker| running(worker)).map(|run| run.uid).collect()
    }

    fn shared_dir(&self) -> &Path {
        &self.shared_dir
    }
}
