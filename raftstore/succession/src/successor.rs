//! How a restored or recovered cluster waits for the former masters, and keeps telling them once it serves.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use cluster_probes::Mutant;
use serde::{Deserialize, Serialize};

use crate::announcement::{Announcement, Generation, Peer, VoterSets, list};

/// The number of former masters that a cluster keeps telling: nine restores of seven masters with no address in common.
const FORMER_MAX: usize = 63;

/// The result of telling a former master.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Reply {
    /// Its response.
    Announced(Box<Announcement>),
    /// A master with a certificate from this cluster's CA is running there, but refused the request for this reason.
    Rejected(String),
    /// Nothing with such a certificate responded, for this reason.
    Silent(String),
}

/// What a master of a new cluster has heard in one round of requests.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Round {
    /// The replies of the masters in [`Succession::to_tell`].
    pub replies: Vec<(Peer, Reply)>,
    /// The responses from the virtual IP and the load balancer.
    pub at_endpoint: Vec<Announcement>,
}

/// The operator has declared a master lost that the cluster does not know.
#[derive(Debug, thiserror::Error)]
#[error("{name} is not a former voter; those are {voters}")]
pub struct UnknownVoter {
    name: String,
    voters: String,
}

/// What a cluster that was made by a restore or a recovery knows of its predecessors. It is part of `cluster.json`, so
/// joining masters and backups have it too.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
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

    /// Returns the former masters that `own` tells in each round: those whose address no master of its cluster has.
    pub fn to_tell(&self, own: &Announcement) -> Vec<&Peer> {
        let is_current = |address| own.voters.iter().flatten().any(|master| master.address == address);
        self.former.iter().filter(|master| !is_current(master.address)).collect()
    }

    /// Takes in a round of the waiting master `own`, and returns the masters that it still waits for. If there are none,
    /// the cluster is no longer pending.
    pub fn advance(&mut self, own: &Announcement, round: &Round) -> BTreeSet<Peer> {
        let Some(mut pending) = self.pending.take() else { return BTreeSet::new() };
        for other in &round.at_endpoint {
            if own.cluster.supersedes(&other.cluster) {
                pending.voters.extend(other.voters.iter().cloned());
                // A running master is not lost, even if its own address is unreachable from here.
                if !other.has_stopped {
                    pending.stopped.remove(&other.master.address);
                }
            }
        }
        // No former master can run at the address that this one listens on.
        pending.stopped.insert(own.master.address);
        for (master, reply) in &round.replies {
            match reply {
                Reply::Announced(response) => pending.count(&own.cluster, master.address, response),
                Reply::Rejected(_) => {
                    pending.stopped.remove(&master.address);
                }
                Reply::Silent(_) => {}
            }
        }
        self.remember(pending.voters.iter().flatten());
        let awaited = pending.awaited();
        if !awaited.is_empty() {
            self.pending = Some(pending);
        }
        awaited
    }

    /// Takes in a round of a serving master of the cluster `own`, and remembers the former masters that it reveals.
    /// Returns the replies of those that are still running.
    pub fn find_running<'a>(&mut self, own: &Generation, round: &'a Round) -> Vec<(&'a Peer, &'a Reply)> {
        // If all masters in the backup were replaced, nothing else leads to the former cluster.
        for other in &round.at_endpoint {
            if own.supersedes(&other.cluster) {
                self.remember(other.voters.iter().flatten());
            }
        }
        let mut running = Vec::new();
        for (master, reply) in &round.replies {
            let is_running = match reply {
                Reply::Announced(response) if own.supersedes(&response.cluster) => {
                    self.remember(response.voters.iter().flatten());
                    !response.has_stopped
                }
                Reply::Rejected(_) => true,
                Reply::Announced(_) | Reply::Silent(_) => false,
            };
            if is_running {
                running.push((master, reply));
            }
        }
        running
    }
}

/// A new cluster's progress toward serving.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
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
            if 2 * others.len() >= voters.len() && !Mutant::RestoreMakesTwoClusters.is_active() {
                awaited.extend(others.into_iter().cloned());
            }
        }
        awaited
    }

    /// Counts the former voters with these names as stopped.
    ///
    /// # Errors
    /// Fails if a name is not that of a former voter.
    pub fn declare_lost(&mut self, names: &[String]) -> Result<(), UnknownVoter> {
        let voters: BTreeSet<&Peer> = self.voters.iter().flatten().collect();
        for name in names {
            let named: Vec<Ipv4Addr> =
                voters.iter().filter(|voter| voter.name == *name).map(|voter| voter.address).collect();
            if named.is_empty() {
                return Err(UnknownVoter { name: name.clone(), voters: list(voters) });
            }
            self.stopped.extend(named);
        }
        Ok(())
    }

    /// Takes in the response of the master at `address` to the announcement of the cluster `own`.
    fn count(&mut self, own: &Generation, address: Ipv4Addr, response: &Announcement) {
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
    fn only_a_master_that_has_stopped_or_is_declared_lost_counts() -> Result<(), UnknownVoter> {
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
    fn only_an_earlier_cluster_at_the_endpoint_is_told() {
        let own = master(1, 10, &[1]);
        let mut unrelated = master(4, 0, &[4]);
        unrelated.cluster.origin = "other".to_owned();
        let at_endpoint = vec![master(2, 0, &[2]), master(3, 10, &[1, 3]), unrelated];
        let mut succession = Succession {
            supersedes: "c0".to_owned(),
            origin: "c0".to_owned(),
            start_revision: 10,
            former: Vec::new(),
            pending: None,
        };
        succession.find_running(&own.cluster, &Round { replies: Vec::new(), at_endpoint });
        assert_eq!(succession.to_tell(&own), [&peer(2)]);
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
