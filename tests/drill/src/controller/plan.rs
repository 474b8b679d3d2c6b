//! The faults of a run, and how a seed chooses them. This module only decides.
//!
//! A fault is tied to a step and a request, not to a time, so it means the same when other faults are removed.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;

use checker::controllers::{Author, Request, Trace};
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, IteratorRandom, SliceRandom};
use rand::{RngExt, SeedableRng};

use crate::names::{self, UnknownName};

/// The seeds focus on each kind in turn, with this many faults. Those that last take seconds each.
const FOCUSED_BRIEF: usize = 6;
const FOCUSED_LASTING: usize = 4;
/// The further faults of a seed, which are of any kind.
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

    /// Returns whether the fault outlasts a request. Such faults take turns.
    pub(super) fn is_lasting(self) -> bool {
        !matches!(self, Nemesis::LostResponse | Nemesis::Error)
    }

    fn actions(self, request: &Request) -> impl Iterator<Item = Action> {
        let all = Action::ALL.into_iter().map(|entry| entry.0);
        all.filter(move |action| action.nemesis() == self && action.applies_to(request))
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
                "span" if action.nemesis().is_lasting() => fault.span = number?,
                "resource" if action.nemesis() != Nemesis::Lag => fault.resource = value.to_owned(),
                "behind" if action.nemesis() == Nemesis::Lag => fault.behind = number?,
                _ => return Err(invalid()),
            }
        }
        Ok(fault)
    }
}

/// The requests that a writing step causes with one verb and resource.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Site<'a> {
    verb: &'a str,
    resource: &'a str,
    step: usize,
}

/// Chooses faults where a run without any shows that they would hit.
pub(super) struct Planner<'a> {
    pub(super) trace: &'a Trace,
    /// The numbers of the steps that write.
    pub(super) writing_steps: Vec<usize>,
}

impl Planner<'_> {
    /// Returns the sites that a kind can hit, in the order in which the seeds work through them. Each verb and resource
    /// comes once before any comes again, so that a rare request gets the same chance as a frequent one.
    pub(super) fn sites(&self, nemesis: Nemesis) -> Vec<Site<'_>> {
        let changed: BTreeSet<_> = self.trace.changes.iter().map(|change| &change.name.resource).collect();
        let mut sites = BTreeSet::new();
        for request in &self.trace.requests {
            let matters = request.verb != "watch" || changed.contains(&request.target.resource);
            if matters && nemesis.actions(request).next().is_some() {
                let resource = &request.target.resource;
                sites.insert(Site { verb: request.verb, resource, step: self.cause(request) });
            }
        }
        let mut sites = Vec::from_iter(sites);
        // The faults of a turn are spread over the steps, but all seeds must agree on the order.
        sites.shuffle(&mut StdRng::seed_from_u64(0));
        let mut counts = BTreeMap::new();
        sites.sort_by_cached_key(|site| {
            *counts.entry((site.verb, site.resource)).and_modify(|count| *count += 1).or_insert(0)
        });
        sites
    }

    pub(super) fn plan(&self, nemeses: &[Nemesis], seed: u64) -> Vec<Fault> {
        let mut random = StdRng::seed_from_u64(seed);
        let Some(focus) = focus(nemeses, seed) else { return Vec::new() };
        let count = if focus.is_lasting() { FOCUSED_LASTING } else { FOCUSED_BRIEF };
        // Random draws would hit some sites several times and others never, so each turn continues the previous one.
        let (sites, earlier_turns) = (self.sites(focus), seed.wrapping_sub(1) as usize / nemeses.len());
        let covered = earlier_turns % sites.len().max(1) * count;
        let mut faults = Vec::new();
        for site in sites.into_iter().cycle().skip(covered).take(count) {
            faults.extend(self.choose(focus, site, &mut random));
        }
        for nemesis in nemeses.sample(&mut random, MIXED) {
            if let Some(site) = self.sites(*nemesis).choose(&mut random) {
                faults.extend(self.choose(*nemesis, *site, &mut random));
            }
        }
        faults
    }

    /// Returns the last writing step before a request. Whether a `wait` has begun by then is a matter of timing.
    fn cause(&self, request: &Request) -> usize {
        self.writing_steps.iter().copied().rfind(|step| *step <= request.step).unwrap_or(0)
    }

    fn choose(&self, nemesis: Nemesis, site: Site<'_>, random: &mut StdRng) -> Option<Fault> {
        let Site { verb, resource, step } = site;
        let requests = self.trace.requests.iter().filter(|request| request.target.resource == resource);
        let hits = requests.clone().filter(|request| request.verb == verb && self.cause(request) == step);
        let target = hits.clone().choose(random)?;
        let mut fault = Fault::new(nemesis.actions(target).choose(random)?);
        let any_step = self.writing_steps.choose(random).map_or(1, |step| *step);
        match nemesis {
            Nemesis::Lag => {
                fault.step = any_step + 1;
                fault.behind = random.random_range(1..=STEPS_MAX);
                fault.span = random.random_range(0..=1);
            }
            Nemesis::Watch | Nemesis::Gone => {
                // A stall matters only while the resource changes.
                let mut changes = self.trace.changes.iter().filter(|change| change.name.resource == resource);
                let is_input = changes.any(|change| change.author == Author::Workload);
                let write = requests
                    .filter(|request| !is_input && request.is_write() && request.step > 0)
                    .choose(random);
                fault.step = write.map_or(any_step, |write| self.cause(write));
                // It takes two steps to skip a state. A compaction may hit all resources at once.
                let is_gone = nemesis == Nemesis::Gone;
                fault.span = random.random_range(if is_gone { 2 } else { 1 }..=STEPS_MAX);
                if !is_gone || random.random_bool(0.5) {
                    fault.resource = resource.to_owned();
                }
            }
            Nemesis::LostResponse | Nemesis::Error | Nemesis::Kill | Nemesis::Pause => {
                fault.step = step;
                fault.verb = verb.to_owned();
                fault.resource = resource.to_owned();
                fault.skip = hits.filter(|hit| hit.called < target.called).count();
                if nemesis.is_lasting() {
                    fault.span = random.random_range(0..=STEPS_MAX);
                }
            }
        }
        Some(fault)
    }
}

/// Returns the kind whose sites a seed works through.
pub(super) fn focus(nemeses: &[Nemesis], seed: u64) -> Option<Nemesis> {
    let turn = seed.wrapping_sub(1).checked_rem(nemeses.len() as u64)?;
    Some(nemeses[turn as usize])
}

/// Returns the smaller plans to try, in rounds: none or each fault alone, and then all but one.
pub(super) fn reductions(faults: &[Fault]) -> Vec<Vec<Vec<Fault>>> {
    let mut rounds = Vec::new();
    if faults.len() > 1 {
        rounds.push([Vec::new()].into_iter().chain(faults.chunks(1).map(<[Fault]>::to_vec)).collect());
    }
    if faults.len() > 2 {
        rounds
            .push((0..faults.len()).map(|index| [&faults[..index], &faults[index + 1..]].concat()).collect());
    }
    rounds
}

#[cfg(test)]
mod tests {
    use checker::controllers::{Change, Event};

    use super::*;

    #[test]
    fn seeds_repeat_cover_every_action_and_survive_the_command_line() {
        let requests = ["watch", "create", "update"].map(|verb| Request { verb, ..Request::default() });
        let change = Change {
            at: 0,
            revision: 1,
            name: requests[0].target.clone(),
            uid: String::new(),
            event: Event::Created,
            author: Author::Workload,
            fields: Vec::new(),
            object: serde_json::Value::Null,
        };
        let trace = Trace { requests: requests.into(), changes: vec![change], ..Trace::default() };
        let planner = Planner { trace: &trace, writing_steps: vec![1, 3] };
        let plan = |seed| planner.plan(&Nemesis::ALL.map(|entry| entry.0), seed);
        assert_eq!(plan(5), plan(5));
        let faults: Vec<Fault> = (0..200).flat_map(plan).collect();
        for (action, name) in Action::ALL {
            assert!(faults.iter().any(|fault| fault.action == action), "{name}");
        }
        for fault in faults {
            assert_eq!(fault.nemesis().name().parse(), Ok(fault.nemesis()));
            assert_eq!(fault.to_string().parse().ok(), Some(fault));
        }
        assert!("500,span=1".parse::<Fault>().is_err());
    }

    #[test]
    fn consecutive_seeds_fail_every_request_of_every_step() {
        let steps = 1..=8;
        let in_step =
            |step| ["list", "create", "update"].map(|verb| Request { verb, step, ..Request::default() });
        let trace = Trace { requests: steps.clone().flat_map(in_step).collect(), ..Trace::default() };
        let planner = Planner { trace: &trace, writing_steps: steps.collect() };
        for first in [1, 2, 1000] {
            let faults = (first..first + 4).flat_map(|seed| planner.plan(&[Nemesis::Error], seed));
            let hit: BTreeSet<_> = faults.map(|fault| (fault.step, fault.verb)).collect();
            assert_eq!(hit.len(), trace.requests.len(), "from seed {first}");
        }
    }
}
