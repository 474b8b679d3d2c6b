//! A running member and its lifecycle. The etcd counterpart is `embed.Etcd`.

use std::fmt;
use std::ops::Deref;
use std::path::PathBuf;
use std::sync::Arc;

use store_api::{LogIndex, Member};
use store_raft::Replica;
use store_raft::transport::grpc::PeerListener;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::backup::{self, BackupError, BackupSource, Format};
use crate::bootstrap::identity::{Identity, StartPlan};
use crate::bootstrap::publish;
use crate::client::Client;
use crate::error::Exit;
use crate::replica::Env;

/// A running member. It dereferences to [`Client`], which has the key, lease and membership operations.
///
/// Call [`Store::shutdown`] to stop it. Dropping it starts the shutdown in the background without waiting.
pub struct Store {
    pub(crate) replica: Arc<Replica<Env>>,
    pub(crate) data_dir: PathBuf,
    pub(crate) etcd_cluster_id: u64,
    pub(crate) peer_tls: bool,
    identity: Identity,
    client: Client,
    listeners: Vec<PeerListener>,
    publisher: JoinHandle<()>,
    published: watch::Receiver<bool>,
    is_shut_down: bool,
}

impl Store {
    /// Takes ownership of a started replica and begins to publish its attributes.
    pub(crate) fn new(
        replica: Replica<Env>,
        client: Client,
        listeners: Vec<PeerListener>,
        plan: StartPlan,
        data_dir: PathBuf,
        peer_tls: bool,
    ) -> Store {
        let (identity, etcd_cluster_id) = (plan.identity.clone(), plan.etcd_cluster_id);
        let (sender, published) = watch::channel(false);
        let publishing = publish::run(replica.handle(), replica.operations(), plan);
        let publisher = tokio::spawn(async move {
            publishing.await;
            sender.send_replace(true);
        });
        Store {
            replica: Arc::new(replica),
            data_dir,
            etcd_cluster_id,
            peer_tls,
            identity,
            client,
            listeners,
            publisher,
            published,
            is_shut_down: false,
        }
    }

    /// Returns a client that can be cloned and moved to other tasks.
    pub fn client(&self) -> Client {
        self.client.clone()
    }

    /// Returns this member's ID, name and configured addresses.
    pub fn member(&self) -> &Member {
        &self.identity.member
    }

    /// Returns the cluster ID.
    pub fn cluster_id(&self) -> &str {
        &self.identity.cluster_id
    }

    /// Waits until the cluster has a leader and has recorded that this member started. There is no timeout: the
    /// wait lasts until a quorum is running, or fails if [`Store::wait`] would return.
    pub async fn ready(&self) -> Result<(), Exit> {
        let mut published = self.published.clone();
        tokio::select! {
            biased;
            true = async { published.wait_for(|published| *published).await.is_ok() } => Ok(()),
            exit = self.wait() => Err(exit),
        }
    }

    /// Waits until the member stops by itself. Call [`Store::shutdown`] afterwards.
    pub async fn wait(&self) -> Exit {
        Exit::Failed(self.replica.stopped().await)
    }

    /// Hands the leadership to another voter if this member has it, and keeps this member from campaigning. Call it
    /// before draining the connections of clients, which are still served. Returns within five seconds.
    pub async fn retire(&self) {
        self.replica.retire().await;
    }

    /// Returns a backup of the state that this member has applied, including uncompacted history.
    pub async fn backup(&self, format: Format) -> Result<Vec<u8>, BackupError> {
        // The pin keeps old revisions readable until the backup is complete.
        let (view, _pin) = self.replica.backups().view();
        backup::encode(&view, format).await
    }

    /// Returns a handle that streams backups of this member, and can be moved to other tasks.
    pub fn backup_source(&self) -> BackupSource {
        BackupSource(self.replica.backups())
    }

    /// Returns a function that asks this member to write a Raft snapshot within a few seconds, and returns the
    /// minimum log index that the snapshot will cover. Another process can then read the snapshot with
    /// [`State::from_latest_snapshot`](crate::backup::State::from_latest_snapshot).
    pub fn snapshot_trigger(&self) -> impl Fn() -> LogIndex + Send + Sync + use<> {
        let backups = self.replica.backups();
        move || backups.request_snapshot()
    }

    /// Hands over the leadership, stops the member and closes its peer listeners. Acknowledged writes are already
    /// on disk; pending operations fail.
    ///
    /// The data directory stays locked until every [`Client`] of this member has been dropped.
    pub async fn shutdown(mut self) {
        self.publisher.abort();
        self.retire().await;
        self.replica.shutdown().await;
        self.is_shut_down = true;
        for listener in &self.listeners {
            listener.shutdown().await;
        }
        // The task holds a reference to the replica. Its result is only the cancellation.
        let _ = (&mut self.publisher).await;
    }
}

impl Deref for Store {
    type Target = Client;

    fn deref(&self) -> &Client {
        &self.client
    }
}

impl Drop for Store {
    fn drop(&mut self) {
        self.publisher.abort();
        if !self.is_shut_down
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            let replica = self.replica.clone();
            runtime.spawn(async move { replica.shutdown().await });
        }
    }
}

impl fmt::Debug for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Store")
            .field("member", self.member())
            .field("data_dir", &self.data_dir)
            .finish_non_exhaustive()
    }
}
