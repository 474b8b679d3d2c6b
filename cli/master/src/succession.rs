//! A master's part in a succession (ADR 22): it waits before it first serves a restored
//! cluster, keeps telling the former masters, and stops for good when it hears of a successor. The crate `succession`
//! makes the decisions.

mod standby;

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use apimachinery::ApiError;
use apiserver::ExtensionHandler;
use async_trait::async_trait;
use cluster::bootstrap::endpoint::Endpoint;
use cluster::bootstrap::master_config::MasterConfig;
use cluster::bootstrap::multi_host::{self, SharedConfig};
use cluster::succession::client::Client;
use cluster::succession::{Response, record};
use cluster::systemd;
use component_base::{BlockingQueue, Impact, Job, Task, Tasks};
use futures::future::join_all;
use serde_json::Value;
use store::backup::DataDirLock;
use succession::{Announcement, Generation, Peer, Phase, Reply, Round, Succession, Superseded, list};
use tokio::sync::watch;

/// The pause between two rounds of a serving master. A former master that starts asks by itself, so this bounds only how
/// long one that was cut off keeps running after the network has healed. A round costs a TLS handshake for each master.
const INTERVAL: Duration = Duration::from_secs(2);
/// The same while the cluster is down because it waits for the former masters.
const WAITING_INTERVAL: Duration = Duration::from_millis(500);
/// The longest that a peer which does not respond delays the start of a master.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(1);
/// A former master needs a few seconds to stop, and fails requests meanwhile.
const JOB: Job =
    Job::new("succession", Impact::Degraded, "stop any former master that still runs; see the backup guide")
        .tolerating(Duration::from_secs(8));

/// What a master knows of the clusters before and after its own.
pub(crate) struct Lineage {
    config: MasterConfig,
    /// The master's `--dir`. `None` under `xebec up`, where a restore replaces the data of all masters at once.
    dir: Option<PathBuf>,
    own: watch::Sender<Announcement>,
    /// The shared settings with which a standalone master started.
    endpoint: Option<Endpoint>,
    /// See [`Response::history`].
    history: String,
    /// Held while the record of a successor is decided and written.
    recording: Mutex<()>,
    files: BlockingQueue,
}

impl Lineage {
    /// Reads the master's records.
    pub(crate) fn load(config: &MasterConfig, history: String) -> Result<Arc<Lineage>> {
        let id = &config.cluster_id;
        let mut own = Announcement {
            master: Peer { name: config.member.name.clone(), address: config.advertised_ip()? },
            cluster: Generation { id: id.clone(), origin: id.clone(), start_revision: 0 },
            voters: [record::peers(&multi_host::addresses(&config.members))].into(),
            superseded: None,
            has_stopped: false,
        };
        let mut endpoint = None;
        let dir = multi_host::dir_of(&config.data_dir()).map(PathBuf::from);
        if let Some(dir) = &dir {
            own = record::read(dir)?.announcement(own.master);
            endpoint = Some(Endpoint::read(&config.pki)?);
        }
        Ok(Arc::new(Lineage {
            config: config.clone(),
            dir,
            own: watch::Sender::new(own),
            endpoint,
            history,
            recording: Mutex::default(),
            files: cluster::pki::access_queue(&config.dir),
        }))
    }

    /// Completes once the master may start its store. Until then, which for a superseded master is forever, it answers
    /// every request with the reason.
    pub(crate) async fn wait_until_may_serve(self: &Arc<Self>) -> Result<()> {
        let Some(dir) = &self.dir else { return Ok(()) };
        match record::read(dir)?.phase() {
            Phase::Serving => {
                // Masters that were declared lost would otherwise form a quorum before they are told.
                let client =
                    Client::new(&self.config.pki, self.config.networking.api_port, cluster::pki::now())?;
                if let Ok(asked) = tokio::time::timeout(STARTUP_TIMEOUT, self.ask_peers(&client)).await {
                    asked?;
                }
            }
            Phase::Waiting => {
                let _lock = self.lock_data()?;
                let reason = watch::Sender::new(format!("{} is contacting the former masters", self.name()));
                tracing::info!("{}", *reason.borrow());
                let standby = standby::listen(self, reason.subscribe()).await?;
                standby.during(self.wait_for_former_masters(dir, &reason)).await?;
            }
            Phase::Superseded => {}
        }
        if !self.is_superseded() {
            return Ok(());
        }
        match self.stand_by(dir).await? {}
    }

    /// Starts the job that tells the former masters of this cluster, and asks the current ones about a successor.
    pub(crate) fn start(self: &Arc<Self>, tasks: &Tasks) -> Result<()> {
        if self.dir.is_none() {
            return Ok(());
        }
        let this = self.clone();
        Ok(tasks.spawn_isolated(JOB, move |task| this.clone().run(task))?)
    }

    fn is_superseded(&self) -> bool {
        self.own.borrow().superseded.is_some()
    }

    /// Completes once a successor is on record. The master must then stop everything, and start again.
    pub(crate) async fn superseded(&self) {
        // The sender is in `self`, so it cannot be dropped.
        let _ = self.own.subscribe().wait_for(|own| own.superseded.is_some()).await;
    }

    fn name(&self) -> &str {
        &self.config.member.name
    }

    fn announcement(&self) -> Announcement {
        self.own.borrow().clone()
    }

    /// Keeps a restore from replacing the directory under this process.
    fn lock_data(&self) -> Result<Option<DataDirLock>> {
        let data_dir = self.config.data_dir();
        Ok(data_dir.exists().then(|| DataDirLock::acquire(&data_dir)).transpose()?)
    }

    /// Records the successor that `other` reveals, if any. Blocks.
    fn hear(&self, other: &Announcement) -> Result<()> {
        let Some(dir) = &self.dir else { return Ok(()) };
        let _recording = self.recording.lock().unwrap_or_else(PoisonError::into_inner);
        let own = self.announcement();
        let Some(superseded) = own.superseded_after(other) else { return Ok(()) };
        record::write_superseded(dir, &superseded)?;
        if own.superseded.is_none() {
            tracing::warn!(successor = superseded.successor.id, from = %other.master, "cluster was superseded; stopping");
        }
        self.own.send_modify(|own| own.superseded = Some(superseded));
        Ok(())
    }

    /// Reaches the masters that a successor does not know, because they joined after its backup. Returns the responses
    /// from the virtual IP and the load balancer.
    async fn ask_peers(&self, client: &Client) -> Result<Vec<Announcement>> {
        let own = self.announcement();
        let voters = own.voters.iter().flatten().map(|peer| peer.address);
        let peers = voters.filter(|address| *address != own.master.address);
        let (peers, others) = tokio::join!(self.ask(client, peers.collect()), self.ask_endpoint(client));
        peers.and(others)
    }

    /// Asks whoever serves at the virtual IP or behind the load balancer. That reaches another cluster of this line
    /// even if it has none of the masters that this one knows.
    async fn ask_endpoint(&self, client: &Client) -> Result<Vec<Announcement>> {
        let endpoint = self.endpoint.clone().unwrap_or_default();
        self.ask(client, endpoint.addresses(self.config.networking.api_port).await).await
    }

    /// Returns the announcements of the masters that respond. The store reports a peer that is down.
    async fn ask(&self, client: &Client, addresses: Vec<Ipv4Addr>) -> Result<Vec<Announcement>> {
        let asks = addresses.into_iter().map(async |address| {
            let Ok(response) = client.ask(address).await else { return Ok(None) };
            self.hear(&response).map(|()| Some(response))
        });
        join_all(asks).await.into_iter().filter_map(Result::transpose).collect()
    }

    /// Tells the former masters of this cluster.
    async fn tell_former(&self, client: &Client, succession: &Succession) -> Result<Vec<(Peer, Reply)>> {
        let own = self.announcement();
        let tells = succession.to_tell(&own).into_iter().map(async |master| {
            let reply = client.tell(master.address, &own).await;
            if let Reply::Announced(response) = &reply {
                self.hear(response)?;
            }
            Ok((master.clone(), reply))
        });
        join_all(tells).await.into_iter().collect()
    }

    /// Completes once enough former masters have stopped, or this cluster has a successor itself.
    async fn wait_for_former_masters(&self, dir: &Path, reason: &watch::Sender<String>) -> Result<()> {
        let client = Client::new(&self.config.pki, self.config.networking.api_port, cluster::pki::now())?;
        let own = self.announcement();
        loop {
            let shared = SharedConfig::read(&self.config.pki)?;
            let succession = shared.succession.as_ref().context("cluster.json has lost its succession")?;
            let (replies, at_endpoint) =
                tokio::try_join!(self.tell_former(&client, succession), self.ask_endpoint(&client))?;
            if self.is_superseded() {
                return Ok(());
            }
            let round = Round { replies, at_endpoint };
            let awaited = record::update(dir, |succession| Ok(succession.advance(&own, &round)))?;
            let Some(awaited) = awaited.filter(|awaited| !awaited.is_empty()) else {
                tracing::info!(
                    superseded = succession.supersedes,
                    "a majority of the former masters has stopped"
                );
                return Ok(());
            };
            let mut message = format!(
                "{} does not serve until a majority of the masters of cluster {} has stopped for good; {}",
                self.name(),
                succession.supersedes,
                record::how_to_proceed(dir, &awaited)
            );
            for (master, reply) in round.replies.iter().filter(|(master, _)| awaited.contains(master)) {
                message += &format!("; {master} {}", describe(&own.cluster, reply));
            }
            if *reason.borrow() != message {
                tracing::warn!("{message}");
                reason.send_replace(message);
            }
            tokio::time::sleep(WAITING_INTERVAL).await;
        }
    }

    /// Confirms to every successor that this master has stopped, and tells clients why.
    async fn stand_by(self: &Arc<Self>, dir: &Path) -> Result<!> {
        let voters = record::read_voters(dir).await?;
        let _lock = self.lock_data()?;
        self.own.send_modify(|own| (own.voters, own.has_stopped) = (voters, true));
        let reason = watch::Sender::new(String::new());
        let standby = standby::listen(self, reason.subscribe()).await?;
        // There is nothing more to wait for, and `systemctl start` would never return.
        systemd::notify_ready();
        let mut changes = self.own.subscribe();
        let report = async {
            loop {
                let superseded = changes.borrow_and_update().superseded.clone();
                let message = self.how_to_join(dir, &superseded.context("the successor is unknown")?);
                tracing::error!("{message}");
                reason.send_replace(message);
                changes.changed().await?;
            }
        };
        standby.during(report).await
    }

    fn how_to_join(&self, dir: &Path, superseded: &Superseded) -> String {
        let successor = &superseded.successor.id;
        format!(
            "{} no longer serves, because cluster {} was superseded by cluster {successor} on {}; its data stays in \
             {}; to join, stop it, move `cluster` and `master` out of {}, delete its Node if it has one, and run the \
             command that `xebec token create --master --print-join-command` prints on a master of the new cluster",
            self.name(),
            self.config.cluster_id,
            list(superseded.voters.get(successor).into_iter().flatten().flatten()),
            self.config.data_dir().display(),
            dir.display()
        )
    }

    async fn run(self: Arc<Self>, task: Task) {
        // Former masters that only other former masters know of. They name them again after a restart.
        let mut learned = Vec::new();
        loop {
            task.report(self.round(&mut learned).await.map_err(|error| format!("{error:#}")));
            tokio::time::sleep(INTERVAL).await;
        }
    }

    /// Fails if a former master is running and has not been stopped.
    async fn round(&self, learned: &mut Vec<Peer>) -> Result<()> {
        let shared = SharedConfig::read(&self.config.pki)?;
        self.own.send_modify(|own| own.voters = [record::peers(shared.current())].into());
        let client = Client::new(&self.config.pki, self.config.networking.api_port, cluster::pki::now())?;
        let Some(mut succession) = shared.succession.clone() else {
            return self.ask_peers(&client).await.map(drop);
        };
        succession.remember(&*learned);
        let (at_endpoint, replies) =
            tokio::join!(self.ask_peers(&client), self.tell_former(&client, &succession));
        let round =
            Round { replies: replies?, at_endpoint: at_endpoint.as_ref().cloned().unwrap_or_default() };
        let (own, mut running) = (shared.generation(), Vec::new());
        for (master, reply) in succession.find_running(&own, &round) {
            running.push(format!("former master {master} {}", describe(&own, reply)));
        }
        *learned = succession.former;
        if !running.is_empty() {
            bail!("{}", running.join("; "));
        }
        at_endpoint.map(drop)
    }

    /// Takes in the announcement in `body`, and responds with this master's own.
    async fn exchange(self: &Arc<Self>, body: &[u8]) -> Result<Value, ApiError> {
        let other: Announcement =
            serde_json::from_slice(body).map_err(|error| ApiError::bad_request(error.to_string()))?;
        let this = self.clone();
        let heard = self.files.run(move || this.hear(&other)).await.map_err(ApiError::internal)?;
        heard.map_err(|error| ApiError::internal(format!("{error:#}")))?;
        self.response()
    }

    fn response(&self) -> Result<Value, ApiError> {
        let response = Response {
            announcement: self.announcement(),
            endpoint: self.endpoint.clone(),
            history: Some(self.history.clone()),
        };
        serde_json::to_value(response).map_err(ApiError::internal)
    }
}

/// Says why a former master does not count as stopped for the cluster `own`.
fn describe(own: &Generation, reply: &Reply) -> String {
    match reply {
        Reply::Announced(response) if response.cluster.origin != own.origin => {
            format!("belongs to the unrelated cluster {}", response.cluster.id)
        }
        Reply::Announced(_) => "has not stopped yet".to_owned(),
        Reply::Rejected(error) => format!("is running, and must be stopped by hand: {error}"),
        Reply::Silent(error) => format!("is unreachable: {error}"),
    }
}

/// The handler of [`cluster::succession::PATH`] on a serving master.
pub(crate) struct SuccessionHandler(pub(crate) Arc<Lineage>);

#[async_trait]
impl ExtensionHandler for SuccessionHandler {
    async fn handle(&self, body: &[u8]) -> Result<Value, ApiError> {
        self.0.exchange(body).await
    }

    async fn get(&self) -> Result<Value, ApiError> {
        self.0.response()
    }
}
