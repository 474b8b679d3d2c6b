//! The endpoint at which a master gives workers its promise not to fence, and tells the leader when it last did.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};

use apimachinery::ApiError;
use apiserver::ExtensionHandler;
use async_trait::async_trait;
use cluster_probes::Mutant;
use component_base::env;
use fencing::{Answer, Holder, OnlyMaster, Promises, Question, Sightings, Timing, Voters};
use serde_json::Value;
use store::{MemberKind, StoreHandle};

const TIMING: Timing = Timing::STANDARD;
/// The size limit of a question, whose stamps are searched under the lock that all nodes need. A worker sends at most 3 KB.
const QUESTION_BYTES_MAX: usize = 16 << 10;

/// The handler of [`fencing::PATH`].
pub(crate) struct FencingHandler {
    store: StoreHandle,
    cluster_id: String,
    state: Mutex<State>,
}

struct State {
    promises: Promises,
    /// By node name. A node can add only the name in its certificate.
    nodes: BTreeMap<String, Sightings>,
}

impl FencingHandler {
    pub(crate) fn new(store: StoreHandle, cluster_id: String) -> FencingHandler {
        let promises = Promises::after_start(env::boot_time());
        let state = State { promises, nodes: BTreeMap::new() };
        FencingHandler { store, cluster_id, state: Mutex::new(state) }
    }

    /// Records the holder of a node's Lease in this master's replica, or `None` if the Lease is not armed.
    pub(crate) fn observe(&self, node: &str, holder: Option<Holder>) {
        let mut state = self.lock();
        let sightings = state.nodes.entry(node.to_owned()).or_default();
        sightings.observe(holder, env::boot_time());
        if sightings.is_obsolete(TIMING, env::boot_time()) {
            state.nodes.remove(node);
        }
    }

    fn answer(&self, node: Option<&str>, body: &[u8]) -> Result<Value, ApiError> {
        if body.len() > QUESTION_BYTES_MAX {
            return Err(ApiError::bad_request(format!("the request exceeds {QUESTION_BYTES_MAX} bytes")));
        }
        let question: Question = serde_json::from_slice(body)
            .map_err(|error| ApiError::bad_request(format!("invalid request: {error}")))?;
        let status = self.store.status();
        let voters = status.members.into_iter().filter(|(_, kind)| *kind == MemberKind::Voter);
        let voters: Voters = voters.map(|(member, _)| (member.id.0, member.client_url)).collect();
        let only_master = if voters.len() == 1 { self.position() } else { None };
        let mut state = self.lock();
        let now = env::boot_time();
        // A poll looks back for one wait from its start, and is over long before a second wait has passed.
        state.promises.forget_before(now.saturating_sub(2 * TIMING.wait));
        let renewal_age = node.and_then(|node| state.nodes.get(node)?.renewal_age(now));
        // A worker that fails to renew while others can should lose its pods to them. A store without disk space still
        // accepts the deletion of a Lease, after which a clone would no longer know whom to ask about promises.
        let may_promise = status.no_leader.is_some() || (status.has_nospace_alarm && renewal_age.is_some());
        let mut answer = Answer {
            member: status.id.0,
            voters,
            is_promise: false,
            quiet_for: state.promises.quiet_for(None, now),
            promise_ages: None,
            has_rival: false,
            renewal_age: None,
            only_master,
        };
        match (question, node) {
            (Question::Status, None) => answer.promise_ages = Some(state.promises.ages(now)),
            (_, None) => return Err(ApiError::bad_request("only a node can ask about its own fence")),
            (Question::NodeStatus, Some(node)) => {
                // A copy cannot discount its own promises, because it may have been cloned while they were in flight.
                answer.quiet_for = state.promises.quiet_for(Some(node), now);
                answer.renewal_age = renewal_age;
            }
            (Question::PromiseTo(claim), Some(node)) if may_promise => {
                answer.is_promise =
                    state.nodes.entry(node.to_owned()).or_default().promise(TIMING, &claim, now);
                answer.has_rival = !answer.is_promise;
            }
            (Question::Promise, Some(_)) => answer.is_promise = may_promise,
            (Question::Status | Question::PromiseTo(_), Some(_)) => {}
        }
        if let Some(node) = node
            && answer.is_promise
            && !Mutant::PromiseForgotten.is_active()
        {
            state.promises.promise(node, now);
        }
        serde_json::to_value(answer).map_err(ApiError::internal)
    }

    /// Returns how far this master has come, if it holds the leader lease.
    fn position(&self) -> Option<OnlyMaster> {
        let lease = self.store.leader_lease().filter(|lease| lease.is_self)?;
        Some(OnlyMaster {
            cluster: self.cluster_id.clone(),
            url: lease.holder.client_url,
            term: lease.term.0,
            since: lease.since_revision.0,
            // This is read after the lease, because a master without one may still be replaying its log.
            revision: self.store.status().revision.0,
        })
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("invariant: nothing panics under this lock")
    }
}

#[async_trait]
impl ExtensionHandler for FencingHandler {
    async fn handle(&self, body: &[u8]) -> Result<Value, ApiError> {
        self.answer(None, body)
    }

    async fn handle_for(&self, user: &auth::UserInfo, body: &[u8]) -> Result<Value, ApiError> {
        self.answer(user.node_name(), body)
    }
}
