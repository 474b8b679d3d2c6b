//! Longer life for store leases, and how long one has left: only the holder of the leader lease counts.

use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::AsyncRuntime;
use store_api::{LeaseTtl, StoreLeaseId, Term, WriteError};
use store_env::{Env, PeerMethod, PeerNet};
use store_mvcc::StoreLease;

use crate::node::{Node, lock};
use crate::propose::{Deadline, RETRY_DELAY};
use crate::wire::{self, Forward, KeepAliveAnswer, LeaseLifeAnswer, ReadIndexAnswer};

/// What this member can say of a store lease.
enum Counted {
    /// It is counted here, in this term.
    Here(Term, StoreLease),
    NotFound,
    NotLeader,
}

impl<E: Env> Node<E> {
    /// Has the holder of the leader lease renew a store lease.
    pub(crate) async fn keep_alive(&self, id: StoreLeaseId, timeout: Duration) -> Result<u64, WriteError> {
        let deadline = Deadline::<E>::after(timeout);
        loop {
            let leader = self.leader();
            let answer = match &leader {
                None => KeepAliveAnswer::NotLeader,
                Some(leader) if leader.is_self => self.keep_alive_here(id).await,
                Some(leader) => {
                    let body = wire::encode(&Forward::KeepAlive(id));
                    let call = self.shared.env.net().call(
                        &leader.member,
                        PeerMethod::Forward,
                        body,
                        deadline.left(),
                    );
                    // Renewing twice does no harm, so whatever failed is tried again.
                    call.await
                        .and_then(|bytes| wire::decode_answer(&bytes))
                        .unwrap_or(KeepAliveAnswer::NotLeader)
                }
            };
            match answer {
                KeepAliveAnswer::Alive(seconds) => return Ok(seconds),
                KeepAliveAnswer::NotFound => return Err(WriteError::LeaseNotFound(id)),
                KeepAliveAnswer::NotLeader => {}
            }
            if let Some(reason) = self.shared.stop_reason() {
                return Err(WriteError::Stopped(reason));
            }
            if self.shared.leaderless.load(Ordering::Relaxed) {
                // The lease runs out meanwhile: its client is better off with another member.
                return Err(WriteError::NoLeader { leader: None });
            }
            if deadline.limit(E::Runtime::sleep(RETRY_DELAY)).await.is_none() {
                return Err(WriteError::NoLeader { leader: leader.map(|leader| leader.member.id) });
            }
        }
    }

    /// Renews a store lease, if this member holds the leader lease.
    pub(crate) async fn keep_alive_here(&self, id: StoreLeaseId) -> KeepAliveAnswer {
        let (term, lease) = match self.counted_lease(id).await {
            Counted::Here(term, lease) => (term, lease),
            Counted::NotFound => return KeepAliveAnswer::NotFound,
            Counted::NotLeader => return KeepAliveAnswer::NotLeader,
        };
        if lock(&self.shared.progress.expiries).renew(term, &lease, self.shared.env.now()) {
            KeepAliveAnswer::Alive(lease.ttl_seconds)
        } else {
            // Whoever asks again until there is an answer waits, as with etcd, for the end of a revocation.
            KeepAliveAnswer::NotLeader
        }
    }

    /// A store lease, if this member holds the leader lease and so counts its time.
    ///
    /// That it is not there is said only after what is committed was applied here. A follower may answer
    /// for a grant before the leader has applied it: the leader's own view is then too old to say no.
    async fn counted_lease(&self, id: StoreLeaseId) -> Counted {
        for proven in [false, true] {
            if proven {
                let ReadIndexAnswer::At(index) = self.read_index_here().await else {
                    return Counted::NotLeader;
                };
                let deadline = Deadline::<E>::after(self.shared.config.timings.election_max);
                let Some(Ok(())) = deadline.limit(self.shared.progress.reach_index(index)).await else {
                    return Counted::NotLeader;
                };
            }
            let applied_in = self.shared.progress.term_start().term;
            let Some((term, _)) = self.shared.lease_held(self.shared.env.now()) else {
                return Counted::NotLeader;
            };
            if applied_in != term {
                return Counted::NotLeader;
            }
            if let Some(lease) = self.shared.reader.view().lease(id) {
                return Counted::Here(term, lease);
            }
        }
        Counted::NotFound
    }

    /// How long a store lease goes on, as the holder of the leader lease counts.
    pub(crate) async fn lease_ttl(
        &self,
        id: StoreLeaseId,
        timeout: Duration,
    ) -> Result<LeaseTtl, WriteError> {
        let deadline = Deadline::<E>::after(timeout);
        loop {
            let leader = self.leader();
            let answer = match &leader {
                None => LeaseLifeAnswer::NotLeader,
                Some(leader) if leader.is_self => self.lease_life_here(id).await,
                Some(leader) => {
                    let body = wire::encode(&Forward::LeaseLife(id));
                    let net = self.shared.env.net();
                    let call = net.call(&leader.member, PeerMethod::Forward, body, deadline.left());
                    call.await
                        .and_then(|bytes| wire::decode_answer(&bytes))
                        .unwrap_or(LeaseLifeAnswer::NotLeader)
                }
            };
            match answer {
                LeaseLifeAnswer::Alive { granted_ms, left_ms } => {
                    let [granted, left] = [granted_ms, left_ms].map(Duration::from_millis);
                    return Ok(LeaseTtl { granted, left });
                }
                LeaseLifeAnswer::NotFound => return Err(WriteError::LeaseNotFound(id)),
                LeaseLifeAnswer::NotLeader => {}
            }
            if let Some(reason) = self.shared.stop_reason() {
                return Err(WriteError::Stopped(reason));
            }
            if deadline.limit(E::Runtime::sleep(RETRY_DELAY)).await.is_none() {
                return Err(WriteError::NoLeader { leader: leader.map(|leader| leader.member.id) });
            }
        }
    }

    /// How long a store lease goes on, if this member holds the leader lease.
    pub(crate) async fn lease_life_here(&self, id: StoreLeaseId) -> LeaseLifeAnswer {
        let lease = match self.counted_lease(id).await {
            Counted::Here(_, lease) => lease,
            Counted::NotFound => return LeaseLifeAnswer::NotFound,
            Counted::NotLeader => return LeaseLifeAnswer::NotLeader,
        };
        // One that was granted a moment ago is not counted yet, and has its full time.
        let granted = Duration::from_secs(lease.ttl_seconds);
        let left = lock(&self.shared.progress.expiries).left(id, self.shared.env.now()).unwrap_or(granted);
        let ms = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        LeaseLifeAnswer::Alive { granted_ms: ms(granted), left_ms: ms(left) }
    }
}
