//! What every service shares: the store, the limits, and the header of every answer.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use store_api::{
    Author, Command, CommandOutcome, Op, Operations, Revision, StoreHandle, WriteContext, WriteError,
};

use crate::alarms::Alarms;
use crate::auth::Auth;
use crate::http::Counters;
use crate::proto::etcdserverpb::ResponseHeader;
use crate::snapshot::SnapshotSource;

/// Limits and figures that etcd has as flags, with its defaults.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Limits {
    /// The most bytes that a request may have (`--max-request-bytes`).
    pub request_bytes_max: usize,
    /// The most operations that one list of a transaction may have (`--max-txn-ops`).
    pub txn_ops_max: usize,
    /// How long a request may take before it is answered with a timeout.
    pub request_timeout: Duration,
    /// How often a watch that asked for it is told how far it has come
    /// (`--experimental-watch-progress-notify-interval`).
    pub progress_interval: Duration,
    /// The shortest time, in seconds, that a lease is granted.
    pub lease_seconds_min: i64,
    /// How long an unused token of an authenticated user lives (`--auth-token-ttl`).
    pub token_ttl: Duration,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            request_bytes_max: 1_572_864,
            txn_ops_max: 128,
            request_timeout: Duration::from_secs(7),
            progress_interval: Duration::from_secs(600),
            lease_seconds_min: 2,
            token_ttl: Duration::from_secs(300),
        }
    }
}

/// Beside its content a request may have this much: etcd's own allowance for gRPC.
pub(crate) const OVERHEAD_BYTES: usize = 512 * 1024;

/// What the façade is made of.
pub struct Parts {
    /// The door to the store.
    pub store: StoreHandle,
    /// What a replica can do beside.
    pub operations: Arc<dyn Operations>,
    /// Where snapshots for `Maintenance.Snapshot` come from, if anybody makes them.
    pub snapshots: Option<Arc<dyn SnapshotSource>>,
    /// The number of the cluster.
    pub cluster_id: u64,
    /// The number of this member.
    pub member_id: u64,
    /// What the members' own addresses are reached by: `http` or `https`.
    pub peer_scheme: &'static str,
    /// The limits.
    pub limits: Limits,
}

/// The shared part of all services. One allocation a server; requests borrow it.
pub(crate) struct Facade {
    pub(crate) store: StoreHandle,
    pub(crate) operations: Arc<dyn Operations>,
    pub(crate) snapshots: Option<Arc<dyn SnapshotSource>>,
    pub(crate) cluster_id: u64,
    pub(crate) member_id: u64,
    pub(crate) peer_scheme: &'static str,
    pub(crate) limits: Limits,
    pub(crate) auth: Auth,
    /// Whether this member was up to date at any time since its start. Until then it may not know who may do what, nor
    /// that authentication is on at all.
    pub(crate) has_caught_up: AtomicBool,
    pub(crate) alarms: Alarms,
    pub(crate) counters: Counters,
}

impl Facade {
    pub(crate) fn new(parts: Parts) -> Facade {
        let Parts { store, operations, snapshots, cluster_id, member_id, peer_scheme, limits } = parts;
        let auth = Auth::new(operations.clone(), limits.token_ttl);
        let alarms = Alarms::new(operations.clone());
        Facade {
            store,
            operations,
            snapshots,
            cluster_id,
            member_id,
            limits,
            auth,
            has_caught_up: AtomicBool::new(false),
            alarms,
            peer_scheme,
            counters: Counters::default(),
        }
    }

    /// The header of an answer taken at `revision`.
    pub(crate) fn header_at(&self, revision: Revision) -> ResponseHeader {
        ResponseHeader {
            cluster_id: self.cluster_id,
            member_id: self.member_id,
            revision: number(revision.0),
            raft_term: self.operations.member_status().term.0,
        }
    }

    /// The header of an answer taken now.
    pub(crate) fn header(&self) -> ResponseHeader {
        let standing = self.operations.member_status();
        ResponseHeader {
            cluster_id: self.cluster_id,
            member_id: self.member_id,
            revision: number(standing.revision.0),
            raft_term: standing.term.0,
        }
    }

    /// Proposes a command in the name of a user.
    pub(crate) async fn propose(&self, command: Command, user: &str) -> Result<CommandOutcome, WriteError> {
        let (user, verb) = (user.to_owned(), verb(&command).to_owned());
        let context = WriteContext { author: Author { user, verb, ..Author::default() }, fence: None };
        self.store.propose(command, context, self.limits.request_timeout).await
    }
}

/// What a command is called in the history of a key.
fn verb(command: &Command) -> &'static str {
    match command {
        Command::Txn(txn) if txn.compare.is_empty() => match txn.success.as_slice() {
            [Op::Put { .. } | Op::Update { .. }] => "put",
            [Op::Delete { .. }] => "delete",
            _ => "txn",
        },
        Command::Txn(_) => "txn",
        Command::Compact { .. } => "compact",
        Command::LeaseGrant { .. } => "lease-grant",
        Command::LeaseRevoke { .. } => "lease-revoke",
        Command::Set { .. } => "set",
        Command::Guarded { command, .. } => verb(command),
    }
}

/// A number of ours as etcd's API has it, signed.
pub(crate) fn number(number: u64) -> i64 {
    number as i64
}
