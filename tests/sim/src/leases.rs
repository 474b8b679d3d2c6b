//! The store lease workload: attaches a key to a lease, keeps it alive, and then revokes it or lets it expire.
//! The key must be deleted with its lease, neither early nor late.
//!
//! The end of a lease is recorded as a delete with an unknown outcome, invoked at the earliest time at which
//! the lease may end.

use std::time::Duration;

use bytes::Bytes;
use checker::store_leases::GRACE;
use checker::{Action, Outcome, Span, StoreLease, Write};
use store_api::{Command, CommandOutcome, Consistency, MemberId, Op, Range, StoreLeaseId, Txn, WriteError};

use crate::cluster::{Cluster, REQUEST_TIMEOUT};
use crate::env::SimRng;
use crate::workload::key_range;

/// How long the client keeps looking for a key that is overdue, in nanoseconds.
const PATIENCE: u64 = 2_000_000_000;

/// Holds one lease after another until fault injection ends.
pub(crate) async fn run(cluster: Cluster) {
    let mut rng = cluster.world().rng("leases");
    while cluster.world().now() < cluster.parameters.faults_end {
        let Some(mut lease) = Lease::grant(&cluster, cluster.ready()).await else {
            cluster.sleep(rng.millis(50, 500)).await;
            continue;
        };
        // Leases overlap, because one can outlast many leaders.
        let (renewal, is_revoked) = (rng.millis(0, 5000), rng.chance(1, 4));
        let expiry = cluster.world().spawn(async move {
            lease.members = None;
            lease.keep_alive(renewal).await;
            if is_revoked { lease.revoke().await } else { lease.await_expiry().await }
        });
        cluster.recorder.add_client(expiry);
        cluster.sleep(rng.millis(500, 3000)).await;
    }
}

/// A granted lease with its key attached.
pub(crate) struct Lease {
    cluster: Cluster,
    rng: SimRng,
    /// The members to send requests to, or `None` for all that are ready.
    members: Option<Vec<MemberId>>,
    key: String,
    ttl_seconds: u64,
    /// The position in the history of the delete that ends the lease.
    delete: usize,
    seen: StoreLease,
}

impl Lease {
    /// Grants a lease through `members` and attaches a key. Returns `None` unless both were acknowledged.
    pub(crate) async fn grant(cluster: &Cluster, members: Vec<MemberId>) -> Option<Lease> {
        let recorder = &cluster.recorder;
        let client = recorder.new_client();
        let mut rng = cluster.world().rng(&format!("lease {client}"));
        let (id, key, ttl_seconds) = (StoreLeaseId(client), format!("lease/{client}"), 1 + rng.below(3));
        let renewed = recorder.now();
        cluster.propose(*rng.pick(&members)?, Command::LeaseGrant { id, ttl_seconds }).await?.ok()?;

        // The leader measures the TTL, and its clock may be the fastest.
        let ttl = ttl_seconds * 1_000_000_000 * 1_000_000 / (1_000_000 + cluster.parameters.drift_ppm);
        let write =
            |value| Action::Txn { conditions: vec![], writes: vec![Write { key: key.clone(), value }] };
        let delete = recorder.operation(client, renewed + ttl, write(None), Outcome::Open);
        let called = recorder.now();
        let put = Op::Put { key: Bytes::from(key.clone()), value: Bytes::from(key.clone()), lease: id };
        let put = Command::Txn(Txn { success: vec![put], ..Txn::default() });
        let outcome = match cluster.propose(*rng.pick(&members)?, put).await {
            Some(Ok(CommandOutcome::Txn(result))) => {
                Outcome::Txn { succeeded: true, changed: true, revision: result.revision.0 }
            }
            // The lease may have expired before the write.
            Some(Err(WriteError::LeaseNotFound(_) | WriteError::NoLeader { .. })) => Outcome::Refused,
            _ => Outcome::Open,
        };
        let is_attached = matches!(outcome, Outcome::Txn { .. });
        recorder.operation(client, called, write(Some(key.clone())), outcome);
        let seen =
            StoreLease { client, ttl, renewed, abandoned: recorder.now(), present: called, absent: None };
        is_attached.then(|| Lease {
            cluster: cluster.clone(),
            rng,
            members: Some(members),
            key,
            ttl_seconds,
            delete,
            seen,
        })
    }

    /// Renews the lease for `duration`, or until it is gone. Like etcd's client, it stays with a member for as long
    /// as that renews the lease, even if it is a deposed leader.
    pub(crate) async fn keep_alive(&mut self, duration: Duration) {
        let (cluster, id) = (self.cluster.clone(), StoreLeaseId(self.seen.client));
        let until = cluster.world().now() + duration;
        let mut connected = None;
        while cluster.world().now() < until {
            cluster.sleep(self.rng.millis(10, self.ttl_seconds * 400)).await;
            let Some(member) = connected.take().or_else(|| self.member()) else { continue };
            let called = cluster.recorder.now();
            let reply = cluster
                .operate(member, |store| async move { store.keep_alive(id, REQUEST_TIMEOUT).await })
                .await;
            self.seen.abandoned = cluster.recorder.now();
            match reply {
                Some(Ok(_)) => {
                    connected = Some(member);
                    self.seen.renewed = called;
                    cluster.recorder.history().operations[self.delete].called = called + self.seen.ttl;
                }
                Some(Err(WriteError::LeaseNotFound(_))) => return,
                _ => {}
            }
        }
    }

    async fn revoke(mut self) {
        let Some(member) = self.member() else { return };
        let earliest = self.cluster.recorder.now().min(self.seen.renewed + self.seen.ttl);
        self.cluster.recorder.history().operations[self.delete].called = earliest;
        self.cluster.propose(member, Command::LeaseRevoke { id: StoreLeaseId(self.seen.client) }).await;
    }

    /// Reads the key until it is gone or long overdue, and records what was seen.
    pub(crate) async fn await_expiry(mut self) {
        let cluster = self.cluster.clone();
        let recorder = &cluster.recorder;
        let allowed = self.seen.ttl + GRACE + PATIENCE;
        let abandoned = self.seen.abandoned;
        let is_overdue = || {
            recorder.recovered().is_some_and(|recovered| recorder.now() > recovered.max(abandoned) + allowed)
        };
        while self.seen.absent.is_none() && !is_overdue() {
            if let Some(member) = self.member() {
                let (called, range) = (recorder.now(), Range::now(key_range(&Span::key(&self.key))));
                let read = cluster.on(member, |store| async move {
                    store.range(&range, Consistency::Linearizable, REQUEST_TIMEOUT).await
                });
                match read.await {
                    Some(Ok(read)) if read.kvs.is_empty() => self.seen.absent = Some(recorder.now()),
                    Some(Ok(_)) => self.seen.present = called,
                    _ => {}
                }
            }
            cluster.sleep(self.rng.millis(100, 600)).await;
        }
        recorder.history().store_leases.push(self.seen);
    }

    fn member(&mut self) -> Option<MemberId> {
        let members = self.members.clone().unwrap_or_else(|| self.cluster.ready());
        self.rng.pick(&members).copied()
    }
}
