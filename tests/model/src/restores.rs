//! The operator restores on any host, in its directory or in an empty one, from the first backup or from that of a
//! restored cluster, and with any clock. Masters crash and messages are lost at any time. The counted faults are a late
//! response, a membership change, a destroyed directory and a false `--lost`.
//!
//! A cluster can commit while the stores of a majority of its voters run. That is judged by the true membership, which
//! no master reads.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;

use stateright::{Model, Property};
use succession::{Announcement, Generation, Peer, Phase, Records, Reply, Round, Succession};

use crate::{Bounds, Rule};

/// The rounds of every master within which a cluster must settle once no message is lost.
const ROUNDS_TO_SETTLE: usize = 6;

pub(crate) struct Restores(pub(crate) Bounds);

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct State {
    /// The master of each host, unless its directory is empty.
    hosts: Vec<Option<Arc<Master>>>,
    /// The hosts of each cluster's true voters, by the cluster's start revision.
    voters: BTreeMap<u64, BTreeSet<usize>>,
    faults: u8,
    has_false_declaration: bool,
    has_destroyed_directory: bool,
    /// Whether a restore was planned without knowledge of a membership change or of another restore.
    has_uninformed_restore: bool,
    has_counted_running_master: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Master {
    /// All that survives a crash. Its list of masters also stands for the Raft log.
    records: Records,
    own: Announcement,
    /// The succession as a serving master has extended it in memory.
    learned: Option<Succession>,
    late_response: Option<Announcement>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Action {
    Restore {
        host: usize,
        source: Source,
        start: u64,
    },
    Tell {
        from: usize,
        to: usize,
        response: Fate,
    },
    ReceiveLate(usize),
    /// Asks a peer, or the master that happens to be at the virtual IP or behind the load balancer.
    Ask {
        from: usize,
        to: usize,
    },
    StopStore(usize),
    Crash(usize),
    Destroy(usize),
    DeclareLost {
        host: usize,
        lost: usize,
    },
    /// Adds an empty host to the cluster of `leader`. The log of `lagging` misses the change.
    Join {
        leader: usize,
        new: usize,
        replaces: Option<usize>,
        lagging: Option<usize>,
    },
}

/// Where a restore finds its records.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Source {
    OwnDirectory,
    FirstBackup,
    BackupOf(usize),
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Fate {
    Delivered,
    Lost,
    Late,
}

fn peer(host: usize) -> Peer {
    Peer { name: host.to_string(), address: Ipv4Addr::from_bits(host as u32) }
}

fn peers(hosts: &BTreeSet<usize>) -> BTreeSet<Peer> {
    hosts.iter().copied().map(peer).collect()
}

fn host_of(peer: &Peer) -> usize {
    peer.address.to_bits() as usize
}

fn generation(start_revision: u64) -> Generation {
    Generation { id: start_revision.to_string(), origin: String::new(), start_revision }
}

fn is_majority(hosts: &BTreeSet<usize>, of: &BTreeSet<usize>) -> bool {
    2 * hosts.intersection(of).count() > of.len()
}

impl Master {
    fn start(host: usize, records: Records) -> Arc<Master> {
        Arc::new(Master {
            own: records.announcement(peer(host)),
            records,
            learned: None,
            late_response: None,
        })
    }

    fn cluster(&self) -> u64 {
        self.records.cluster.start_revision
    }

    fn runs_store(&self) -> bool {
        self.records.pending().is_none() && !self.own.has_stopped
    }

    fn backup(&self) -> Records {
        Records { last_superseded: None, ..self.records.clone() }
    }

    fn succession(&self) -> Option<&Succession> {
        self.learned.as_ref().or(self.records.succession.as_ref())
    }

    fn hosts_to_tell(&self) -> Vec<usize> {
        let Some(succession) = self.succession() else { return Vec::new() };
        succession.to_tell(&self.own).into_iter().map(host_of).collect()
    }
}

impl State {
    fn master(&self, host: usize) -> Option<&Master> {
        self.hosts[host].as_deref()
    }

    fn master_mut(&mut self, host: usize) -> Option<&mut Master> {
        self.hosts[host].as_mut().map(Arc::make_mut)
    }

    fn masters(&self) -> impl Iterator<Item = (usize, &Master)> {
        (0..self.hosts.len()).filter_map(|host| Some((host, self.master(host)?)))
    }

    /// Returns the hosts that run a store of `cluster`.
    fn stores(&self, cluster: u64) -> BTreeSet<usize> {
        let running = self.masters().filter(|(_, master)| master.cluster() == cluster && master.runs_store());
        running.map(|(host, _)| host).collect()
    }

    /// Returns the clusters that can commit, earliest first.
    fn committing(&self) -> Vec<u64> {
        let clusters = self.voters.keys().copied();
        clusters.filter(|cluster| is_majority(&self.stores(*cluster), &self.voters[cluster])).collect()
    }

    fn is_split(&self) -> bool {
        self.committing().len() > 1
    }

    /// Returns whether the assumptions of ADR 22 hold. A destroyed directory may have been the only one in a majority
    /// that could have told a restore what it did not know.
    fn is_within_assumptions(&self) -> bool {
        let may_have_lost_witness = self.has_destroyed_directory && self.has_uninformed_restore;
        !self.has_false_declaration && !may_have_lost_witness
    }

    fn join(
        &mut self,
        leader: usize,
        new: usize,
        replaces: Option<usize>,
        lagging: Option<usize>,
    ) -> Option<()> {
        let cluster = self.master(leader)?.cluster();
        self.hosts[new] = Some(Master::start(new, self.master(leader)?.backup()));
        let mut voters = self.voters[&cluster].clone();
        voters.insert(new);
        voters.retain(|host| Some(*host) != replaces);
        let mut informed = self.stores(cluster);
        informed.retain(|host| Some(*host) != lagging);
        if !is_majority(&informed, &self.voters[&cluster]) || !is_majority(&informed, &voters) {
            return None;
        }
        for host in informed {
            let master = self.master_mut(host)?;
            master.records.masters = peers(&voters);
            master.own.voters = [peers(&voters)].into();
        }
        self.has_uninformed_restore |= self.voters.keys().any(|other| *other > cluster);
        self.voters.insert(cluster, voters);
        self.faults += 1;
        Some(())
    }
}

impl Restores {
    fn first_backup(&self) -> Records {
        let masters = (0..self.0.voters).map(peer).collect();
        Records { cluster: generation(0), masters, succession: None, last_superseded: None }
    }

    fn restore(&self, state: &mut State, host: usize, source: Source, start: u64) -> Option<()> {
        let mut records = match source {
            Source::OwnDirectory => state.master(host)?.records.clone(),
            Source::FirstBackup => self.first_backup(),
            Source::BackupOf(other) => state.master(other)?.backup(),
        };
        if start <= records.latest_start() {
            return None;
        }
        if !self.0.has(Rule::RestoreAwaitsKnownSuccessors) {
            records.last_superseded = None;
        }
        if !self.0.has(Rule::RestoreInheritsTheWait) {
            records.succession = None;
        }
        let succession = records.plan_successor(records.final_voters(None), &[], start).ok()?;
        let known = &succession.pending.as_ref()?.voters;
        state.has_uninformed_restore |= state.voters.values().any(|voters| !known.contains(&peers(voters)));
        records.cluster = generation(start);
        records.masters = [peer(host)].into();
        records.succession = Some(succession);
        state.hosts[host] = Some(Master::start(host, records));
        state.voters.insert(start, [host].into());
        self.end_round(state, host, Round::default())
    }

    fn hear(&self, state: &mut State, host: usize, other: &Announcement) -> Option<()> {
        if let Some(superseded) = state.master(host)?.own.superseded_after(other) {
            let master = state.master_mut(host)?;
            if self.0.has(Rule::SuccessorIsSaved) {
                master.records.last_superseded = Some(superseded.clone());
            }
            master.own.superseded = Some(superseded);
        }
        Some(())
    }

    /// Delivers the announcement of `from` to `to`, and returns the response.
    fn tell(&self, state: &mut State, from: usize, to: usize) -> Option<Announcement> {
        let sender = state.hosts[from].clone()?;
        self.hear(state, to, &sender.own)?;
        let mut response = state.master(to)?.own.clone();
        if !self.0.has(Rule::ConfirmationFollowsStop) {
            response.has_stopped = true;
        }
        if !self.0.has(Rule::ConfirmationNamesVoters) {
            response.voters.clear();
        }
        if !self.0.has(Rule::ConfirmationNamesRivals)
            && let Some(superseded) = &mut response.superseded
        {
            superseded.voters.clear();
        }
        Some(response)
    }

    /// Ends a round in which only one former master has responded.
    fn receive(&self, state: &mut State, host: usize, response: Announcement) -> Option<()> {
        self.hear(state, host, &response)?;
        let replies = vec![(response.master.clone(), Reply::Announced(Box::new(response)))];
        self.end_round(state, host, Round { replies, at_endpoint: Vec::new() })
    }

    fn ask(&self, state: &mut State, from: usize, to: usize) -> Option<()> {
        let other = state.hosts[to].clone()?;
        self.hear(state, from, &other.own)?;
        let asker = state.master(from)?;
        if !other.runs_store() || asker.succession().is_none() || asker.own.superseded.is_some() {
            return Some(());
        }
        let rule =
            if asker.runs_store() { Rule::ClusterAtEndpointIsTold } else { Rule::MasterAtEndpointIsNotLost };
        if self.0.has(rule) {
            self.end_round(state, from, Round { replies: Vec::new(), at_endpoint: vec![other.own.clone()] })?;
        }
        if let Some(pending) = state.master(from)?.records.pending()
            && pending.stopped.contains(&other.own.master.address)
        {
            state.has_counted_running_master = true;
        }
        Some(())
    }

    fn end_round(&self, state: &mut State, host: usize, round: Round) -> Option<()> {
        let master = state.master_mut(host)?;
        match master.records.phase() {
            Phase::Waiting => {
                master.records.succession.as_mut()?.advance(&master.own, &round);
            }
            Phase::Serving => {
                let mut succession = master.succession()?.clone();
                succession.find_running(&master.own.cluster, &round);
                if master.succession() != Some(&succession) {
                    master.learned = Some(succession);
                }
            }
            Phase::Superseded => {}
        }
        Some(())
    }

    fn stop_store_if_superseded(&self, state: &mut State, host: usize) -> Option<()> {
        let own = &state.master(host)?.own;
        if own.superseded.is_some() && !own.has_stopped {
            let master = state.master_mut(host)?;
            master.own.voters = master.records.final_voters(None);
            master.own.has_stopped = true;
            master.learned = None;
            master.late_response = None;
        }
        Some(())
    }

    /// Runs one round of the master of `host`, if it has one, without losing a message.
    fn run_round(&self, state: &mut State, host: usize, endpoint: Option<usize>) {
        self.stop_store_if_superseded(state, host);
        let Some(master) = state.hosts[host].clone() else { return };
        if master.own.has_stopped {
            return;
        }
        self.end_round(state, host, Round::default());
        for to in master.records.masters.iter().map(host_of).chain(endpoint) {
            self.ask(state, host, to);
        }
        if master.runs_store() && !self.0.has(Rule::ServingClusterKeepsTelling) {
            return;
        }
        for to in master.hosts_to_tell() {
            if let Some(response) = self.tell(state, host, to) {
                self.receive(state, host, response);
            }
        }
    }

    /// Returns whether `goal` is reached once the faults end. The load balancer leads to the earliest cluster that can
    /// commit, which is the worst case: that cluster learns nothing by asking there.
    fn settles(&self, state: &State, goal: fn(&State) -> bool) -> bool {
        let mut state = state.clone();
        for _ in 0..ROUNDS_TO_SETTLE {
            if goal(&state) {
                return true;
            }
            let endpoint = state.committing().first().and_then(|cluster| {
                state.stores(*cluster).intersection(&state.voters[cluster]).next().copied()
            });
            for host in 0..state.hosts.len() {
                self.run_round(&mut state, host, endpoint);
            }
        }
        goal(&state)
    }

    fn add_restores(&self, state: &State, actions: &mut Vec<Action>) {
        for start in (1..=self.0.terms).filter(|start| !state.voters.contains_key(start)) {
            for host in 0..state.hosts.len() {
                // The first voters are interchangeable, so n restores need only n of them.
                if (start as usize..self.0.voters).contains(&host) {
                    continue;
                }
                if state.hosts[host].is_some() {
                    actions.push(Action::Restore { host, source: Source::OwnDirectory, start });
                    continue;
                }
                actions.push(Action::Restore { host, source: Source::FirstBackup, start });
                for (other, _) in state.masters().filter(|(_, master)| master.runs_store()) {
                    actions.push(Action::Restore { host, source: Source::BackupOf(other), start });
                }
            }
        }
    }

    fn add_joins(&self, state: &State, actions: &mut Vec<Action>) {
        for cluster in state.committing() {
            let voters = &state.voters[&cluster];
            let Some(leader) = state.stores(cluster).intersection(voters).next().copied() else { continue };
            let choices: Vec<Option<usize>> = voters.iter().copied().map(Some).chain([None]).collect();
            for new in (0..state.hosts.len()).filter(|host| state.hosts[*host].is_none()) {
                for &replaces in &choices {
                    actions.extend(choices.iter().map(|&lagging| Action::Join {
                        leader,
                        new,
                        replaces,
                        lagging,
                    }));
                }
            }
        }
    }

    fn add_requests(&self, state: &State, from: usize, master: &Master, actions: &mut Vec<Action>) {
        for to in master.hosts_to_tell() {
            actions.push(Action::Tell { from, to, response: Fate::Delivered });
            actions.push(Action::Tell { from, to, response: Fate::Lost });
            if state.faults < self.0.faults && master.records.phase() == Phase::Waiting {
                actions.push(Action::Tell { from, to, response: Fate::Late });
            }
        }
        for (to, other) in state.masters() {
            if to != from && (other.runs_store() || master.records.masters.contains(&other.own.master)) {
                actions.push(Action::Ask { from, to });
            }
        }
    }
}

impl Model for Restores {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let voters = 0..self.0.voters;
        let masters = voters.clone().map(|host| Some(Master::start(host, self.first_backup())));
        let hosts = masters.chain([None]).collect();
        vec![State { hosts, voters: [(0, voters.collect())].into(), ..State::default() }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        let may_fail = state.faults < self.0.faults;
        self.add_restores(state, actions);
        if may_fail {
            self.add_joins(state, actions);
            actions.extend(state.masters().map(|(host, _)| Action::Destroy(host)));
        }
        for (host, master) in state.masters() {
            actions.push(Action::Crash(host));
            if master.own.has_stopped {
                continue;
            }
            if master.own.superseded.is_some() {
                actions.push(Action::StopStore(host));
            } else if master.records.phase() == Phase::Waiting {
                for lost in master.hosts_to_tell() {
                    if may_fail || state.hosts[lost].is_none() {
                        actions.push(Action::DeclareLost { host, lost });
                    }
                }
            }
            // A round waits for its responses, so the next one cannot overtake it.
            if master.late_response.is_some() {
                actions.push(Action::ReceiveLate(host));
            } else {
                self.add_requests(state, host, master, actions);
            }
        }
    }

    fn next_state(&self, before: &State, action: Action) -> Option<State> {
        let mut state = before.clone();
        match action {
            Action::Restore { host, source, start } => self.restore(&mut state, host, source, start)?,
            Action::Tell { from, to, response: fate } => {
                let response = self.tell(&mut state, from, to)?;
                match fate {
                    Fate::Delivered => self.receive(&mut state, from, response)?,
                    // Only a confirmation can do harm by being out of date.
                    Fate::Late if response.has_stopped => {
                        state.faults += 1;
                        state.master_mut(from)?.late_response = Some(response);
                    }
                    Fate::Late | Fate::Lost => {}
                }
            }
            Action::ReceiveLate(host) => {
                let response = state.master_mut(host)?.late_response.take()?;
                self.receive(&mut state, host, response)?;
            }
            Action::Ask { from, to } => self.ask(&mut state, from, to)?,
            Action::StopStore(host) => self.stop_store_if_superseded(&mut state, host)?,
            Action::Crash(host) => {
                state.hosts[host] = Some(Master::start(host, state.master(host)?.records.clone()));
                self.stop_store_if_superseded(&mut state, host)?;
            }
            Action::Destroy(host) => {
                state.faults += 1;
                state.has_destroyed_directory = true;
                state.hosts[host] = None;
            }
            Action::DeclareLost { host, lost } => {
                let pending = state.master_mut(host)?.records.succession.as_mut()?.pending.as_mut()?;
                pending.declare_lost(&[peer(lost).name]).ok()?;
                if state.hosts[lost].is_some() {
                    state.faults += 1;
                    state.has_false_declaration = true;
                }
                self.end_round(&mut state, host, Round::default())?;
            }
            Action::Join { leader, new, replaces, lagging } => state.join(leader, new, replaces, lagging)?,
        }
        (state != *before).then_some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let mut properties = vec![
            Property::always("only one cluster can commit", |_, state: &State| {
                !state.is_within_assumptions() || !state.is_split()
            }),
            Property::always("a split ends once messages arrive", |model: &Restores, state: &State| {
                model.settles(state, |state| !state.is_split())
            }),
            Property::always(
                "without faults, the latest restore comes to serve",
                |model: &Restores, state: &State| {
                    state.faults > 0
                        || model
                            .settles(state, |state| state.committing().last() == state.voters.keys().last())
                },
            ),
            Property::always("a master that is found running does not count", |_, state: &State| {
                !state.has_counted_running_master
            }),
            Property::sometimes("the last of all restores serves", |model: &Restores, state: &State| {
                state.voters.len() as u64 > model.0.terms && state.committing() == [model.0.terms]
            }),
        ];
        // These two show that each assumption is needed. Five voters would need more faults for them.
        if self.0.faults >= 2 && self.0.voters <= 3 {
            properties.push(Property::sometimes("a false declaration causes a split", |_, state: &State| {
                state.is_split() && !state.has_destroyed_directory
            }));
            properties
                .push(Property::sometimes("a destroyed directory causes a split", |_, state: &State| {
                    state.is_split() && !state.has_false_declaration
                }));
        }
        properties
    }
}
