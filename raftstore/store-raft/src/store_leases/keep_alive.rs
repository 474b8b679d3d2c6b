//! Store lease renewal (`LeaseKeepAlive`) and TTL queries (`LeaseTimeToLive`). Both are served by the leader
//! lease holder; other members forward them.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use openraft::AsyncRuntime;
use serde::de::DeserializeOwned;
use store_api::{LeaseTtl, StoreLeaseId, Term, WriteError};
use store_env::{Env, PeerMethod, PeerNet};
use store_mvcc::StoreLease;
use store_probes::{Mutant, Probe};

use crate::deadline::{Deadline, RETRY_DELAY};
use crate::encoding::rpc::{self, Forward, KeepAliveReply, LeaseTtlReply, ReadIndexReply};
use crate::leadership::status::Leadership;
use crate::read::confirmation::Confirmer;
use crate::state::{Leader, ReplicaState};

/// The result of looking up a store lease.
enum Lookup {
    /// This member tracks the lease's deadline in the given term.
    Tracked(Term, StoreLease),
    NotFound,
    NotLeader,
}

/// Serves store lease renewals and TTL queries.
pub(crate) struct LeaseKeeper<E: Env> {
    pub(crate) state: Arc<ReplicaState<E>>,
    pub(crate) leadership: Arc<Leadership<E>>,
    pub(crate) confirmer: Arc<Confirmer<E>>,
}

impl<E: Env> LeaseKeeper<E> {
    /// Renews a store lease on the leader lease holder and returns its TTL in seconds.
    pub(crate) async fn keep_alive(&self, id: StoreLeaseId, timeout: Duration) -> Result<u64, WriteError> {
        let deadline = Deadline::<E>::after(timeout);
        loop {
            let leader = self.state.leader();
            let reply = match &leader {
                None => KeepAliveReply::NotLeader,
                Some(leader) if leader.is_self => self.keep_alive_as_leader(id).await,
                Some(leader) => {
                    // Renewal is idempotent, so retry after any error.
                    self.forward(leader, Forward::KeepAlive(id), deadline)
                        .await
                        .unwrap_or(KeepAliveReply::NotLeader)
                }
            };
            match reply {
                KeepAliveReply::Alive(seconds) => return Ok(seconds),
                KeepAliveReply::NotFound => return Err(WriteError::LeaseNotFound(id)),
                KeepAliveReply::NotLeader => {}
            }
            if let Some(reason) = self.state.stop_reason() {
                return Err(WriteError::Stopped(reason));
            }
            if self.leadership.is_leaderless() {
                // Fail fast so that the client can try another member before the lease expires.
                return Err(WriteError::NoLeader { leader: None });
            }
            if deadline.limit(E::Runtime::sleep(RETRY_DELAY)).await.is_none() {
                return Err(WriteError::NoLeader { leader: leader.map(|leader| leader.member.id) });
            }
        }
    }

    /// Sends `request` to `leader`, and returns the reply if there is one.
    async fn forward<A: DeserializeOwned>(
        &self,
        leader: &Leader,
        request: Forward,
        deadline: Deadline<E>,
    ) -> Option<A> {
        let body = rpc::encode(&request);
        let call =
            pin!(self.state.env.net().call(&leader.member, PeerMethod::Forward, body, deadline.left()));
        rpc::decode_reply(&self.state.while_leading(leader, call).await.ok()?).ok()
    }

    /// Renews a store lease if this member holds the leader lease.
    pub(crate) async fn keep_alive_as_leader(&self, id: StoreLeaseId) -> KeepAliveReply {
        let (term, lease) = match self.look_up(id).await {
            Lookup::Tracked(term, lease) => (term, lease),
            Lookup::NotFound => return KeepAliveReply::NotFound,
            Lookup::NotLeader => return KeepAliveReply::NotLeader,
        };
        if self.state.storage.progress.deadlines.lock().renew(term, &lease, self.state.env.now()) {
            Probe::LeaseRenewed.hit();
            KeepAliveReply::Alive(lease.ttl_seconds)
        } else {
            // The caller retries, and so waits for a pending revocation to finish, as it would with etcd.
            KeepAliveReply::NotLeader
        }
    }

    /// Looks up a store lease if this member holds the leader lease.
    ///
    /// `NotFound` is returned only after a ReadIndex barrier. A follower can acknowledge a grant before the
    /// leader has applied it, so the leader's local state alone may be stale.
    async fn look_up(&self, id: StoreLeaseId) -> Lookup {
        for after_barrier in [false, true] {
            if after_barrier {
                let ReadIndexReply::At(index) = self.confirmer.read_index().await else {
                    return Lookup::NotLeader;
                };
                let deadline = Deadline::<E>::after(self.state.election_timeout());
                let Some(Ok(())) = deadline.limit(self.state.storage.progress.wait_for_index(index)).await
                else {
                    return Lookup::NotLeader;
                };
            }
            let mut term = self.leadership.serving_term(self.state.env.now());
            if Mutant::RenewalWithoutLeaderLease.is_active() {
                term = self.leadership.raft_leads();
            }
            let Some(term) = term else { return Lookup::NotLeader };
            if let Some(lease) = self.state.storage.reader.view().lease(id) {
                return Lookup::Tracked(term, lease);
            }
        }
        Lookup::NotFound
    }

    /// Returns the granted and remaining TTL of a store lease, as tracked by the leader lease holder.
    pub(crate) async fn lease_ttl(
        &self,
        id: StoreLeaseId,
        timeout: Duration,
    ) -> Result<LeaseTtl, WriteError> {
        let deadline = Deadline::<E>::after(timeout);
        loop {
            let leader = self.state.leader();
            let reply = match &leader {
                None => LeaseTtlReply::NotLeader,
                Some(leader) if leader.is_self => self.lease_ttl_as_leader(id).await,
                Some(leader) => self
                    .forward(leader, Forward::LeaseTtl(id), deadline)
                    .await
                    .unwrap_or(LeaseTtlReply::NotLeader),
            };
            match reply {
                LeaseTtlReply::Alive { granted_ms, left_ms } => {
                    let [granted, left] = [granted_ms, left_ms].map(Duration::from_millis);
                    return Ok(LeaseTtl { granted, left });
                }
                LeaseTtlReply::NotFound => return Err(WriteError::LeaseNotFound(id)),
                LeaseTtlReply::NotLeader => {}
            }
            if let Some(reason) = self.state.stop_reason() {
                return Err(WriteError::Stopped(reason));
            }
            if deadline.limit(E::Runtime::sleep(RETRY_DELAY)).await.is_none() {
                return Err(WriteError::NoLeader { leader: leader.map(|leader| leader.member.id) });
            }
        }
    }

    /// Returns the TTL of a store lease if this member holds the leader lease.
    pub(crate) async fn lease_ttl_as_leader(&self, id: StoreLeaseId) -> LeaseTtlReply {
        let (term, lease) = match self.look_up(id).await {
            Lookup::Tracked(term, lease) => (term, lease),
            Lookup::NotFound => return LeaseTtlReply::NotFound,
            Lookup::NotLeader => return LeaseTtlReply::NotLeader,
        };
        // A lease that was just granted is not tracked yet and has its full TTL.
        let granted = Duration::from_secs(lease.ttl_seconds);
        let left = self
            .state
            .storage
            .progress
            .deadlines
            .lock()
            .left(term, id, self.state.env.now())
            .unwrap_or(granted);
        let ms = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        LeaseTtlReply::Alive { granted_ms: ms(granted), left_ms: ms(left) }
    }
}
