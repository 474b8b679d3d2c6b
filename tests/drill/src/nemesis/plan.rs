//! The kinds of fault, and the choice of their victims. This module only decides; [`super`] acts.

use std::fmt::{self, Display, Formatter};
use std::num::NonZeroU32;
use std::str::FromStr;

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use testbed::Link;
use testbed::peer_links::{Bandwidth, ChunkState};

use crate::coverage::State;
use crate::names::{self, UnknownName};

/// The rates in Mbit/s from which the seed picks that of a thin link.
const THIN_RATES: [u32; 3] = [4, 8, 20];

/// A kind of fault. [`Nemesis::ALL`] describes each.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the table is the documentation")]
pub enum Nemesis {
    Kill,
    Pause,
    Restart,
    Isolate,
    Partition,
    Majority,
    OneWay,
    Ring,
    Flapping,
    Delay,
    Clock,
    Member,
    Compact,
    SlowDisk,
    FullDisk,
    DiskError,
    Corrupt,
    Transfer,
    KillMajority,
    KillAll,
    PowerCut,
    SlowDisks,
    HeavyTail,
    Hold,
    ThinLink,
    ThinLinks,
}

impl Nemesis {
    /// Every nemesis, with its name and what it does.
    pub const ALL: [(Nemesis, &str, &str); 26] = [
        (Nemesis::Kill, "kill", "SIGKILL"),
        (Nemesis::Pause, "pause", "SIGSTOP"),
        (Nemesis::Restart, "restart", "SIGTERM and restart"),
        (Nemesis::Isolate, "isolate", "cut off"),
        (Nemesis::Partition, "partition", "partition"),
        (Nemesis::Majority, "majority", "split off a minority"),
        (Nemesis::OneWay, "one-way", "one-way partition"),
        (Nemesis::Ring, "ring", "ring partition"),
        (Nemesis::Flapping, "flapping", "flapping links"),
        (Nemesis::Delay, "delay", "75 ms peer delay"),
        (Nemesis::Clock, "clock", "strobe the wall clock"),
        (Nemesis::Member, "member", "wipe and replace"),
        (Nemesis::Compact, "compact", "compact every 200 ms"),
        (Nemesis::SlowDisk, "slow-disk", "200 ms fsync"),
        (Nemesis::FullDisk, "full-disk", "ENOSPC"),
        (Nemesis::DiskError, "disk-error", "EIO"),
        (Nemesis::Corrupt, "corrupt", "flip a WAL bit and kill"),
        (Nemesis::Transfer, "transfer", "hand over the leadership"),
        (Nemesis::KillMajority, "kill-majority", "SIGKILL a majority"),
        (Nemesis::KillAll, "kill-all", "SIGKILL all"),
        (Nemesis::PowerCut, "power-cut", "cut the power of all"),
        (Nemesis::SlowDisks, "slow-disks", "200 ms fsync everywhere"),
        (Nemesis::HeavyTail, "heavy-tail", "peer delays of 5 ms to 10 s"),
        (Nemesis::Hold, "hold", "hold and release traffic"),
        (Nemesis::ThinLink, "thin-link", "large values on a thin link"),
        (Nemesis::ThinLinks, "thin-links", "large values on thin links"),
    ];

    /// Returns the states that the nemesis aims at in the proxy between the members.
    pub(crate) fn link_states(self) -> &'static [State] {
        match self {
            Nemesis::HeavyTail => {
                &[State::Chunk(ChunkState::DelayedOneSecond), State::Chunk(ChunkState::DelayedFiveSeconds)]
            }
            Nemesis::Hold => &[State::Chunk(ChunkState::Released), State::Chunk(ChunkState::ReleasedInStage)],
            Nemesis::ThinLink | Nemesis::ThinLinks => &[State::Chunk(ChunkState::Queued)],
            _ => &[],
        }
    }

    /// Returns whether the nemesis can keep messages waiting in the proxy for longer than an election timeout.
    pub(crate) fn stalls_links(self) -> bool {
        !self.link_states().is_empty()
    }

    /// Returns what the nemesis takes control of.
    fn controls(self) -> &'static [Control] {
        use Nemesis::*;
        match self {
            Delay | HeavyTail => &[Control::Latency],
            Hold => &[Control::Links, Control::Latency],
            ThinLink | ThinLinks => &[Control::Bandwidth],
            SlowDisk | SlowDisks => &[Control::Disks],
            Clock => &[Control::Clocks],
            Compact => &[Control::History],
            Isolate | Partition | Majority | OneWay | Ring | Flapping => &[Control::Links],
            Kill | KillMajority | KillAll | Pause | Restart | Member | Corrupt | Transfer => {
                &[Control::Processes]
            }
            PowerCut => &[Control::Processes, Control::Disks],
            // The fault begins with a sync, which a member that is cut off may never make.
            FullDisk | DiskError => &[Control::Processes, Control::Disks, Control::Links],
        }
    }

    fn entry(self) -> (Nemesis, &'static str, &'static str) {
        Nemesis::ALL[self as usize]
    }

    /// Returns the name on the command line.
    pub fn name(self) -> &'static str {
        self.entry().1
    }
}

impl FromStr for Nemesis {
    type Err = UnknownName;

    fn from_str(name: &str) -> Result<Nemesis, UnknownName> {
        names::find("nemesis", &Nemesis::ALL.map(|entry| (entry.0, entry.1)), name)
    }
}

/// What only one nemesis can control at a time, in the order in which overlapping faults begin: first those that need a
/// cluster that serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Control {
    Disks,
    Latency,
    Bandwidth,
    Clocks,
    History,
    Links,
    Processes,
}

/// One nemesis, or several that are in effect at once, written as `slow-disks+kill`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Combination(Vec<Nemesis>);

/// Why a name is no [`Combination`].
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidCombination {
    /// A part is not a nemesis.
    #[error(transparent)]
    Unknown(#[from] UnknownName),
    /// Two parts control the same thing.
    #[error(
        "{0} and {1} cannot overlap; combine at most one fault each of processes, disks, links, latency and bandwidth"
    )]
    Conflict(&'static str, &'static str),
}

impl Combination {
    /// Returns every nemesis alone, and the overlaps that hurt most: a failure on a cluster that is already impaired.
    pub fn all() -> Vec<Combination> {
        use Nemesis::*;
        let overlaps: [&[Nemesis]; 6] = [
            &[SlowDisks, Kill],
            &[SlowDisks, Isolate],
            &[SlowDisks, Delay, Pause],
            &[Delay, PowerCut],
            &[Partition, Kill],
            &[Flapping, KillAll],
        ];
        let alone = Nemesis::ALL.map(|entry| Combination(vec![entry.0]));
        alone.into_iter().chain(overlaps.map(|overlap| Combination(overlap.to_vec()))).collect()
    }

    /// Returns the nemeses in the order in which they begin.
    pub fn nemeses(&self) -> &[Nemesis] {
        &self.0
    }
}

impl FromStr for Combination {
    type Err = InvalidCombination;

    fn from_str(name: &str) -> Result<Combination, InvalidCombination> {
        let mut nemeses: Vec<Nemesis> = Vec::new();
        for part in name.split('+') {
            let nemesis: Nemesis = part.parse()?;
            let conflicts =
                |other: &&Nemesis| other.controls().iter().any(|one| nemesis.controls().contains(one));
            if let Some(other) = nemeses.iter().find(conflicts) {
                return Err(InvalidCombination::Conflict(other.name(), nemesis.name()));
            }
            nemeses.push(nemesis);
        }
        nemeses.sort_by_key(|nemesis| nemesis.controls()[0]);
        Ok(Combination(nemeses))
    }
}

impl Display for Combination {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.iter().map(|nemesis| nemesis.name()).collect::<Vec<_>>().join("+"))
    }
}

/// The shapes of a partition.
#[derive(Clone, Copy, Debug)]
enum Shape {
    Isolate(usize),
    /// The member receives nothing.
    Deaf(usize),
    /// The member's messages are lost.
    Mute(usize),
    OneLink(usize, usize),
    OneWay(usize, usize),
    Everything,
}

impl Shape {
    fn links(self, members: usize) -> Vec<Link> {
        links_where(members, |from, to| match self {
            Shape::Isolate(member) => from == member || to == member,
            Shape::Deaf(member) => to == member,
            Shape::Mute(member) => from == member,
            Shape::OneLink(a, b) => (from, to) == (a, b) || (from, to) == (b, a),
            Shape::OneWay(a, b) => (from, to) == (a, b),
            Shape::Everything => true,
        })
    }

    fn describe(self, name: impl Fn(usize) -> String) -> (Vec<usize>, String) {
        match self {
            Shape::Isolate(member) => (vec![member], format!("cut off {}", name(member))),
            Shape::Deaf(member) => (vec![member], format!("drop all traffic to {}", name(member))),
            Shape::Mute(member) => (vec![member], format!("drop all traffic from {}", name(member))),
            Shape::OneLink(a, b) => (vec![a, b], format!("cut the link between {} and {}", name(a), name(b))),
            Shape::OneWay(a, b) => (vec![a, b], format!("drop traffic from {} to {}", name(a), name(b))),
            Shape::Everything => (Vec::new(), "cut every link".to_owned()),
        }
    }
}

fn links_where(nodes: usize, is_cut: impl Fn(usize, usize) -> bool) -> Vec<Link> {
    let all = (0..nodes).flat_map(|from| (0..nodes).map(move |to| (from, to)));
    all.filter(|(from, to)| from != to && is_cut(*from, *to)).collect()
}

/// Returns the links that separate `side` from the other nodes.
pub fn separate(nodes: usize, side: &[usize]) -> Vec<Link> {
    links_where(nodes, |from, to| side.contains(&from) != side.contains(&to))
}

/// Returns `member` and the members that it can exchange messages with.
fn neighbors(members: usize, links: &[Link], member: usize) -> impl Iterator<Item = usize> {
    (0..members).filter(move |other| !links.contains(&(member, *other)) && !links.contains(&(*other, member)))
}

/// Returns the members that cannot reach a member that has a quorum.
fn minorities(members: usize, links: &[Link]) -> Vec<usize> {
    let has_quorum = |member: usize| neighbors(members, links, member).count() > members / 2;
    (0..members).filter(|member| !neighbors(members, links, *member).any(has_quorum)).collect()
}

/// What must hold while some faults are in effect together.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Expectation {
    /// The members that run but cannot reach a quorum.
    pub(crate) minority: Vec<usize>,
    /// Whether a quorum remains.
    pub(crate) has_quorum: bool,
}

impl Expectation {
    pub(crate) fn of(members: usize, plans: &[Plan]) -> Expectation {
        // The links that never work, and those that cannot be relied on. A member that is down has none.
        let (mut cut, mut unreliable, mut down) = (Vec::new(), Vec::new(), Vec::new());
        let mut has_failures = false;
        for plan in plans {
            let failed = plan.failed(members);
            let links =
                [plan.links.clone(), links_where(members, |a, b| failed.contains(&a) || failed.contains(&b))];
            has_failures |= !failed.is_empty();
            unreliable.extend(links.concat());
            if !matches!(
                plan.nemesis,
                Nemesis::Flapping | Nemesis::Hold | Nemesis::FullDisk | Nemesis::DiskError
            ) {
                cut.extend(links.concat());
                down.extend(failed.iter().copied());
            }
        }
        let has_quorum = (0..members).any(|member| {
            let group: Vec<usize> = neighbors(members, &unreliable, member).collect();
            // If members have failed as well, the only one that reaches a quorum may have too short a log to win.
            let is_connected =
                unreliable.iter().all(|(from, to)| !group.contains(from) || !group.contains(to));
            group.len() > members / 2 && (is_connected || !has_failures)
        });
        let mut minority = minorities(members, &cut);
        minority.retain(|member| !down.contains(member));
        Expectation { minority, has_quorum }
    }
}

/// Which packets a cut drops.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Direction {
    Both,
    Outbound,
}

impl From<bool> for Direction {
    fn from(is_one_way: bool) -> Direction {
        if is_one_way { Direction::Outbound } else { Direction::Both }
    }
}

/// One fault to inject. The indexes of workers follow those of the members.
#[derive(Clone, Debug)]
pub(crate) struct Plan {
    pub(crate) nemesis: Nemesis,
    pub(crate) victims: Vec<usize>,
    /// The links to block or to hold.
    pub(crate) links: Vec<Link>,
    pub(crate) bandwidth: Option<Bandwidth>,
    pub(crate) description: String,
}

impl Plan {
    /// Returns the members that are out of service until the fault is healed.
    pub(crate) fn failed(&self, members: usize) -> &[usize] {
        use Nemesis::*;
        match self.nemesis {
            Kill | KillMajority | Pause | Restart | Member | Corrupt | FullDisk | DiskError => &self.victims,
            // A bare majority returns at once, and must serve without the others.
            KillAll | PowerCut => &self.victims[members / 2 + 1..],
            _ => &[],
        }
    }

    /// Plans a cut between `side` and `others`, or all other nodes if that is empty.
    pub(crate) fn cut(names: &[String], side: Vec<usize>, others: &[usize], direction: Direction) -> Plan {
        let leaves = |from, to| {
            side.contains(&from) && !side.contains(&to) && (others.is_empty() || others.contains(&to))
        };
        let links = links_where(names.len(), |from, to| {
            leaves(from, to) || (direction == Direction::Both && leaves(to, from))
        });
        let list = |nodes: &[usize]| {
            nodes.iter().map(|node| names[*node].as_str()).collect::<Vec<_>>().join(" and ")
        };
        let description = match (direction, others) {
            (Direction::Both, []) => format!("cut off {}", list(&side)),
            (Direction::Both, _) => format!("cut off {} from {}", list(&side), list(others)),
            (Direction::Outbound, []) => format!("drop all traffic from {}", list(&side)),
            (Direction::Outbound, _) => format!("drop traffic from {} to {}", list(&side), list(others)),
        };
        Plan { nemesis: Nemesis::Isolate, victims: side, links, bandwidth: None, description }
    }

    /// Plans to hold the links that [`Plan::cut`] would block.
    pub(crate) fn hold(names: &[String], victim: usize, others: &[usize], direction: Direction) -> Plan {
        let peers = Vec::from_iter(others.iter().map(|other| names[*other].as_str()));
        let peers = if peers.is_empty() { "its peers".to_owned() } else { peers.join(" and ") };
        let (action, name) = (Nemesis::Hold.entry().2, &names[victim]);
        let description = match direction {
            Direction::Both => format!("{action} between {name} and {peers}"),
            Direction::Outbound => format!("{action} from {name} to {peers}"),
        };
        Plan { nemesis: Nemesis::Hold, description, ..Plan::cut(names, vec![victim], others, direction) }
    }

    /// Plans a limit on the bandwidth of `victim`, or of every member for [`Nemesis::ThinLinks`].
    pub(crate) fn thin(nemesis: Nemesis, names: &[String], victim: usize, mbit: NonZeroU32) -> Plan {
        let victims = if nemesis == Nemesis::ThinLinks { (0..names.len()).collect() } else { vec![victim] };
        let listed = Vec::from_iter(victims.iter().map(|victim| names[*victim].as_str()));
        let description = format!("{} of {mbit} Mbit/s: {}", nemesis.entry().2, listed.join(", "));
        let bandwidth = Some(Bandwidth { members: victims.clone(), mbit });
        Plan { nemesis, victims, links: Vec::new(), bandwidth, description }
    }

    /// Plans a fault that hits `victim`, or a group around it.
    pub(crate) fn new(nemesis: Nemesis, names: &[String], victim: usize, random: &mut StdRng) -> Plan {
        let (members, name) = (names.len(), |member: usize| names[member].clone());
        // All members in a random order that starts with the victim.
        let mut order: Vec<usize> = (0..members).map(|offset| (victim + offset) % members).collect();
        order[1..].shuffle(random);
        let other = order[1 % members];
        let shapes = [
            Shape::Deaf(victim),
            Shape::Mute(victim),
            Shape::OneWay(victim, other),
            Shape::OneWay(other, victim),
            Shape::Isolate(victim),
            Shape::OneLink(victim, other),
            Shape::Everything,
        ];
        let shaped = |shape: Shape| {
            let (victims, description) = shape.describe(name);
            let victims = if victims.is_empty() { order.clone() } else { victims };
            Plan { nemesis, victims, links: shape.links(members), bandwidth: None, description }
        };
        let (victims, links) = match nemesis {
            Nemesis::Isolate => return shaped(Shape::Isolate(victim)),
            Nemesis::OneWay => return shaped(shapes[random.random_range(0..4)]),
            Nemesis::Partition => return shaped(shapes[random.random_range(0..shapes.len())]),
            // A ring of three is fully connected, so one link is cut, which leaves two overlapping majorities.
            Nemesis::Ring if members <= 3 => return shaped(Shape::OneLink(victim, other)),
            Nemesis::Ring => {
                let position = |member| order.iter().position(|each| *each == member).unwrap_or(0);
                let is_far = |a, b| ![1, members - 1].contains(&position(a).abs_diff(position(b)));
                (order.clone(), links_where(members, is_far))
            }
            Nemesis::Majority => (order[..members / 2].to_vec(), separate(members, &order[..members / 2])),
            Nemesis::Flapping => (vec![victim], Shape::Isolate(victim).links(members)),
            Nemesis::KillMajority => (order[..=members / 2].to_vec(), Vec::new()),
            Nemesis::KillAll | Nemesis::PowerCut => {
                let returning: Vec<String> = order[..=members / 2].iter().copied().map(name).collect();
                let description = format!("{}, and start only {}", nemesis.entry().2, returning.join(", "));
                return Plan { nemesis, victims: order, links: Vec::new(), bandwidth: None, description };
            }
            Nemesis::Hold => return Plan::hold(names, victim, &[], Direction::Both),
            Nemesis::ThinLink | Nemesis::ThinLinks => {
                let mbit = NonZeroU32::new(THIN_RATES[random.random_range(0..THIN_RATES.len())]);
                return Plan::thin(nemesis, names, victim, mbit.expect("invariant: no rate is zero"));
            }
            Nemesis::Delay | Nemesis::HeavyTail | Nemesis::Compact | Nemesis::SlowDisks => {
                ((0..members).collect(), Vec::new())
            }
            _ => (vec![victim], Vec::new()),
        };
        let listed: Vec<String> = victims.iter().copied().map(name).collect();
        Plan {
            nemesis,
            victims,
            links,
            bandwidth: None,
            description: format!("{}: {}", nemesis.entry().2, listed.join(", ")),
        }
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;

    use super::*;

    #[test]
    fn isolated_masters_are_the_minority() {
        let check = |shape: Shape, expected: &[usize]| {
            assert_eq!(minorities(3, &shape.links(3)), expected, "{shape:?}")
        };
        check(Shape::Isolate(0), &[0]);
        check(Shape::Deaf(0), &[0]);
        check(Shape::Mute(0), &[0]);
        check(Shape::OneLink(0, 1), &[]);
        check(Shape::OneWay(0, 1), &[]);
        check(Shape::Everything, &[0, 1, 2]);
    }

    #[test]
    fn five_members_split_and_form_a_ring() {
        let names = ["a", "b", "c", "d", "e"].map(str::to_owned);
        let plan = |nemesis| Plan::new(nemesis, &names, 2, &mut StdRng::seed_from_u64(1));
        let minority = minorities(5, &plan(Nemesis::Majority).links);
        assert!(minority.len() == 2 && minority.contains(&2), "{minority:?}");
        let ring = plan(Nemesis::Ring).links;
        assert!((0..5).all(|member| neighbors(5, &ring, member).count() == 3), "{ring:?}");
    }

    #[test]
    fn a_cut_blocks_only_the_named_links() {
        let names = ["a", "b", "c"].map(str::to_owned);
        let links = |others: &[usize], direction| Plan::cut(&names, vec![0], others, direction).links;
        assert_eq!(links(&[], Direction::Both), separate(3, &[0]));
        assert_eq!(links(&[], Direction::Outbound), [(0, 1), (0, 2)]);
        assert_eq!(links(&[2], Direction::Both), [(0, 2), (2, 0)]);
        assert_eq!(links(&[2], Direction::Outbound), [(0, 2)]);
    }

    #[test]
    fn names_round_trip() {
        for (nemesis, ..) in Nemesis::ALL {
            assert_eq!(nemesis.name().parse(), Ok(nemesis));
        }
        for combination in Combination::all() {
            assert_eq!(combination.to_string().parse(), Ok(combination));
        }
        assert_eq!("kill+pause".parse::<Combination>(), Err(InvalidCombination::Conflict("kill", "pause")));
    }

    #[test]
    fn overlapping_faults_are_judged_together() {
        let names = ["a", "b", "c"].map(str::to_owned);
        let check = |faults: &[(Nemesis, usize)], minority: usize, has_quorum: bool| {
            let mut random = StdRng::seed_from_u64(1);
            let plan =
                |(nemesis, victim): &(Nemesis, usize)| Plan::new(*nemesis, &names, *victim, &mut random);
            let expected = Expectation::of(3, &faults.iter().map(plan).collect::<Vec<_>>());
            assert_eq!((expected.minority.len(), expected.has_quorum), (minority, has_quorum), "{faults:?}");
        };
        check(&[(Nemesis::SlowDisks, 0), (Nemesis::Kill, 0)], 0, true);
        check(&[(Nemesis::Isolate, 0), (Nemesis::Kill, 0)], 0, true);
        check(&[(Nemesis::Isolate, 0), (Nemesis::Kill, 1)], 2, false);
        check(&[(Nemesis::Flapping, 0), (Nemesis::Kill, 1)], 0, false);
        check(&[(Nemesis::KillMajority, 0)], 1, false);
        check(&[(Nemesis::PowerCut, 0)], 0, true);
        check(&[(Nemesis::Hold, 0), (Nemesis::Kill, 1)], 0, false);
        check(&[(Nemesis::Ring, 0)], 0, true);
    }
}
