//! What the fence does before and after each renewal of the node's Lease. None of it waits for a pod or a disk.

use std::collections::BTreeSet;
use std::time::Duration;

use client::k8s_openapi::api::coordination::v1::Lease;
use client::kube::ResourceExt;
use component_base::env;
use fencing::{ANNOTATION, CONTENDER_ANNOTATION, HOLDER_ANNOTATION, Holder, Phase, Record};

use super::{Acknowledged, Fence, State, TIMING};

/// The interval between renewals while the node has fenced pods. An outage may last for the rest of a permit.
pub(crate) const INTERVAL: Duration = Duration::from_secs(2);
/// The time after which their requests are abandoned. Two may hang on deposed leaders within one permit.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(5);

/// What a Lease says about the fence.
pub(crate) struct Found {
    /// When the worker looked at it. The right to renew is judged at this time, and the permits count from it.
    pub(super) at: Duration,
    /// Its `spec.renewTime` in microseconds.
    pub(super) renewal: i64,
    pub(super) holder: Option<Holder>,
    pub(super) record: Option<Record>,
}

impl Found {
    pub(crate) fn of(lease: &Lease) -> Found {
        let renewed = lease.spec.as_ref().and_then(|spec| spec.renew_time.as_ref());
        let renewal = renewed.map_or(0, |time| time.0.as_microsecond());
        let annotations = lease.annotations();
        Found {
            at: env::boot_time(),
            renewal,
            holder: annotations.get(HOLDER_ANNOTATION).and_then(|text| Holder::parse(text, renewal)),
            record: annotations.get(ANNOTATION).and_then(|text| Record::parse(text, renewal)),
        }
    }

    pub(super) fn is_in(&self, phase: Phase) -> bool {
        self.record.as_ref().is_some_and(|record| record.phase == phase)
    }
}

/// One renewal in flight. It stays with the future of its request, so no other response can be credited to it.
pub(crate) struct Renewal {
    holder: Holder,
    /// `None` if the renewal is only a heartbeat, and permits nothing.
    record: Option<Record>,
}

impl Fence {
    /// Names this host and its armed pods in a Lease that is about to be written, conditionally on what was `found`,
    /// with `renewal` as its `renewTime` in microseconds.
    pub(crate) fn annotate(&self, lease: &mut Lease, found: &Found, renewal: i64) -> Renewal {
        let sent = found.at;
        let stamp = self.draw_stamp();
        let mut state = self.state.lock();
        state.is_fenced = found.is_in(Phase::Fenced);
        if state.is_fenced || found.is_in(Phase::Released) {
            self.revoke(&mut state);
        }
        let host = self.node.config.node_ip.to_string();
        let holder = state.tenure.propose(found.holder.as_ref(), sent, stamp, host, renewal);
        self.save(&state);
        let annotations = lease.annotations_mut();
        annotations.insert(HOLDER_ANNOTATION.to_owned(), holder.encode());
        annotations.remove(CONTENDER_ANNOTATION);
        if state.is_fenced {
            return Renewal { holder, record: None };
        }
        annotations.remove(ANNOTATION);
        if state.entries.is_empty() {
            return Renewal { holder, record: None };
        }
        let record = propose_record(&mut state, renewal);
        // A pod whose enforcer has failed is not listed. It still runs, so a clone must find the Lease armed.
        let has_permits =
            state.entries.values().any(|entry| entry.is_wanted && entry.permit.allows_start(sent));
        if has_permits || !record.pods.is_empty() {
            annotations.insert(ANNOTATION.to_owned(), record.encode());
        }
        Renewal { holder, record: Some(record) }
    }

    /// Applies a renewal that the masters have acknowledged.
    pub(crate) fn acknowledge(&self, renewal: Renewal) {
        let Renewal { holder, record } = renewal;
        let sent = holder.sent;
        let mut state = self.state.lock();
        if !state.tenure.acknowledge(TIMING, &holder, env::boot_time()) {
            return;
        }
        state.renewed_at = sent;
        let Some(record) = record else { return self.save(&state) };
        for (uid, entry) in &mut state.entries {
            entry.may_be_listed = record.pods.contains(uid);
        }
        state.witnesses.acknowledge(record.witnesses);
        state.acknowledged = Some(Acknowledged { sent, pods: record.pods });
        self.extend(&mut state, sent);
    }
}

/// Returns the record for the next renewal, and notes that it may commit.
fn propose_record(state: &mut State, renewal: i64) -> Record {
    let mut pods = BTreeSet::new();
    for (uid, entry) in &mut state.entries {
        if entry.is_wanted && entry.is_enforced && entry.is_marked {
            entry.may_be_listed = true;
            pods.insert(uid.clone());
        }
    }
    let witnesses = state.voters.keys().copied().collect();
    state.witnesses.propose(&witnesses);
    Record { phase: Phase::Armed, pods, witnesses, renewal }
}
