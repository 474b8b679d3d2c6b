//! A master's part in backups: the schedule, and the endpoints behind `xebec snapshot`.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, ensure};
use apimachinery::ApiError;
use apiserver::{Extension, ExtensionHandler};
use async_trait::async_trait;
use bytes::Bytes;
use cluster::backup::location::Location;
use cluster::backup::recovery_key::{Recipient, STORE_KEY};
use cluster::backup::sealed;
use cluster::backup::series::Series;
use cluster::bootstrap::local_cluster::ClusterDir;
use cluster::bootstrap::master_config::MasterConfig;
use cluster::clients::backups::{
    BACKUP_STATUS_PATH, BackupStatus, RECOVERY_KEY_PATH, SNAPSHOT_PATH, SnapshotStarted,
};
use cluster::flags::backup::BackupArgs;
use component_base::{Backoff, BlockingQueue, Impact, Job, Task, Tasks, env};
use futures::stream::{self, BoxStream, StreamExt};
use serde_json::{Value, json};
use store::backup::BackupSource;
use store::{Client, Compare, LogIndex, Op, Revision, Store, Txn};
use tokio::sync::{Semaphore, mpsc, watch};
use tokio_util::task::AbortOnDropHandle;

use crate::host::MasterHost;

/// The delay before the first backup, and before a failed one is retried.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);
const PUBLISH_RETRY: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_millis(500));
const JOB: Job =
    Job::new("backups", Impact::Warning, "check that --backup-dir responds, is writable and has free space");
const KEY_JOB: Job =
    Job::new("recovery-key", Impact::Warning, "check that the master's directory is writable");
/// The interval at which a recovery key that awaits its operator is looked for.
const KEY_INTERVAL: Duration = Duration::from_secs(1);
/// The time without progress after which a backup to a directory is reported as stalled.
const LOCAL_STALL_TIME: Duration = Duration::from_secs(15);
/// The same for S3, where one part can take minutes on a slow link.
const S3_STALL_TIME: Duration = Duration::from_secs(300);
/// The space that a backup must leave on its disk, which the store may share.
const FREE_BYTES_MIN: u64 = 1 << 30;
/// Each download keeps the history that it covers from being freed.
const DOWNLOADS_MAX: usize = 2;
/// The time after which a client that does not read loses its download.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// Takes the backups of one master.
pub(crate) struct Backups {
    source: BackupSource,
    trigger: Box<dyn Fn() -> LogIndex + Send + Sync>,
    store: Client,
    pki: PathBuf,
    pki_files: BlockingQueue,
    series: Series,
    interval: Duration,
    /// Whether all masters write to the same place, so that only the leader lease holder does.
    is_shared: bool,
    downloads: Arc<Semaphore>,
    status: watch::Sender<BackupStatus>,
}

impl Backups {
    pub(crate) fn new(config: &MasterConfig, args: &BackupArgs, store: &Store) -> Result<Arc<Backups>> {
        let cluster_dir = ClusterDir::new(config.pki.parent().context("the PKI directory has no parent")?)?;
        let dir =
            args.backup_dir.clone().unwrap_or_else(|| Location::Local(cluster_dir.path().join("backups")));
        Ok(Arc::new(Backups {
            source: store.backup_source(),
            trigger: Box::new(store.snapshot_trigger()),
            store: store.client(),
            pki: config.pki.clone(),
            pki_files: cluster::pki::access_queue(&config.pki),
            is_shared: cluster_dir.cluster().exists() || matches!(dir, Location::S3 { .. }),
            series: Series { dir, cluster: config.cluster_id.clone(), keep: args.backup_retention.into() },
            // A rehearsal's backups would pass for the newest ones of the original cluster.
            interval: if config.is_rehearsal { Duration::ZERO } else { args.backup_interval },
            downloads: Arc::new(Semaphore::new(DOWNLOADS_MAX)),
            status: watch::Sender::default(),
        }))
    }

    /// Returns the endpoints for the API server.
    pub(crate) fn extensions(self: &Arc<Self>) -> [Extension; 3] {
        [
            Extension { path: SNAPSHOT_PATH, handler: self.clone() },
            Extension { path: RECOVERY_KEY_PATH, handler: Arc::new(RecoveryKeyHandler(self.store.clone())) },
            Extension { path: BACKUP_STATUS_PATH, handler: Arc::new(StatusHandler(self.clone())) },
        ]
    }

    /// Starts the job that publishes the first recovery key, and then takes backups when they are due.
    pub(crate) fn start(
        self: Arc<Self>,
        host: Arc<dyn MasterHost>,
        config: MasterConfig,
        tasks: &Tasks,
    ) -> io::Result<()> {
        let backups = self.clone();
        tasks.spawn_isolated(KEY_JOB, move |task| {
            backups.clone().watch_recovery_key(host.clone(), config.clone(), task)
        })?;
        tasks.spawn_isolated(JOB, move |task| self.clone().run(task))
    }

    /// Reports the recovery key that this master has left in memory, until it is collected or lost.
    async fn watch_recovery_key(
        self: Arc<Self>,
        host: Arc<dyn MasterHost>,
        config: MasterConfig,
        task: Task,
    ) {
        loop {
            if let Some(key) = task.report(host.uncollected_key(&config)) {
                let is_waiting = key.as_ref().is_some_and(|key| !key.lost);
                self.status.send_modify(|status| status.uncollected_key = key);
                if !is_waiting {
                    return task.finish();
                }
            }
            tokio::time::sleep(KEY_INTERVAL).await;
        }
    }

    async fn run(self: Arc<Self>, task: Task) {
        let mut backoff = PUBLISH_RETRY;
        while let Err(error) = self.publish_recovery_key().await {
            tracing::debug!(
                error = format!("{error:#}"),
                "failed to store the public recovery key; will retry"
            );
            backoff.wait().await;
        }
        if self.interval.is_zero() {
            return task.finish();
        }
        let stall_time = match self.series.dir {
            Location::Local(_) => LOCAL_STALL_TIME,
            Location::S3 { .. } => S3_STALL_TIME,
        };
        let dir = self.series.dir.to_string();
        let mut delay = self.interval.min(CHECK_INTERVAL);
        loop {
            tokio::time::sleep(delay).await;
            let outcome = task.expect_within(stall_time, &dir, Box::pin(self.take_if_due(&task))).await;
            delay = task.report(outcome).unwrap_or(self.interval.min(CHECK_INTERVAL));
        }
    }

    async fn publish_recovery_key(&self) -> Result<()> {
        if self.store.get(STORE_KEY).await?.is_none()
            && let Ok(first) = Recipient::current(None, &self.pki)
        {
            let put = Op::put(STORE_KEY, first.to_string());
            self.store.txn(Txn::new().when([Compare::absent(STORE_KEY)]).and_then([put])).await?;
        }
        Ok(())
    }

    /// Returns the time until the next check. The directory is the only record of the schedule, so that restarts
    /// and leader changes neither skip nor repeat a backup.
    async fn take_if_due(&self, task: &Task) -> Result<Duration> {
        if self.is_shared && !self.store.handle().leader_lease().is_some_and(|lease| lease.is_self) {
            return Ok(self.interval.min(CHECK_INTERVAL));
        }
        let now = SystemTime::from(env::now()).duration_since(SystemTime::UNIX_EPOCH)?.as_secs();
        // A backup from the future, by a clock that was wrong, must not suspend the schedule.
        let latest = now + CHECK_INTERVAL.as_secs();
        let newest = self.series.list(latest).await?.into_iter().rfind(|(time, _)| *time <= latest);
        if let Some((time, name)) = newest {
            self.status.send_modify(|status| status.newest = Some(self.series.dir.join(&name).to_string()));
            let remaining = self.interval.saturating_sub(Duration::from_secs(now.saturating_sub(time)));
            if !remaining.is_zero() {
                return Ok(remaining);
            }
        }
        self.check_free_space()?;
        let (revision, chunks) = self.take().await?;
        let name = self.series.name(now, revision, "snapshot");
        let file = self.series.dir.join(&name);
        let task = task.clone();
        file.write(chunks.inspect(move |_| task.progress()).boxed()).await?;
        tracing::info!(%file, %revision, "backup saved");
        self.status.send_modify(|status| status.newest = Some(file.to_string()));
        self.series.prune(&name).await?;
        Ok(self.interval)
    }

    fn check_free_space(&self) -> Result<()> {
        let Location::Local(dir) = &self.series.dir else { return Ok(()) };
        let Some(disk) = dir.ancestors().find_map(|dir| nix::sys::statvfs::statvfs(dir).ok()) else {
            return Ok(());
        };
        let free = disk.blocks_available().saturating_mul(disk.fragment_size());
        ensure!(
            free >= self.store.status().stored_bytes.saturating_add(FREE_BYTES_MIN),
            "a backup would leave less than 1 GiB free in {}; free some space or change --backup-dir",
            dir.display()
        );
        Ok(())
    }

    /// Starts a backup that includes every acknowledged write.
    async fn take(&self) -> Result<(Revision, BoxStream<'static, io::Result<Bytes>>)> {
        // The read is linearizable, so it also brings this member up to date.
        self.store.get(STORE_KEY).await.context("this master has no quorum")?;
        let snapshot = self.source.snapshot();
        Ok((snapshot.revision(), sealed::seal(snapshot, &self.pki, &self.pki_files).await?))
    }
}

fn unavailable(error: impl Into<anyhow::Error>) -> ApiError {
    ApiError::service_unavailable(format!("{:#}", error.into()))
}

#[async_trait]
impl ExtensionHandler for Backups {
    async fn handle(&self, _body: &[u8]) -> Result<Value, ApiError> {
        Ok(json!(SnapshotStarted { covers: (self.trigger)().0 }))
    }

    async fn download(&self) -> Result<BoxStream<'static, io::Result<Bytes>>, ApiError> {
        let permit = self.downloads.clone().try_acquire_owned().ok();
        let permit =
            permit.context("too many backups are being downloaded; try again").map_err(unavailable)?;
        let (_, mut chunks) = self.take().await.map_err(unavailable)?;
        let (sender, receiver) = mpsc::channel(4);
        // A connection that cannot write does not poll its body, so the timeout needs a task.
        let task = AbortOnDropHandle::new(tokio::spawn(async move {
            while let Some(chunk) = chunks.next().await {
                // An HTTP/2 client may take a run of empty frames for an attack.
                if chunk.as_ref().is_ok_and(Bytes::is_empty) {
                    continue;
                }
                if sender.send_timeout(chunk, STALL_TIMEOUT).await.is_err() {
                    break;
                }
            }
            drop(permit);
        }));
        let next = |(mut receiver, task): (mpsc::Receiver<_>, _)| async move {
            receiver.recv().await.map(|chunk| (chunk, (receiver, task)))
        };
        Ok(stream::unfold((receiver, task), next).boxed())
    }
}

struct RecoveryKeyHandler(Client);

#[async_trait]
impl ExtensionHandler for RecoveryKeyHandler {
    async fn handle(&self, body: &[u8]) -> Result<Value, ApiError> {
        let recipient = String::from_utf8_lossy(body).parse::<Recipient>();
        let recipient = recipient.map_err(|error| ApiError::bad_request(error.to_string()))?;
        let written = self.0.put(STORE_KEY, recipient.to_string()).await;
        written.map_err(|error| registry::store_errors::write_error(&error))?;
        tracing::info!(id = recipient.id(), "recovery key replaced");
        Ok(json!({}))
    }
}

struct StatusHandler(Arc<Backups>);

#[async_trait]
impl ExtensionHandler for StatusHandler {
    async fn handle(&self, _body: &[u8]) -> Result<Value, ApiError> {
        let backups = &self.0;
        let range = store::Range::now(store::KeyRange::key(STORE_KEY));
        let stored = backups.store.handle().range_local(&range).map_err(unavailable)?.kvs.pop();
        let pki = backups.pki.clone();
        let recipient = match stored {
            Some(kv) => Recipient::current(Some(&kv.value), &pki),
            None => {
                backups.pki_files.run(move || Recipient::current(None, &pki)).await.map_err(unavailable)?
            }
        };
        let recovery_key = recipient.ok().map(|recipient| recipient.id());
        let status = BackupStatus { recovery_key, ..backups.status.borrow().clone() };
        serde_json::to_value(status).map_err(ApiError::internal)
    }
}
