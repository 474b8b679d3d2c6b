//! The values that a drill file writes as strings: times, nodes, labels and kinds of fault.

use std::collections::BTreeMap;
use std::fmt::{self, Display, Formatter};
use std::marker::PhantomData;
use std::str::FromStr;
use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;
use serde::de::{self, Deserialize, Deserializer, Visitor};
use serde_json::Value;

use crate::names::{self, UnknownName};
use crate::nemesis::Nemesis;

/// A string that does not have the form of its field.
#[derive(Debug, thiserror::Error)]
#[error("expected {expected}, found {found:?}")]
pub(crate) struct Malformed {
    expected: &'static str,
    found: String,
}

fn malformed(expected: &'static str, found: &str) -> Malformed {
    Malformed { expected, found: found.to_owned() }
}

/// A positive duration in Go's notation.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Time(pub(crate) Duration);

impl FromStr for Time {
    type Err = Malformed;

    fn from_str(text: &str) -> Result<Time, Malformed> {
        match client::duration::parse(text) {
            Ok(duration) if !duration.is_zero() => Ok(Time(duration)),
            _ => Err(malformed("a positive duration such as 30s", text)),
        }
    }
}

/// A duration, or a range such as `1s..3s` from which the seed picks one.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TimeRange(Duration, Duration);

impl TimeRange {
    pub(crate) fn pick(self, random: &mut StdRng) -> Duration {
        random.random_range(self.0..=self.1)
    }
}

impl FromStr for TimeRange {
    type Err = Malformed;

    fn from_str(text: &str) -> Result<TimeRange, Malformed> {
        let (least, most) = text.split_once("..").unwrap_or((text, text));
        match (client::duration::parse(least), client::duration::parse(most)) {
            (Ok(least), Ok(most)) if least <= most => Ok(TimeRange(least, most)),
            _ => Err(malformed("a duration such as 30s, or a range such as 1s..3s", text)),
        }
    }
}

/// Labels that a pod must all have, such as `app=web,tier=front`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Labels(BTreeMap<String, String>);

impl Labels {
    pub(crate) fn matches(&self, object: &Value) -> bool {
        self.0.iter().all(|(key, value)| object["metadata"]["labels"][key] == *value)
    }
}

impl FromStr for Labels {
    type Err = Malformed;

    fn from_str(text: &str) -> Result<Labels, Malformed> {
        let is_plain = |part: &str| part.chars().all(|c| c.is_ascii_alphanumeric() || "-_./".contains(c));
        let mut labels = BTreeMap::new();
        for pair in text.split(',') {
            match pair.trim().split_once('=') {
                Some((key, value)) if !key.is_empty() && is_plain(key) && is_plain(value) => {
                    labels.insert(key.to_owned(), value.to_owned());
                }
                _ => return Err(malformed("labels such as app=web,tier=front", text)),
            }
        }
        Ok(Labels(labels))
    }
}

impl Display for Labels {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let pairs: Vec<String> = self.0.iter().map(|(key, value)| format!("{key}={value}")).collect();
        f.write_str(&pairs.join(","))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Role {
    Master,
    Worker,
}

/// A node, which is looked up when its step runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum NodeRef {
    /// A node by its number, which starts at 1.
    Numbered(Role, u8),
    Any(Role),
    /// Every node of the role, one after the other.
    Each(Role),
    Leader,
    Follower,
    /// A worker that runs a pod with these labels.
    WorkerOf(Labels),
}

impl NodeRef {
    pub(crate) fn role(&self) -> Role {
        match self {
            NodeRef::Numbered(role, _) | NodeRef::Any(role) | NodeRef::Each(role) => *role,
            NodeRef::Leader | NodeRef::Follower => Role::Master,
            NodeRef::WorkerOf(_) => Role::Worker,
        }
    }
}

impl Display for NodeRef {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let role = if self.role() == Role::Master { "master" } else { "worker" };
        match self {
            NodeRef::Numbered(_, number) => write!(f, "{role}-{number}"),
            NodeRef::Any(_) => write!(f, "a {role}"),
            NodeRef::Each(_) => write!(f, "each {role}"),
            NodeRef::Leader => f.write_str("the leader"),
            NodeRef::Follower => f.write_str("a follower"),
            NodeRef::WorkerOf(labels) => write!(f, "the worker of {labels}"),
        }
    }
}

impl FromStr for NodeRef {
    type Err = Malformed;

    fn from_str(text: &str) -> Result<NodeRef, Malformed> {
        const FORMS: &str = "master-N, worker-N, leader, follower, any-master, any-worker, each-master, each-worker \
                             or worker-of(LABEL=VALUE)";
        if let Some(labels) = text.strip_prefix("worker-of(").and_then(|rest| rest.strip_suffix(')')) {
            return labels.parse().map(NodeRef::WorkerOf);
        }
        let role = |word: &str| match word {
            "master" => Ok(Role::Master),
            "worker" => Ok(Role::Worker),
            _ => Err(malformed(FORMS, text)),
        };
        match text.split_once('-') {
            None if text == "leader" => Ok(NodeRef::Leader),
            None if text == "follower" => Ok(NodeRef::Follower),
            None => Err(malformed(FORMS, text)),
            Some(("any", word)) => role(word).map(NodeRef::Any),
            Some(("each", word)) => role(word).map(NodeRef::Each),
            Some((word, number)) => {
                Ok(NodeRef::Numbered(role(word)?, number.parse().map_err(|_| malformed(FORMS, text))?))
            }
        }
    }
}

/// A kind of fault in a drill file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FaultKind {
    /// Blocks the links between some nodes and others.
    Cut,
    /// Sends SIGKILL to a node's process. A worker's containers keep running.
    Kill,
    /// Sends SIGSTOP.
    Freeze,
    /// Sends SIGTERM.
    Restart,
    /// Kills a node with all its containers and cuts it off, as if its host had died.
    Crash,
    /// A fault of the store around one master.
    Store(Nemesis),
}

impl FaultKind {
    fn all() -> Vec<FaultKind> {
        use Nemesis::*;
        let store = [
            Transfer, Partition, Majority, OneWay, Ring, Flapping, Clock, Member, SlowDisk, FullDisk,
            DiskError, Corrupt, HeavyTail, Hold, ThinLink, ThinLinks,
        ];
        let mut all =
            vec![FaultKind::Cut, FaultKind::Kill, FaultKind::Freeze, FaultKind::Restart, FaultKind::Crash];
        all.extend(store.map(FaultKind::Store));
        all
    }

    /// Returns the name in a file and on the command line.
    pub fn name(self) -> &'static str {
        match self {
            FaultKind::Cut => "cut",
            FaultKind::Kill => "kill",
            FaultKind::Freeze => "freeze",
            FaultKind::Restart => "restart",
            FaultKind::Crash => "crash",
            FaultKind::Store(nemesis) => nemesis.name(),
        }
    }
}

impl FromStr for FaultKind {
    type Err = UnknownName;

    fn from_str(name: &str) -> Result<FaultKind, UnknownName> {
        match name {
            "stop" | "pause" => Ok(FaultKind::Freeze),
            "isolate" => Ok(FaultKind::Cut),
            _ => {
                let all: Vec<_> = FaultKind::all().into_iter().map(|kind| (kind, kind.name())).collect();
                names::find("fault", &all, name)
            }
        }
    }
}

/// A kind of fault, or `$by` for each of the drill's `by` in turn.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum KindRef {
    Fixed(FaultKind),
    By,
}

impl FromStr for KindRef {
    type Err = UnknownName;

    fn from_str(text: &str) -> Result<KindRef, UnknownName> {
        if text == "$by" { Ok(KindRef::By) } else { text.parse().map(KindRef::Fixed) }
    }
}

/// Parses inside the visitor, because serde's `try_from` would report the line of the enclosing mapping.
struct Parse<T>(PhantomData<T>);

impl<T: FromStr<Err: Display>> Visitor<'_> for Parse<T> {
    type Value = T;

    fn expecting(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str("a string")
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<T, E> {
        text.parse().map_err(E::custom)
    }
}

macro_rules! deserialize_from_str {
    ($($name:ty),*) => {$(
        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                deserializer.deserialize_str(Parse(PhantomData))
            }
        }
    )*};
}

deserialize_from_str!(Time, TimeRange, Labels, NodeRef, FaultKind, KindRef);
