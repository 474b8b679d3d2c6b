//! The faults of a run, and how a seed chooses them. This module only decides.
//!
//! A fault is tied to a step and a request, not to a time, so it means the same when other faults are removed.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;

use checker::controllers::Request;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, IteratorRandom};
use rand::{Rng, SeedableRng};

use crate::names::{self, UnknownName};

/// Each seed has this many faults of one kind, which the seeds take in turn, and [`MIXED`] of any kind.
const FOCUSED: usize = 4;
const MIXED: usize = 2;
/// Enough steps to delete an object, create it again and change it.
const STEPS_MAX: usize = 3;

/// A kind of fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Nemesis {
    /// A write takes effect, but the controller does not learn so.
    LostResponse,
    /// A conflict, 429 or 5xx.
    Error,
    /// A watch is delayed or broken.
    Watch,
    /// A watch expires, and the new list skips states.
    Gone,
    /// The controller reconnects to a member that lags.
    Lag,
    /// The controller is killed after a write.
    Kill,
    /// The controller is paused until a second replica has its Lease.
    Pause,
}

impl Nemesis {
    /// Each kind with its name.
    pub const ALL: [(Nemesis, &'static str); 7] = [
        (Nemesis::LostResponse, "lost-response"),
        (Nemesis::Error, "error"),
        (Nemesis::Watch, "watch"),
        (Nemesis::Gone, "gone"),
        (Nemesis::Lag, "lag"),
        (Nemesis::Kill, "kill"),
        (Nemesis::Pause, "pause"),
    ];

    /// Returns the name on the command line.
    pub fn name(self) -> &'static str {
        Nemesis::ALL[self as usize].1
    }
}

impl FromStr for Nemesis {
    type Err = UnknownName;

    fn from_str(name: &str) -> Result<Nemesis, UnknownName> {
        names::find("fault", &Nemesis::ALL, name)
    }
}

/// The forms that the kinds take.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    Disconnect,
    Timeout,
    Conflict,
    Throttle,
    InternalError,
    Unavailable,
    DelayWatch,
    BreakWatch,
    Gone,
    Lag,
    RestartLagging,
    Kill,
    Pause,
}

impl Action {
    const ALL: [(Action, &'static str); 13] = [
        (Action::Disconnect, "disconnect"),
        (Action::Timeout, "504"),
        (Action::Conflict, "conflict"),
        (Action::Throttle, "429"),
        (Action::InternalError, "500"),
        (Action::Unavailable, "503"),
        (Action::DelayWatch, "delay-watch"),
        (Action::BreakWatch, "break-watch"),
        (Action::Gone, "gone"),
        (Action::Lag, "lag"),
        (Action::RestartLagging, "restart-lagging"),
        (Action::Kill, "kill"),
        (Action::Pause, "pause"),
    ];

    pub(super) fn nemesis(self) -> Nemesis {
        match self {
            Action::Disconnect | Action::Timeout => Nemesis::LostResponse,
            Action::Conflict | Action::Throttle | Action::InternalError | Action::Unavailable => {
                Nemesis::Error
            }
            Action::DelayWatch | Action::BreakWatch => Nemesis::Watch,
            Action::Gone => Nemesis::Gone,
            Action::Lag | Action::RestartLagging => Nemesis::Lag,
            Action::Kill => Nemesis::Kill,
            Action::Pause => Nemesis::Pause,
        }
    }

    /// Returns whether the fault begins before a step, and not at a request.
    pub(super) fn precedes_step(self) -> bool {
        matches!(self.nemesis(), Nemesis::Watch | Nemesis::Gone | Nemesis::Lag)
    }

    /// Returns whether the fault outlasts a request. Such faults take turns.
    pub(super) fn is_lasting(self) -> bool {
        !matches!(self.nemesis(), Nemesis::LostResponse | Nemesis::Error)
    }

    fn applies_to(self, request: &Request) -> bool {
        match self.nemesis() {
            Nemesis::Error if self == Action::Conflict => matches!(request.verb, "update" | "patch"),
            Nemesis::Error => true,
            Nemesis::Watch | Nemesis::Gone => request.verb == "watch",
            Nemesis::Lag => !request.is_write(),
            Nemesis::LostResponse | Nemesis::Kill | Nemesis::Pause => request.is_write(),
        }
    }

    /// Says how a real cluster does this.
    pub(super) fn cause(self) -> &'static str {
        match self.nemesis() {
            Nemesis::LostResponse => {
                "A master can fail after it has committed a write, and before it responds."
            }
            Nemesis::Error if self == Action::Conflict => {
                "Anyone may change an object between a read and a write."
            }
            Nemesis::Error => "A master rejects requests while it is overloaded or has no leader.",
            Nemesis::Watch => {
                "Each watch has its own delay, so a cache may lack even the controller's own writes."
            }
            Nemesis::Gone => {
                "After a compaction, a client that is behind must list again, and sees only the result."
            }
            Nemesis::Lag => {
                "A master that is behind answers watches, and reads with resourceVersion=0, from its past."
            }
            Nemesis::Kill => "A pod can be evicted or run out of memory at any instruction.",
            Nemesis::Pause => {
                "A Lease is no fence: a process that was frozen goes on as if it still held it."
            }
        }
    }
}

/// One fault. Its text form is that of `--inject`, such as `kill,step=2,verb=create,resource=secrets`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fault {
    pub(super) action: Action,
    /// The first step that it can hit, counted from 1. The controller starts in step 0.
    pub(super) step: usize,
    /// Empty for any.
    verb: String,
    /// Empty for any.
    pub(super) resource: String,
    /// The number of matching requests that it lets pass.
    pub(super) skip: usize,
    /// The number of writing steps that run during it.
    pub(super) span: usize,
    /// The number of the workload's writes that a lagging member lacks.
    pub(super) behind: usize,
}

impl Fault {
    fn new(action: Action) -> Fault {
        Fault { action, step: 0, verb: String::new(), resource: String::new(), skip: 0, span: 0, behind: 0 }
    }

    /// Returns its kind.
    pub fn nemesis(&self) -> Nemesis {
        self.action.nemesis()
    }

    pub(super) fn matches(&self, request: &Request) -> bool {
        !self.action.precedes_step()
            && self.action.applies_to(request)
            && request.step >= self.step
            && ["", request.verb].contains(&self.verb.as_str())
            && ["", &request.target.resource].contains(&self.resource.as_str())
    }

    /// Says what happens to `subject`, which is a request or the watched resource.
    pub(super) fn describe(&self, subject: &str) -> String {
        match self.action {
            Action::Disconnect => format!("{subject} is carried out, but the connection breaks"),
            Action::Timeout => format!("{subject} is carried out, but the response is 504"),
            Action::Conflict => format!("another client writes just before {subject}"),
            Action::Throttle => format!("{subject} is rejected with 429"),
            Action::InternalError => format!("{subject} fails with 500"),
            Action::Unavailable => format!("{subject} fails with 503"),
            Action::DelayWatch => format!("watches of {subject} are delayed"),
            Action::BreakWatch => format!("watches of {subject} stall and then break"),
            Action::Gone => format!("watches of {subject} stall and then expire with 410"),
            Action::Lag => "the controller reconnects to a member that lags".to_owned(),
            Action::RestartLagging => "the controller restarts and connects to a member that lags".to_owned(),
            Action::Kill => format!("the controller is killed after {subject}"),
            Action::Pause => format!("the leader is paused before {subject}, and a second replica starts"),
        }
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{},step={}", Action::ALL[self.action as usize].1, self.step)?;
        for (key, text) in [("verb", &self.verb), ("resource", &self.resource)] {
            if !text.is_empty() {
                write!(f, ",{key}={text}")?;
            }
        }
        for (key, number) in [("skip", self.skip), ("span", self.span), ("behind", self.behind)] {
            if number > 0 {
                write!(f, ",{key}={number}")?;
            }
        }
        Ok(())
    }
}

/// Text that is not a [`Fault`].
#[derive(Debug, thiserror::Error)]
pub enum FaultError {
    /// The first word is unknown.
    #[error(transparent)]
    Action(#[from] UnknownName),
    /// A setting is malformed, or means nothing for this fault.
    #[error("{0:?} is no valid setting of this fault; copy the fault from a `replay:` line")]
    Setting(String),
}

impl FromStr for Fault {
    type Err = FaultError;

    fn from_str(text: &str) -> Result<Fault, FaultError> {
        let mut parts = text.split(',');
        let action = names::find("fault", &Action::ALL, parts.next().unwrap_or(text))?;
        let mut fault = Fault::new(action);
        for part in parts {
            let invalid = || FaultError::Setting(part.to_owned());
            let (key, value) = part.split_once('=').ok_or_else(invalid)?;
            let number = value.parse().map_err(|_| invalid());
            match key {
                "step" => fault.step = number?,
                "verb" if !action.precedes_step() => fault.verb = value.to_owned(),
                "skip" if !action.precedes_step() => fault.skip = number?,
                "span" if action.is_lasting() => fault.span = number?,
                "resource" if action.nemesis() != Nemesis::Lag => fault.resource = value.to_owned(),
                "behind" if action.nemesis() == Nemesis::Lag => fault.behind = number?,
                _ => return Err(invalid()),
            }
        }
        Ok(fault)
    }
}

/// Chooses faults where a run without any shows that they would hit.
pub(super) struct Planner<'a> {
    pub(super) requests: &'a [Request],
    /// The numbers of the steps that write.
    pub(super) writing_steps: Vec<usize>,
}

impl Planner<'_> {
    /// Returns the forms of a kind that the controller gives an opportunity for.
    pub(super) fn actions(&self, nemesis: Nemesis) -> Vec<Action> {
        let all = Action::ALL.iter().map(|entry| entry.0).filter(|action| action.nemesis() == nemesis);
        all.filter(|action| self.requests.iter().any(|request| action.applies_to(request))).collect()
    }

    pub(super) fn plan(&self, nemeses: &[Nemesis], seed: u64) -> Vec<Fault> {
        let mut random = StdRng::seed_from_u64(seed);
        let Some(turn) = seed.wrapping_sub(1).checked_rem(nemeses.len() as u64) else { return Vec::new() };
        let mut kinds = vec![nemeses[turn as usize]; FOCUSED];
        kinds.extend(nemeses.choose_multiple(&mut random, MIXED));
        kinds.into_iter().filter_map(|nemesis| self.choose(nemesis, &mut random)).collect()
    }

    fn choose(&self, nemesis: Nemesis, random: &mut StdRng) -> Option<Fault> {
        let action = *self.actions(nemesis).choose(random)?;
        // Choosing the verb and resource first gives a rare request the same chance as a frequent one.
        let mut sites: BTreeMap<_, BTreeSet<usize>> = BTreeMap::new();
        for request in self.requests.iter().filter(|request| action.applies_to(request)) {
            sites.entry((request.verb, &request.target.resource)).or_default().insert(request.step);
        }
        let ((verb, resource), steps) = sites.into_iter().choose(random)?;
        let mut fault = Fault::new(action);
        match nemesis {
            Nemesis::Lag => {
                fault.step = self.writing_steps.choose(random).map_or(1, |step| step + 1);
                fault.behind = random.random_range(1..=STEPS_MAX);
                fault.span = random.random_range(0..=1);
            }
            Nemesis::Watch | Nemesis::Gone => {
                fault.step = self.writing_steps.choose(random).map_or(1, |step| *step);
                fault.resource = resource.clone();
                fault.span = random.random_range(1..=STEPS_MAX);
            }
            Nemesis::LostResponse | Nemesis::Error | Nemesis::Kill | Nemesis::Pause => {
                fault.step = steps.into_iter().choose(random)?;
                fault.verb = verb.to_owned();
                fault.resource = resource.clone();
                let hits = self
                    .requests
                    .iter()
                    .filter(|request| request.step == fault.step && fault.matches(request));
                fault.skip = random.random_range(0..hits.count());
                if action.is_lasting() {
                    fault.span = random.random_range(0..=STEPS_MAX);
                }
            }
        }
        Some(fault)
    }
}

/// Returns the smaller plans to try, in rounds: each fault alone, and then all but one.
pub(super) fn reductions(faults: &[Fault]) -> Vec<Vec<Vec<Fault>>> {
    let mut rounds = Vec::new();
    if faults.len() > 1 {
        rounds.push(faults.iter().map(|fault| vec![fault.clone()]).collect());
    }
    if faults.len() > 2 {
        rounds
            .push((0..faults.len()).map(|index| [&faults[..index], &faults[index + 1..]].concat()).collect());
    }
    rounds
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seeds_repeat_cover_every_action_and_survive_the_command_line() {
        let requests = ["watch", "create", "update"].map(|verb| Request { verb, ..Request::default() });
        let planner = Planner { requests: &requests, writing_steps: vec![1, 3] };
        let plan = |seed| planner.plan(&Nemesis::ALL.map(|entry| entry.0), seed);
        assert_eq!(plan(5), plan(5));
        let faults: Vec<Fault> = (0..50).flat_map(plan).collect();
        for (action, name) in Action::ALL {
            assert!(faults.iter().any(|fault| fault.action == action), "{name}");
        }
        for fault in faults {
            assert_eq!(fault.nemesis().name().parse(), Ok(fault.nemesis()));
            assert_eq!(fault.to_string().parse().ok(), Some(fault));
        }
        assert!("500,span=1".parse::<Fault>().is_err());
    }
}
