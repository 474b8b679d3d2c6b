//! The fields of a drill file. `docs/guide/drills.md` is their reference.

use std::num::NonZeroU32;
use std::path::PathBuf;
use std::time::Duration;

use serde::Deserialize;

use super::scalars::{FaultKind, KindRef, Labels, NodeRef, Time, TimeRange};

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(crate) struct Spec {
    pub(crate) name: String,
    #[serde(default)]
    pub(crate) description: String,
    #[serde(default)]
    pub(crate) topology: Topology,
    #[serde(default)]
    pub(crate) manifests: Vec<PathBuf>,
    #[serde(default)]
    pub(crate) probes: Vec<Probe>,
    /// The steps run once for each of these, which they refer to as `$by`.
    #[serde(default)]
    pub(crate) by: Vec<FaultKind>,
    #[serde(default)]
    pub(crate) steps: Vec<Step>,
    pub(crate) procedure: Option<Procedure>,
    #[serde(default)]
    pub(crate) expect: Vec<Expectation>,
}

impl Spec {
    pub(crate) fn faults(&self) -> impl Iterator<Item = &FaultStep> {
        self.steps.iter().filter_map(|step| match step {
            Step::Fault(fault) => Some(fault),
            _ => None,
        })
    }

    /// Returns every kind that a step can inject.
    pub(crate) fn kinds(&self, fault: &FaultStep) -> Vec<FaultKind> {
        match fault.kind {
            KindRef::Fixed(kind) => vec![kind],
            KindRef::By => self.by.clone(),
        }
    }
}

#[derive(Clone, Debug, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub(crate) struct Topology {
    pub(crate) masters: u8,
    pub(crate) workers: u8,
    /// The archives that every worker imports.
    pub(crate) images: Vec<PathBuf>,
    pub(crate) node_monitor_grace_period: Option<Time>,
    /// The number of recorded watches; by default, one for each master.
    pub(crate) watches: Option<u8>,
}

impl Default for Topology {
    fn default() -> Topology {
        Topology {
            masters: 3,
            workers: 0,
            images: Vec::new(),
            node_monitor_grace_period: None,
            watches: None,
        }
    }
}

/// Code that takes the place of steps, for drills that reach into a master or replace the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Procedure {
    SplitBrain,
    Fencing,
    Conflict,
    Restore,
    CarelessRestore,
}

/// A check that is repeated throughout the drill.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(crate) struct Probe {
    pub(crate) name: String,
    pub(crate) check: Check,
    pub(crate) period: Option<Time>,
    pub(crate) timeout: Option<Time>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(crate) enum Check {
    Http(HttpCheck),
    Exec(ExecCheck),
    Condition(ConditionCheck),
    /// This command succeeds on the host, in the file's directory and with the cluster in `KUBECONFIG`.
    Run(Vec<String>),
    /// This file in the shared directory grows.
    Appends(PathBuf),
    /// The probe of this name succeeds.
    Up(String),
    /// The probe of this name fails.
    Down(String),
}

/// A GET request to a Service.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct HttpCheck {
    pub(crate) service: String,
    pub(crate) namespace: Option<String>,
    /// By default, the Service's first port.
    pub(crate) port: Option<u16>,
    pub(crate) path: Option<String>,
    /// Text that the body must contain.
    #[serde(default)]
    pub(crate) contains: String,
}

/// A command in a container.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct ExecCheck {
    /// `POD` or `TYPE/NAME`.
    pub(crate) pod: String,
    /// By default, `default`.
    pub(crate) namespace: Option<String>,
    /// By default, the container that `xebec exec` chooses.
    pub(crate) container: Option<String>,
    pub(crate) command: Vec<String>,
}

impl ExecCheck {
    /// Returns the arguments of the client command that makes the check.
    pub fn arguments(&self) -> Vec<&str> {
        let mut args =
            vec!["exec", &self.pod, "--quiet", "--namespace", self.namespace.as_deref().unwrap_or("default")];
        if let Some(container) = &self.container {
            args.extend(["--container", container]);
        }
        args.push("--");
        args.extend(self.command.iter().map(String::as_str));
        args
    }
}

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(crate) struct ConditionCheck {
    /// `TYPE/NAME`.
    pub(crate) object: String,
    pub(crate) namespace: Option<String>,
    #[serde(rename = "type")]
    pub(crate) name: String,
    /// By default, `True`.
    pub(crate) status: Option<String>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(crate) enum Step {
    Phase(String),
    Sleep(TimeRange),
    Apply(PathBuf),
    /// The arguments of a client command.
    Xebec(Vec<String>),
    Wait(Wait),
    Fault(FaultStep),
    Heal,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(crate) struct Wait {
    pub(crate) until: Check,
    #[serde(default = "default_wait")]
    pub(crate) timeout: Time,
}

/// Twice the time after which a silent worker is NotReady, rounded up.
fn default_wait() -> Time {
    Time(Duration::from_secs(120))
}

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(crate) struct FaultStep {
    pub(crate) kind: KindRef,
    pub(crate) nodes: Vec<NodeRef>,
    /// The other side of a cut or a hold; by default, all other nodes.
    #[serde(default)]
    pub(crate) from: Vec<NodeRef>,
    /// Whether a cut or a hold affects only what `nodes` send.
    #[serde(default)]
    pub(crate) one_way: bool,
    /// The rate of a thin link in Mbit/s; by default, the seed picks one.
    pub(crate) mbit: Option<NonZeroU32>,
    /// How long the step holds the fault. Without it, the fault stays until `heal`.
    #[serde(rename = "for")]
    pub(crate) duration: Option<TimeRange>,
    /// The probability that the step runs.
    pub(crate) chance: Option<f64>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(crate) enum Expectation {
    Downtime(Downtime),
    Failures(Failures),
    NeverTwo(NeverTwo),
}

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(crate) struct Downtime {
    pub(crate) probe: String,
    pub(crate) at_most: Time,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(crate) struct Failures {
    pub(crate) probe: String,
    pub(crate) at_most_percent: u8,
}

/// No two pods have the same identity at once. Exactly one of `pods` and `records` is set.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(crate) struct NeverTwo {
    /// Judge the processes of these pods.
    pub(crate) pods: Option<Labels>,
    /// Judge this file in the shared directory, whose lines start with `POD NODE UID`.
    pub(crate) records: Option<PathBuf>,
    /// Whether each pod name is an identity, as in a StatefulSet. Otherwise all the pods share one.
    #[serde(default)]
    pub(crate) per_name: bool,
    /// The longest time from a fault of a pod's worker until a pod on another worker has taken over.
    pub(crate) replaced_within: Option<Time>,
    /// Why the drill is meant to find two, for its report.
    pub(crate) fails_because: Option<String>,
}
