//! What masters tell each other, and when that makes one of them stop.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::Ipv4Addr;

use cluster_probes::Mutant;
use serde::{Deserialize, Serialize};

/// One cluster in a line of restores and recoveries.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Generation {
    /// The cluster ID.
    pub id: String,
    /// The ID of the first cluster of the line.
    pub origin: String,
    /// The revision at which the cluster started, or 0 for the first one. Workers order leaders by revision too.
    pub start_revision: u64,
}

impl Generation {
    /// Returns whether this cluster comes after `other` in the same line. It need not descend from `other`: of two
    /// restores of one backup, the later one wins.
    pub fn supersedes(&self, other: &Generation) -> bool {
        self.origin == other.origin && (self.start_revision, &self.id) > (other.start_revision, &other.id)
    }
}

/// A master. An address has at most one, so the address identifies it and the name is for the operator.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Peer {
    /// Its name.
    pub name: String,
    /// The address of its API server and its Raft listener.
    pub address: Ipv4Addr,
}

impl fmt::Display for Peer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.name, self.address)
    }
}

/// Sets of masters, a majority of any of which may be able to commit writes. There are several during a membership
/// change, or if masters know different memberships.
pub type VoterSets = BTreeSet<BTreeSet<Peer>>;

/// Why a master has stopped for good: the contents of `master/superseded.json`.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Superseded {
    /// The latest cluster that it has heard of.
    pub successor: Generation,
    /// The masters of every successor that may count on it having stopped, by cluster ID.
    pub voters: BTreeMap<String, VoterSets>,
}

/// What a master says about itself, in a request as in a response.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Announcement {
    /// The master.
    pub master: Peer,
    /// Its cluster.
    pub cluster: Generation,
    /// That cluster's masters. Once the master has stopped, these are the voters in its Raft log.
    pub voters: VoterSets,
    /// Its cluster's successor, if it has one.
    pub superseded: Option<Superseded>,
    /// Whether its store has stopped and will not start again.
    pub has_stopped: bool,
}

impl Announcement {
    /// Returns what this master must record after hearing `other`, or `None` if that changes nothing.
    pub fn superseded_after(&self, other: &Announcement) -> Option<Superseded> {
        if Mutant::RestoreMakesTwoClusters.is_active() {
            return None;
        }
        let successor = other.superseded.as_ref().map_or(&other.cluster, |known| &known.successor);
        let is_outdated = self.superseded.as_ref().is_some_and(|known| known.successor.supersedes(successor));
        if !successor.supersedes(&self.cluster) || is_outdated {
            return None;
        }
        let mut voters = self.superseded.as_ref().map(|known| known.voters.clone()).unwrap_or_default();
        match &other.superseded {
            None => {
                voters.insert(successor.id.clone(), other.voters.clone());
            }
            // A successor's own word is more recent than another master's record of it.
            Some(hearsay) => {
                for (id, masters) in &hearsay.voters {
                    voters.entry(id.clone()).or_insert_with(|| masters.clone());
                }
            }
        }
        let superseded = Superseded { successor: successor.clone(), voters };
        (self.superseded.as_ref() != Some(&superseded)).then_some(superseded)
    }
}

/// Formats masters for a message, such as `a (10.0.0.1), b (10.0.0.2)`.
pub fn list<'a>(masters: impl IntoIterator<Item = &'a Peer>) -> String {
    masters.into_iter().map(Peer::to_string).collect::<Vec<_>>().join(", ")
}
