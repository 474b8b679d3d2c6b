//! Decides which copy of a cloned worker holds the node's fence (ADR 31).
//!
//! Two copies of a running machine share every identifier, so no fixed ID can tell them apart. Instead, each request
//! carries a new random [`Stamp`]. A stamp that a worker does not remember was drawn by another copy.

use std::collections::VecDeque;
use std::time::Duration;

use cluster_probes::Mutant;
use serde::{Deserialize, Serialize};

use crate::permit::{Permit, Timing};

/// The annotation of a node's Lease whose value is a [`Holder`] in JSON.
pub const HOLDER_ANNOTATION: &str = "xebec.io/holder";
/// The annotation in which a host that waits for the Lease describes itself. The holder's next renewal removes it.
pub const CONTENDER_ANNOTATION: &str = "xebec.io/contender";
/// The number of stamps of each kind that a worker remembers. It sends fewer requests during one wait.
const STAMPS_MAX: usize = 64;

/// A random number that identifies one request. It must be drawn after the request's send time has been read.
pub type Stamp = u64;

/// The author of the last renewal of a Lease.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Holder {
    /// The host's address, for messages only.
    pub host: String,
    /// The stamp of the renewal.
    pub stamp: Stamp,
    /// When it was sent, on the clock of its author. It must be the time that was passed to [`Tenure::right`].
    pub sent: Duration,
    /// A number that grows with each renewal, whichever copy sends it.
    pub sequence: u64,
    /// The sequence number of this copy's first renewal.
    pub since: u64,
    /// See [`crate::Record::renewal`].
    pub renewal: i64,
}

impl Holder {
    /// Returns the holder in `annotation`, unless it is invalid or an older worker has merely carried it over.
    pub fn parse(annotation: &str, renewal: i64) -> Option<Holder> {
        let holder: Holder = serde_json::from_str(annotation).ok()?;
        (holder.renewal == renewal).then_some(holder)
    }

    /// Returns the value of the annotation.
    pub fn encode(&self) -> String {
        serde_json::to_string(self).expect("invariant: a holder has only strings and numbers")
    }
}

/// The requests that one copy of a worker remembers having sent.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Claim {
    /// The sequence number of the latest renewal that is known to have committed.
    sequence: u64,
    /// The stamp of that renewal.
    committed: Option<Stamp>,
    /// The stamps of later renewals, whose outcome is unknown.
    attempts: VecDeque<Stamp>,
    /// The stamps of the latest rounds of promises, oldest first.
    rounds: VecDeque<Stamp>,
}

impl Claim {
    /// Returns whether the renewal by `holder` is this copy's own, or precedes one that is.
    fn covers(&self, holder: &Holder) -> bool {
        holder.sequence < self.sequence
            || self.committed == Some(holder.stamp)
            || self.attempts.contains(&holder.stamp)
    }
}

/// What a worker may do with the Lease that it has read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Right {
    /// The Lease is its own, and it may renew.
    Renew,
    /// Another copy wrote the Lease but runs no fenced pod. The worker ends its permits, and may then renew.
    Take,
    /// The Lease is its own, but its permits have expired. Another copy may have run on promises since, so the worker
    /// needs a [`crate::Poll`] before it renews.
    Resume,
    /// Another copy holds the Lease. The worker ends its permits. It renews only once that copy could be fenced.
    Wait,
}

/// One copy's hold on the Lease. It must survive a restart of the worker's process, and must not survive a reboot.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Tenure {
    claim: Claim,
    /// See [`Holder::since`].
    since: Option<u64>,
    has_yielded: bool,
    /// Lasts as long as the longest confirmed permit of a pod.
    permit: Permit,
}

impl Default for Tenure {
    fn default() -> Tenure {
        Tenure::inherit(Permit::EXPIRED)
    }
}

impl Tenure {
    /// Creates the tenure of a worker whose previous process had `permit`, and was of a release without stamps.
    pub fn inherit(permit: Permit) -> Tenure {
        Tenure { claim: Claim::default(), since: None, has_yielded: false, permit }
    }

    /// Returns what the masters need to tell this copy from others.
    pub fn claim(&self) -> &Claim {
        &self.claim
    }

    /// Returns whether a renewal of this copy has committed since it booted or last yielded.
    pub fn has_held(&self) -> bool {
        self.since.is_some()
    }

    /// Returns whether the last renewal or round of promises has run out.
    pub fn has_lapsed(&self, now: Duration) -> bool {
        self.permit.has_expired(now)
    }

    /// Returns whether a Lease that names `holder` lacks a renewal that the masters have acknowledged.
    pub fn is_ahead_of(&self, holder: &Holder) -> bool {
        holder.sequence < self.claim.sequence
    }

    /// Decides on a Lease that names `holder`. It `is_armed` if it has a record in the phase `Armed`.
    pub fn right(&self, holder: Option<&Holder>, is_armed: bool, now: Duration) -> Right {
        if Mutant::CloneRenewsLease.is_active() {
            return Right::Renew;
        }
        let needs_proof = is_armed && self.has_lapsed(now);
        let Some(holder) = holder else {
            // Deleting the Lease does not end the permits of the copy to which this one has yielded.
            return if needs_proof || self.has_yielded { Right::Wait } else { Right::Renew };
        };
        if self.claim.covers(holder) {
            return if needs_proof { Right::Resume } else { Right::Renew };
        }
        // A host that has just booted is more often rebooted than cloned, so it goes ahead. If the original still
        // runs, it has the earlier `since` and takes the Lease back.
        let has_precedence = !self.has_yielded && self.since.is_none_or(|since| since < holder.since);
        if has_precedence && !is_armed { Right::Take } else { Right::Wait }
    }

    /// Returns whether the poll for [`Right::Resume`] may start. Another copy may have received the acknowledgment of
    /// this copy's last renewal, so that renewal must have run out first.
    pub fn may_resume(&self, timing: Timing, holder: &Holder, now: Duration) -> bool {
        self.is_ahead_of(holder) || now >= holder.sent.saturating_add(timing.permit)
    }

    /// Gives up the Lease to another copy.
    pub fn give_up(&mut self) {
        *self = Tenure { has_yielded: true, ..Tenure::default() };
    }

    /// Records a renewal that is about to replace that of `previous`, and returns its annotation.
    pub fn propose(
        &mut self,
        previous: Option<&Holder>,
        sent: Duration,
        stamp: Stamp,
        host: String,
        renewal: i64,
    ) -> Holder {
        if let Some(previous) = previous
            && self.claim.attempts.contains(&previous.stamp)
        {
            self.record_commit(previous);
        }
        remember(&mut self.claim.attempts, stamp);
        let sequence =
            previous.map_or(0, |holder| holder.sequence).max(self.claim.sequence).saturating_add(1);
        Holder { host, stamp, sent, sequence, since: self.since.unwrap_or(sequence), renewal }
    }

    /// Records the acknowledgment of the renewal that wrote `holder`, and returns whether it permits anything.
    /// It does not if the worker has given up since, or if the tenure has lapsed meanwhile, because resuming
    /// needs a poll.
    pub fn acknowledge(&mut self, timing: Timing, holder: &Holder, now: Duration) -> bool {
        let sent = holder.sent;
        if !self.claim.attempts.contains(&holder.stamp) {
            return false;
        }
        self.record_commit(holder);
        if self.permit.has_expired(sent) {
            self.permit = Permit::confirmed(timing, sent);
        } else {
            self.permit.extend(timing, sent, now);
        }
        !self.has_lapsed(now)
    }

    /// Records a round of promises that is about to be sent.
    pub fn start_round(&mut self, stamp: Stamp) {
        remember(&mut self.claim.rounds, stamp);
    }

    /// Applies a successful round of promises; see [`Permit::extend`].
    pub fn extend(&mut self, timing: Timing, sent: Duration, now: Duration) {
        self.permit.extend(timing, sent, now);
    }

    fn record_commit(&mut self, holder: &Holder) {
        self.claim.sequence = holder.sequence;
        self.claim.committed = Some(holder.stamp);
        // The other attempts were conditional on earlier versions of the Lease, and can no longer commit.
        self.claim.attempts.clear();
        self.since = Some(holder.since);
        self.has_yielded = false;
    }
}

fn remember(stamps: &mut VecDeque<Stamp>, stamp: Stamp) {
    if stamps.len() >= STAMPS_MAX {
        stamps.pop_front();
    }
    stamps.push_back(stamp);
}

/// What one master knows of the copies of one worker.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Sightings {
    /// The latest renewal in the master's replica, and when the master first saw it.
    renewal: Option<(Holder, Duration)>,
    /// The stamp of the latest round in which the master has promised, and when it did.
    promise: Option<(Stamp, Duration)>,
}

impl Sightings {
    /// Records the holder of the Lease that the master's replica has applied, or `None` if that is not armed.
    pub fn observe(&mut self, holder: Option<Holder>, now: Duration) {
        if self.renewal.as_ref().map(|(known, _)| known) != holder.as_ref() {
            self.renewal = holder.map(|holder| (holder, now));
        }
    }

    /// Returns the stamp of the latest renewal, and the time since the master first saw it.
    pub fn renewal_age(&self, now: Duration) -> Option<(Stamp, Duration)> {
        let (holder, seen) = self.renewal.as_ref()?;
        Some((holder.stamp, now.saturating_sub(*seen)))
    }

    /// Records a promise for the latest round in `claim`. Returns false instead if another copy has renewed since this
    /// one did, or has a promise that still counts.
    pub fn promise(&mut self, timing: Timing, claim: &Claim, now: Duration) -> bool {
        let Some(stamp) = claim.rounds.back() else { return false };
        let has_rival_renewed = self.renewal.as_ref().is_some_and(|(holder, _)| !claim.covers(holder));
        let has_rival_promise = self.promise.is_some_and(|(last, promised)| {
            !claim.rounds.contains(&last) && !timing.is_overdue(promised, now)
        });
        if has_rival_renewed || has_rival_promise {
            return false;
        }
        self.promise = Some((*stamp, now));
        true
    }

    /// Returns whether the master may forget the worker.
    pub fn is_obsolete(&self, timing: Timing, now: Duration) -> bool {
        self.renewal.is_none() && self.promise.is_none_or(|(_, promised)| timing.is_overdue(promised, now))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMING: Timing = Timing::STANDARD;
    const NOW: Duration = Duration::from_secs(100);

    fn renew(tenure: &mut Tenure, previous: Option<&Holder>, stamp: Stamp) -> Holder {
        let holder = tenure.propose(previous, NOW, stamp, String::new(), 0);
        assert!(tenure.acknowledge(TIMING, &holder, NOW));
        holder
    }

    #[test]
    fn booted_clone_takes_an_unarmed_lease_only_until_the_original_renews() {
        let (mut original, mut clone) = (Tenure::default(), Tenure::default());
        let first = renew(&mut original, None, 1);
        assert_eq!(clone.right(Some(&first), true, NOW), Right::Wait);
        assert_eq!(clone.right(Some(&first), false, NOW), Right::Take);
        let second = renew(&mut clone, Some(&first), 2);
        assert_eq!(original.right(Some(&second), false, NOW), Right::Take);
        let third = renew(&mut original, Some(&second), 3);
        assert_eq!(clone.right(Some(&third), false, NOW), Right::Wait);
        clone.give_up();
        assert_eq!(clone.right(Some(&third), false, NOW), Right::Wait);
    }

    #[test]
    fn lost_acknowledgments_and_lagging_masters_are_not_taken_for_a_clone() {
        let mut tenure = Tenure::default();
        let mut master = Sightings::default();
        let first = renew(&mut tenure, None, 1);
        master.observe(Some(first.clone()), NOW);
        let unacknowledged = tenure.propose(Some(&first), NOW, 2, String::new(), 0);
        for stamp in 3..500 {
            assert_eq!(tenure.right(Some(&unacknowledged), true, NOW), Right::Renew);
            tenure.propose(Some(&unacknowledged), NOW, stamp, String::new(), 0);
            tenure.start_round(stamp);
            assert!(master.promise(TIMING, tenure.claim(), NOW));
        }
    }

    #[test]
    fn deleted_lease_is_created_again_by_its_holder_and_not_by_a_waiting_clone() {
        let (mut original, mut clone) = (Tenure::default(), Tenure::default());
        assert_eq!(original.right(None, false, NOW), Right::Renew);
        renew(&mut original, None, 1);
        clone.give_up();
        assert_eq!(original.right(None, false, NOW), Right::Renew);
        assert_eq!(clone.right(None, false, NOW), Right::Wait);
    }

    #[test]
    fn upgraded_worker_keeps_a_lease_without_a_stamp() {
        assert_eq!(Tenure::inherit(Permit::confirmed(TIMING, NOW)).right(None, true, NOW), Right::Renew);
        assert_eq!(Tenure::default().right(None, true, NOW), Right::Wait);
    }
}
