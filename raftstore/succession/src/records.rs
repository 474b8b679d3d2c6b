//! What a master keeps on its disk, and what follows from that when it starts or is restored.

use std::collections::BTreeSet;

use crate::announcement::{Announcement, Generation, Peer, Superseded, VoterSets};
use crate::successor::{Pending, Succession, UnknownVoter};

/// What a master may do. It only moves down this list, until a restore or a join gives it another cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// It tells the former masters to stop, and must not start its store yet.
    Waiting,
    /// It may run its store.
    Serving,
    /// It must stop its store, and never start it again.
    Superseded,
}

/// The durable state of one master.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Records {
    /// Its cluster.
    pub cluster: Generation,
    /// The saved list of that cluster's masters. It can be a second old, and includes learners.
    pub masters: BTreeSet<Peer>,
    /// The cluster's predecessors, if a restore or a recovery made it.
    pub succession: Option<Succession>,
    /// The last record of a successor that was saved in this directory. See [`Records::superseded`].
    pub last_superseded: Option<Superseded>,
}

impl Records {
    /// Returns why the master must not serve again, if its cluster has a successor.
    pub fn superseded(&self) -> Option<&Superseded> {
        // After a restore or a new join, the record is that of an earlier cluster in this directory.
        self.last_superseded.as_ref().filter(|known| known.successor.supersedes(&self.cluster))
    }

    /// Returns what the cluster waits for, if it has not served yet.
    pub fn pending(&self) -> Option<&Pending> {
        self.succession.as_ref()?.pending.as_ref()
    }

    /// Returns what the master may do.
    pub fn phase(&self) -> Phase {
        if self.superseded().is_some() {
            Phase::Superseded
        } else if self.pending().is_some() {
            Phase::Waiting
        } else {
            Phase::Serving
        }
    }

    /// Returns what `master` announces until it confirms that it has stopped.
    pub fn announcement(&self, master: Peer) -> Announcement {
        Announcement {
            master,
            cluster: self.cluster.clone(),
            voters: [self.masters.clone()].into(),
            superseded: self.superseded().cloned(),
            has_stopped: false,
        }
    }

    /// Returns the voters that a successor of this master must wait for. `in_log` has those in the Raft log of its stopped
    /// store, unless that is missing or damaged.
    pub fn final_voters(&self, in_log: Option<VoterSets>) -> VoterSets {
        match (self.pending(), in_log) {
            // This cluster has never served, but its predecessors still may.
            (Some(pending), _) => pending.voters.clone(),
            (None, Some(voters)) => voters,
            (None, None) => [self.masters.clone()].into(),
        }
    }

    /// Returns a revision that a new cluster must exceed in order to supersede every cluster in these records.
    pub fn latest_start(&self) -> u64 {
        self.superseded().map_or(&self.cluster, |known| &known.successor).start_revision
    }

    /// Describes a new cluster that starts at `start_revision` and supersedes this one, which has `voters`.
    ///
    /// # Errors
    /// Fails if `lost` has a name that is not that of a former voter.
    pub fn plan_successor(
        &self,
        mut voters: VoterSets,
        lost: &[String],
        start_revision: u64,
    ) -> Result<Succession, UnknownVoter> {
        if let Some(pending) = self.pending() {
            voters.extend(pending.voters.iter().cloned());
        }
        // To go back to a superseded cluster, its successors must stop.
        if let Some(superseded) = self.superseded() {
            voters.extend(superseded.voters.values().flatten().cloned());
        }
        let mut succession = Succession {
            supersedes: self.cluster.id.clone(),
            origin: self.cluster.origin.clone(),
            start_revision,
            former: self.succession.as_ref().map(|earlier| earlier.former.clone()).unwrap_or_default(),
            pending: None,
        };
        succession.remember(voters.iter().flatten());
        if self.pending().is_none() {
            succession.remember(&self.masters);
        }
        let mut pending = Pending { voters, stopped: BTreeSet::new() };
        pending.declare_lost(lost)?;
        Ok(Succession { pending: Some(pending), ..succession })
    }
}
