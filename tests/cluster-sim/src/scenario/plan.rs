//! Draws the cluster and the faults of a seed.
//!
//! Each run uses a random subset of the kinds of fault, which reaches deeper states than using all of them would (Groce
//! et al., "Swarm Testing", ISSTA 2012). Each fault has a seed of its own, so that shrinking can leave others out.

use std::ops::Range;
use std::time::Duration;

use fastrand::Rng;
use serde::{Deserialize, Serialize};

use crate::cluster::Config;

/// The largest error of a clock's rate. CONSISTENCY.md assumes that two clocks differ by less than 4 %.
const DRIFT_PPM_MAX: i32 = 19_000;
/// An episode is a fault with rules of its own. It outlasts a fence's deadline and the patience of the holder's watchdog.
const EPISODE_DURATION: Duration = Duration::from_secs(25);
/// The time for an episode and the recovery from it.
const EPISODE_SLOT: Duration = Duration::from_secs(50);

/// The options of `xebec sim cluster`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RandomFaults {
    /// The simulated time during which faults are injected.
    pub seconds: u64,
    /// The number of masters, unless the seed chooses it.
    pub masters: Option<u8>,
    /// The numbers of the seed's faults to inject, or `None` for all.
    pub faults: Option<Vec<usize>>,
}

impl RandomFaults {
    pub(crate) fn replay_command(&self, seed: u64) -> String {
        let mut command = format!("xebec sim cluster --seed {seed} --seconds {}", self.seconds);
        if let Some(masters) = self.masters {
            command += &format!(" --masters {masters}");
        }
        if let Some(faults) = &self.faults {
            let numbers: Vec<String> = faults.iter().map(usize::to_string).collect();
            command += format!(" --faults {}", numbers.join(",")).trim_end();
        }
        command
    }
}

/// A kind of fault. [`super::nemesis`] says what each does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    IsolateMaster,
    IsolateWorker,
    Split,
    LoseQuorum,
    CutLink,
    Delay,
    Hold,
    HeavyTail,
    ThinLink,
    Reset,
    Kill,
    Restart,
    PowerCut,
    Pause,
    PauseWorker,
    Stutter,
    KillChild,
    StaleControllers,
    HungControllers,
    ClockJump,
    SlowCpu,
    SlowDisk,
    FullDisk,
    DiskError,
    Corrupt,
    Wipe,
    Replace,
    ExtraMaster,
    CloneWorker,
    CloneMaster,
    StoreOutage,
    Overload,
}

impl Kind {
    /// Every kind but the episodes, with the weight of its choice.
    const WEIGHTS: [(Kind, usize); 30] = [
        (Kind::IsolateMaster, 3),
        (Kind::IsolateWorker, 6),
        (Kind::Split, 2),
        (Kind::LoseQuorum, 4),
        (Kind::CutLink, 2),
        (Kind::Delay, 2),
        (Kind::Hold, 1),
        (Kind::HeavyTail, 1),
        (Kind::ThinLink, 1),
        (Kind::Reset, 1),
        (Kind::Kill, 3),
        (Kind::Restart, 2),
        (Kind::PowerCut, 3),
        (Kind::Pause, 3),
        (Kind::PauseWorker, 4),
        (Kind::Stutter, 2),
        (Kind::KillChild, 1),
        (Kind::StaleControllers, 3),
        (Kind::HungControllers, 4),
        (Kind::ClockJump, 8),
        (Kind::SlowCpu, 1),
        (Kind::SlowDisk, 1),
        (Kind::FullDisk, 1),
        (Kind::DiskError, 1),
        (Kind::Corrupt, 1),
        (Kind::Wipe, 1),
        (Kind::Replace, 1),
        (Kind::ExtraMaster, 1),
        (Kind::CloneWorker, 4),
        (Kind::CloneMaster, 1),
    ];

    /// Returns whether the fault changes the membership. A run has at most one of these, because two could destroy the
    /// data of a majority.
    fn changes_membership(self) -> bool {
        matches!(self, Kind::Corrupt | Kind::Wipe | Kind::Replace | Kind::ExtraMaster)
    }

    /// Returns ranges of milliseconds to choose from. They lie around the deadlines that the fault can reach: those of an
    /// election, a request, a fence, a handover, and a node's grace period.
    fn durations(self) -> &'static [Range<u64>] {
        match self {
            Kind::IsolateWorker => &[2_000..14_000, 14_000..30_000, 52_000..60_000, 52_000..75_000],
            Kind::PauseWorker => &[52_000..60_000, 52_000..75_000],
            Kind::LoseQuorum => &[2_000..14_000, 14_000..25_000, 20_000..35_000],
            Kind::HungControllers => &[2_000..30_000, 36_000..45_000, 36_000..60_000],
            _ => &[100..2_000, 2_000..14_000, 14_000..30_000, 36_000..75_000],
        }
    }

    pub(crate) fn name(self) -> String {
        format!("{self:?}")
    }
}

/// What an operator does to the cluster at the end of a run. All of these can discard acknowledged writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Disaster {
    /// Restores a backup on one master, after which the former masters start again.
    Restore,
    /// Restores a backup on a master that is cut off, while the others keep running.
    CarelessRestore,
    /// The same, but wrongly declares the others lost.
    FalselyLost,
    /// Starts a master from an old copy of its directory.
    Rollback,
}

/// A fault in a [`Plan`].
#[derive(Clone, Debug)]
pub(crate) struct PlannedFault {
    /// Its position among all faults of the seed, from 1.
    pub(crate) number: usize,
    pub(crate) kind: Kind,
    pub(crate) at: Duration,
    pub(crate) duration: Duration,
    pub(crate) seed: u64,
}

/// Everything that a seed decides in advance.
pub(crate) struct Plan {
    pub(crate) cluster: Config,
    pub(crate) duration: Duration,
    pub(crate) faults: Vec<PlannedFault>,
    /// It counts as fault number 0.
    pub(crate) disaster: Option<Disaster>,
}

impl Plan {
    pub(crate) fn draw(seed: u64, options: &RandomFaults) -> Plan {
        let mut random = Rng::with_seed(seed).fork();
        let masters = pick(&mut random, &[3, 3, 3, 3, 5]);
        let mut cluster = Config {
            masters: options.masters.unwrap_or(masters).into(),
            workers: 3,
            master_flags: Vec::new(),
            drift_ppm: pick(&mut random, &[0, 100, DRIFT_PPM_MAX]),
            has_store_threads: false,
        };
        let disasters =
            [Disaster::Restore, Disaster::CarelessRestore, Disaster::FalselyLost, Disaster::Rollback];
        let mut disaster = disasters.get(random.usize(..3 * disasters.len())).copied();
        let duration = Duration::from_secs(options.seconds);
        let mut faults = draw_faults(&mut random, duration);
        let episode = match random.u8(..8) {
            // An overload is rare, because it takes as long to simulate as all the rest of a run.
            0 => Some(Kind::Overload),
            1 | 2 => Some(Kind::StoreOutage),
            _ => None,
        };
        if let Some(kind) = episode
            && duration >= EPISODE_SLOT
        {
            cluster.has_store_threads = kind == Kind::Overload;
            add_episode(kind, &mut faults, &mut random, duration);
        }
        if let Some(kept) = &options.faults {
            faults.retain(|fault| kept.contains(&fault.number));
            if !kept.contains(&0) {
                disaster = None;
            }
        }
        Plan { cluster, duration, faults, disaster }
    }

    /// Returns the numbers of the faults, as `--faults` takes them.
    pub(crate) fn numbers(&self) -> Vec<usize> {
        self.disaster.iter().map(|_| 0).chain(self.faults.iter().map(|fault| fault.number)).collect()
    }
}

fn draw_faults(random: &mut Rng, end: Duration) -> Vec<PlannedFault> {
    let weighted: Vec<Kind> = Kind::WEIGHTS.iter().flat_map(|(kind, weight)| vec![*kind; *weight]).collect();
    let mut kinds: Vec<Kind> = (0..random.usize(2..10)).map(|_| pick(random, &weighted)).collect();
    // Some rules can be judged only for a fault that comes alone.
    let is_sequential = random.u8(..3) == 0;
    let (mut faults, mut at) = (Vec::new(), Duration::from_millis(random.u64(..3_000)));
    while at < end && !kinds.is_empty() {
        let kind = pick(random, &kinds);
        if kind.changes_membership() {
            kinds.retain(|kind| !kind.changes_membership());
        }
        let milliseconds = pick(random, kind.durations());
        let duration = Duration::from_millis(random.u64(milliseconds)).min(end - at);
        faults.push(PlannedFault { number: faults.len() + 1, kind, at, duration, seed: random.u64(..) });
        at += Duration::from_millis(random.u64(..20_000));
        if is_sequential {
            at += duration;
        }
    }
    faults
}

/// Adds an episode, either before all other faults, where stricter rules apply, or among them.
fn add_episode(kind: Kind, faults: &mut Vec<PlannedFault>, random: &mut Rng, end: Duration) {
    let number = faults.len() + 1;
    let at = if random.bool() {
        faults.retain(|fault| fault.at > EPISODE_SLOT);
        Duration::ZERO
    } else {
        (end - EPISODE_SLOT).mul_f64(random.f64())
    };
    faults.push(PlannedFault { number, kind, at, duration: EPISODE_DURATION, seed: random.u64(..) });
}

/// Returns one of `choices`, which must not be empty.
pub(crate) fn pick<T: Clone>(random: &mut Rng, choices: &[T]) -> T {
    choices[random.usize(..choices.len())].clone()
}
