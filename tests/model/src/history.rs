//! Bootstrap, lost data directories and replacement.
//!
//! Time plays no part, so no promises are made. A request and its reply are one step, because a reply that is late
//! changes nothing that a late request would not, except across the loss of a directory. Votes and acknowledgments
//! are therefore kept after their sender has lost its data, and a leader that loses its own leaves an append in flight.

use std::collections::BTreeSet;
use std::time::Duration;

use stateright::{Model, Property};
use store_api::{MemberId, Term};
use store_election::{Addressee, Ballot, Incarnation, Voter, founding_voters, is_quorum};
use store_env::BootInstant;

use crate::{Bounds, Rule};

/// The most entries in a log, after the initial membership: enough to name, remove and add in one term.
const ENTRIES_MAX: usize = 4;
const VOTERS_MAX: usize = 5;

/// The named incarnation of each voter.
type Names = [Option<Incarnation>; VOTERS_MAX];

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Entry {
    term: Term,
    /// A new membership. The first entry of a term has none, and stands for a client's write.
    names: Option<Names>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Role {
    Follower,
    /// Whose votes it has.
    Candidate([bool; VOTERS_MAX]),
    /// The length of each member's matching log, and of the committed one.
    Leader {
        matched: [usize; VOTERS_MAX],
        committed: usize,
    },
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Member {
    voter: Voter,
    role: Role,
    log: Vec<Entry>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Append {
    leader: Ballot,
    to: usize,
    addressee: Addressee,
    log: Vec<Entry>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct State {
    members: Vec<Member>,
    in_flight: Option<Append>,
    wipes: u8,
    /// What an observer has seen: the longest committed log, and the terms that have had a leader.
    committed: Vec<Entry>,
    led: BTreeSet<Term>,
    has_lost_entry: bool,
    has_second_leader: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    Campaign(usize),
    RequestVote {
        from: usize,
        to: usize,
    },
    Replicate {
        from: usize,
        to: usize,
    },
    Name(usize),
    Remove {
        by: usize,
        member: usize,
    },
    Add {
        by: usize,
        member: usize,
    },
    /// The member loses its data directory, with an append to another in flight if it leads.
    Wipe {
        member: usize,
        appending_to: Option<usize>,
    },
    DeliverLate,
}

pub(crate) struct History(pub(crate) Bounds);

fn id(index: usize) -> MemberId {
    MemberId(index as u64 + 1)
}

fn index(id: MemberId) -> usize {
    id.0 as usize - 1
}

impl Member {
    fn empty(index: usize, incarnation: u8) -> Member {
        let incarnation = Incarnation(incarnation.into());
        let voter = Voter::start(id(index), incarnation, None, Duration::ZERO, BootInstant(0));
        Member { voter, role: Role::Follower, log: Vec::new() }
    }

    fn term(&self) -> Term {
        self.voter.ballot().term
    }

    /// Returns the latest membership, or `None` in a cluster that is being founded.
    fn names(&self) -> Option<Names> {
        self.log.iter().rev().find_map(|entry| entry.names)
    }

    fn last(&self) -> (Option<Term>, usize) {
        (self.log.last().map(|entry| entry.term), self.log.len())
    }

    fn vote(&mut self, ballot: Ballot) {
        if ballot != self.voter.ballot() {
            self.voter.begin_vote(ballot, false);
            self.voter.finish_vote();
            self.role = Role::Follower;
        }
    }

    /// Returns whether it leads and has committed all of its log, so that it may change the membership.
    fn is_settled(&self) -> bool {
        matches!(self.role, Role::Leader { committed, .. } if committed == self.log.len() && committed < ENTRIES_MAX)
    }
}

impl History {
    fn has_quorum(&self, member: &Member, counts: impl Fn(usize) -> bool) -> bool {
        let all = 0..self.0.voters;
        let voters = match member.names() {
            Some(names) => vec![all.filter(|at| names[*at].is_some()).map(id).collect()],
            None if self.0.has(Rule::UnanimousFounding) => founding_voters(all.map(id).collect()),
            None => vec![all.map(id).collect()],
        };
        is_quorum(&voters, |voter| counts(index(voter)))
    }

    fn campaign(&self, state: &mut State, at: usize) -> Option<()> {
        let member = &mut state.members[at];
        if let Some(names) = member.names() {
            member.voter.check_addressee(Addressee::Named(names[at]?)).ok()?;
        }
        member.vote(Ballot { term: Term(member.term().0 + 1), member: id(at) });
        member.role = Role::Candidate(std::array::from_fn(|voter| voter == at));
        Some(())
    }

    fn request_vote(&self, state: &mut State, from: usize, to: usize) -> Option<()> {
        let (ballot, last) = (state.members[from].voter.ballot(), state.members[from].last());
        let addressee = match state.members[from].names() {
            Some(names) => Addressee::Named(names[to]?),
            None => Addressee::Founder,
        };
        let voter = &mut state.members[to];
        let rule =
            if addressee == Addressee::Founder { Rule::FreshFoundingTerm } else { Rule::AddressedVotes };
        if self.0.has(rule) {
            voter.voter.check_candidate(addressee, ballot.term).ok()?;
        }
        if last < voter.last() || (ballot.term <= voter.term() && ballot != voter.voter.ballot()) {
            return None;
        }
        voter.vote(ballot);
        let Role::Candidate(votes) = &mut state.members[from].role else { return None };
        votes[to] = true;
        let votes = *votes;
        if self.has_quorum(&state.members[from], |voter| votes[voter]) {
            state.has_second_leader |= !state.led.insert(ballot.term);
            let leader = &mut state.members[from];
            leader.role = Role::Leader { matched: [0; VOTERS_MAX], committed: 0 };
            leader.log.push(Entry { term: ballot.term, names: None });
        }
        (state.members[from].log.len() <= ENTRIES_MAX).then_some(())
    }

    /// Returns the append that a leader sends, after it has met a member that has no name.
    fn append(state: &mut State, from: usize, to: usize) -> Option<Append> {
        let reported = state.members[to].voter.incarnation();
        let leader = &mut state.members[from];
        let addressee = match leader.names() {
            Some(names) => Addressee::Named(names[to]?),
            None => {
                leader.voter.introduce(leader.term(), id(to), reported);
                Addressee::Introduced(leader.voter.introduced(leader.term(), id(to))?)
            }
        };
        Some(Append { leader: leader.voter.ballot(), to, addressee, log: leader.log.clone() })
    }

    fn deliver(&self, state: &mut State, append: Append) -> Option<()> {
        let follower = &mut state.members[append.to];
        if self.0.has(Rule::AddressedAppends) {
            follower.voter.check_addressee(append.addressee).ok()?;
        }
        if append.leader.term < follower.term() {
            return None;
        }
        follower.vote(append.leader);
        if !follower.log.starts_with(&append.log) {
            follower.log = append.log;
        }
        Some(())
    }

    fn replicate(&self, state: &mut State, from: usize, to: usize) -> Option<()> {
        let append = History::append(state, from, to)?;
        self.deliver(state, append)?;
        let leader = &mut state.members[from];
        let (term, length) = (leader.term(), leader.log.len());
        let Role::Leader { mut matched, mut committed } = leader.role else { return None };
        matched[to] = length;
        let is_committed = |count: &usize| {
            leader.log[count - 1].term == term
                && self.has_quorum(leader, |at| at == from || matched[at] >= *count)
        };
        committed = (committed + 1..=length).rfind(is_committed).unwrap_or(committed);
        leader.role = Role::Leader { matched, committed };
        let log = &leader.log[..committed];
        if log.starts_with(&state.committed) {
            state.committed = log.to_vec();
        } else if !state.committed.starts_with(log) {
            state.has_lost_entry = true;
        }
        Some(())
    }

    fn change(state: &mut State, by: usize, names: Names) {
        let leader = &mut state.members[by];
        leader.log.push(Entry { term: leader.term(), names: Some(names) });
    }
}

impl Model for History {
    type State = State;
    type Action = Step;

    fn init_states(&self) -> Vec<State> {
        vec![State {
            members: (0..self.0.voters).map(|index| Member::empty(index, 0)).collect(),
            in_flight: None,
            wipes: 0,
            committed: Vec::new(),
            led: BTreeSet::new(),
            has_lost_entry: false,
            has_second_leader: false,
        }]
    }

    fn actions(&self, state: &State, steps: &mut Vec<Step>) {
        steps.extend(state.in_flight.as_ref().map(|_| Step::DeliverLate));
        for (at, member) in state.members.iter().enumerate() {
            let may_wipe = state.wipes < self.0.faults;
            if member.term().0 < self.0.terms {
                steps.push(Step::Campaign(at));
            }
            if may_wipe {
                steps.push(Step::Wipe { member: at, appending_to: None });
            }
            if member.is_settled() && member.names().is_none() {
                steps.push(Step::Name(at));
            }
            for to in (0..self.0.voters).filter(|to| *to != at) {
                match member.role {
                    Role::Follower => {}
                    Role::Candidate(_) => steps.push(Step::RequestVote { from: at, to }),
                    Role::Leader { .. } => {
                        steps.push(Step::Replicate { from: at, to });
                        steps.extend(may_wipe.then_some(Step::Wipe { member: at, appending_to: Some(to) }));
                    }
                }
                let Some(names) = member.names().filter(|_| member.is_settled()) else { continue };
                match names[to] {
                    None => steps.push(Step::Add { by: at, member: to }),
                    Some(named) if named != state.members[to].voter.incarnation() => {
                        steps.push(Step::Remove { by: at, member: to });
                    }
                    Some(_) => {}
                }
            }
        }
    }

    fn next_state(&self, before: &State, step: Step) -> Option<State> {
        let mut state = before.clone();
        match step {
            Step::Campaign(at) => self.campaign(&mut state, at)?,
            Step::RequestVote { from, to } => self.request_vote(&mut state, from, to)?,
            Step::Replicate { from, to } => self.replicate(&mut state, from, to)?,
            Step::Name(by) => {
                let leader = &state.members[by];
                let names = std::array::from_fn(|at| leader.voter.introduced(leader.term(), id(at)));
                History::change(&mut state, by, names);
            }
            // The replacement keeps the member ID, which a real one does not. That can only make matters worse.
            Step::Remove { by, member } | Step::Add { by, member } => {
                let mut names = state.members[by].names()?;
                names[member] = names[member].is_none().then(|| state.members[member].voter.incarnation());
                if let Role::Leader { matched, .. } = &mut state.members[by].role {
                    matched[member] = 0;
                }
                History::change(&mut state, by, names);
            }
            Step::Wipe { member, appending_to } => {
                if let Some(to) = appending_to {
                    state.in_flight = Some(History::append(&mut state, member, to)?);
                }
                state.wipes += 1;
                state.members[member] = Member::empty(member, state.wipes);
            }
            Step::DeliverLate => {
                let append = state.in_flight.take()?;
                self.deliver(&mut state, append)?;
            }
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("committed entries are never lost", |_, state: &State| !state.has_lost_entry),
            Property::always("a term has one leader", |_, state: &State| !state.has_second_leader),
            Property::sometimes("a member that lost its data is replaced", |_, state: &State| {
                state.committed.iter().filter(|entry| entry.names.is_some()).count() == 3
            }),
        ]
    }
}
