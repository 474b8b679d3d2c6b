//! The rules that keep a restored or recovered cluster from running beside the one that it supersedes (ADR 22). etcd
//! and kubeadm have no counterpart: they leave it to the operator.
//!
//! Masters exchange [`Announcement`]s. One that hears of a later cluster stops for good, and reports the voters that
//! it knows of. The later cluster serves once a majority of each such set has stopped. As in the first phase of Paxos,
//! two majorities share a master, which tells the earlier of two successors to stop, or the later one to wait for it.
//!
//! This module only decides. [`record`] has the files, and [`client`] the requests.

pub mod client;
pub mod record;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::Ipv4Addr;

use anyhow::{Result, ensure};
pub use ctl::masters::SUCCESSION_PATH as PATH;
use serde::{Deserialize, Serialize};

use crate::bootstrap::endpoint::Endpoint;

/// The number of former masters that a cluster keeps telling: nine restores of seven masters with no address in common.
const FORMER_MAX: usize = 63;

/// One cluster in a line of restores and recoveries.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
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
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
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

/// What a cluster that was made by a restore or a recovery knows of its predecessors. It is part of `cluster.json`, so
/// joining masters and backups have it too.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Succession {
    /// The ID of the cluster that was restored or recovered.
    pub supersedes: String,
    /// See [`Generation::origin`].
    pub origin: String,
    /// See [`Generation::start_revision`].
    pub start_revision: u64,
    /// The masters of all predecessors, newest first. They are told of this cluster whenever they respond.
    pub former: Vec<Peer>,
    /// The condition for serving. Absent once it has been met.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pending: Option<Pending>,
}

impl Succession {
    /// Adds masters to those that are told of this cluster.
    pub fn remember<'a>(&mut self, masters: impl IntoIterator<Item = &'a Peer>) {
        for master in masters {
            if self.former.iter().all(|known| known.address != master.address) {
                self.former.insert(0, master.clone());
            }
        }
        self.former.truncate(FORMER_MAX);
    }
}

/// A new cluster's progress toward serving.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Pending {
    /// The former voters. A majority of each set must have stopped.
    pub voters: VoterSets,
    /// The masters that have confirmed that they have stopped, or that the operator has declared lost.
    pub stopped: BTreeSet<Ipv4Addr>,
}

impl Pending {
    /// Returns the masters that have not stopped, of every set that lacks its majority. The cluster may serve if there
    /// are none.
    pub fn awaited(&self) -> BTreeSet<Peer> {
        let mut awaited = BTreeSet::new();
        for voters in &self.voters {
            let others: Vec<&Peer> =
                voters.iter().filter(|voter| !self.stopped.contains(&voter.address)).collect();
            if 2 * others.len() >= voters.len() {
                awaited.extend(others.into_iter().cloned());
            }
        }
        awaited
    }

    /// Counts the former voters with these names as stopped.
    ///
    /// # Errors
    /// Fails if a name is not that of a former voter.
    pub fn declare_lost(&mut self, names: &[String]) -> Result<()> {
        let voters: BTreeSet<&Peer> = self.voters.iter().flatten().collect();
        for name in names {
            let named: Vec<Ipv4Addr> =
                voters.iter().filter(|voter| voter.name == *name).map(|voter| voter.address).collect();
            ensure!(!named.is_empty(), "{name} is not a former voter; those are {}", list(voters));
            self.stopped.extend(named);
        }
        Ok(())
    }

    /// Takes in the response of the master at `address` to the announcement of the cluster `own`.
    pub fn count(&mut self, own: &Generation, address: Ipv4Addr, response: &Announcement) {
        if response.master.address != address || response.cluster.origin != own.origin {
            return;
        }
        if let Some(superseded) = &response.superseded
            && superseded.successor == *own
            && response.has_stopped
        {
            self.stopped.insert(address);
            // The backup may be older than a membership change, or than another restore.
            self.voters.extend(response.voters.iter().cloned());
            let rivals = superseded.voters.iter().filter(|(id, _)| **id != own.id);
            self.voters.extend(rivals.flat_map(|(_, voters)| voters).cloned());
        } else {
            // Whatever the operator has declared, it is running.
            self.stopped.remove(&address);
        }
    }
}

/// Why a master has stopped for good: the contents of `master/superseded.json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Superseded {
    /// The latest cluster that it has heard of.
    pub successor: Generation,
    /// The masters of every successor that may count on it having stopped, by cluster ID.
    pub voters: BTreeMap<String, VoterSets>,
}

/// What a master says about itself, in a request as in a response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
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
    /// The shared settings with which it started, unless `xebec up` manages them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub endpoint: Option<Endpoint>,
}

impl Announcement {
    /// Returns what this master must record after hearing `other`, or `None` if that changes nothing.
    pub fn superseded_after(&self, other: &Announcement) -> Option<Superseded> {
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

#[cfg(test)]
mod tests {
    use super::*;

    fn peer(host: u8) -> Peer {
        Peer { name: format!("h{host}"), address: Ipv4Addr::new(10, 0, 0, host) }
    }

    fn voters(hosts: &[u8]) -> VoterSets {
        [hosts.iter().copied().map(peer).collect()].into()
    }

    fn master(host: u8, start_revision: u64, hosts: &[u8]) -> Announcement {
        Announcement {
            master: peer(host),
            cluster: Generation { id: format!("c{start_revision}"), origin: "c0".to_owned(), start_revision },
            voters: voters(hosts),
            superseded: None,
            has_stopped: false,
            endpoint: None,
        }
    }

    /// The only master of a cluster that was restored from a backup of h1, h2 and h3.
    struct Restored(Announcement, Pending);

    impl Restored {
        fn on(host: u8, start_revision: u64) -> Restored {
            let pending = Pending { voters: voters(&[1, 2, 3]), stopped: [peer(host).address].into() };
            Restored(master(host, start_revision, &[host]), pending)
        }

        fn tell(&mut self, other: &mut Announcement) {
            hear(other, &self.0);
            hear(&mut self.0, other);
            self.1.count(&self.0.cluster, other.master.address, other);
        }

        fn serves(&self) -> bool {
            self.0.superseded.is_none() && self.1.awaited().is_empty()
        }
    }

    fn hear(master: &mut Announcement, other: &Announcement) {
        if let Some(superseded) = master.superseded_after(other) {
            (master.superseded, master.has_stopped) = (Some(superseded), true);
        }
    }

    #[test]
    fn only_a_master_that_has_stopped_or_is_declared_lost_counts() -> Result<()> {
        let mut restored = Restored::on(1, 10);
        assert_eq!(restored.1.awaited(), [peer(2), peer(3)].into());
        let mut stopping = master(2, 0, &[1, 2, 3]);
        stopping.superseded = stopping.superseded_after(&restored.0);
        restored.tell(&mut stopping);
        assert!(!restored.serves());
        restored.1.declare_lost(&["h2".to_owned()])?;
        assert!(restored.serves());
        restored.tell(&mut stopping);
        assert!(!restored.serves(), "h2 is not lost");
        stopping.has_stopped = true;
        restored.1.count(&restored.0.cluster, peer(3).address, &stopping);
        assert!(!restored.serves(), "h2 does not speak for h3");
        restored.tell(&mut stopping);
        assert!(restored.serves());
        assert!(restored.1.declare_lost(&["h9".to_owned()]).is_err());
        Ok(())
    }

    #[test]
    fn half_is_not_a_majority() {
        let stopped = [1, 2].map(|host| peer(host).address).into();
        assert_eq!(Pending { voters: voters(&[1, 2, 3, 4]), stopped }.awaited().len(), 2);
    }

    #[test]
    fn masters_that_joined_after_the_backup_are_awaited() {
        let mut restored = Restored::on(1, 10);
        restored.tell(&mut master(2, 0, &[1, 2, 3, 4, 5]));
        assert_eq!(restored.1.awaited(), [3, 4, 5].map(peer).into());
        restored.tell(&mut master(5, 0, &[1, 2, 3, 4, 5]));
        assert!(restored.serves());
    }

    #[test]
    fn two_restores_of_one_backup_never_both_serve() {
        // Every sequence of four requests, each from either restored master to h3 or to the other one.
        for schedule in 0..4_u32.pow(4) {
            let (mut first, mut second) = (Restored::on(1, 10), Restored::on(2, 20));
            let mut third = master(3, 0, &[1, 2, 3]);
            for step in 0..4 {
                match schedule / 4_u32.pow(step) % 4 {
                    0 => first.tell(&mut third),
                    1 => first.tell(&mut second.0),
                    2 => second.tell(&mut third),
                    _ => second.tell(&mut first.0),
                }
                assert!(!(first.serves() && second.serves()), "schedule {schedule}");
            }
            second.tell(&mut third);
            second.tell(&mut first.0);
            assert!(second.serves(), "schedule {schedule}");
        }
    }

    #[test]
    fn only_a_later_cluster_of_the_same_line_stops_a_master() {
        let (current, mut old) = (master(1, 10, &[1, 2]), master(3, 0, &[1, 2, 3]));
        assert_eq!(current.superseded_after(&old), None);
        assert_eq!(current.superseded_after(&master(2, 10, &[1, 2])), None);
        let mut unrelated = master(4, 99, &[4]);
        unrelated.cluster.origin = "other".to_owned();
        assert_eq!(current.superseded_after(&unrelated), None);

        hear(&mut old, &current);
        assert_eq!(current.superseded_after(&old), None);
        assert_eq!(old.superseded_after(&current), None, "nothing is written twice");
        let passed_on = master(2, 0, &[1, 2, 3]).superseded_after(&old);
        assert_eq!(passed_on.map(|known| known.successor), Some(current.cluster));
    }
}
