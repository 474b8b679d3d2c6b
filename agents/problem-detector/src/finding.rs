//! The checks, and what they can find.

use std::time::Duration;

use serde::Serialize;

/// The time for which a failure must last by default. A failover or the restart of another worker takes a few seconds.
pub(crate) const PATIENCE: Duration = Duration::from_secs(15);

/// A group of tests that shares one Node condition. Each condition adds about 400 bytes to every Node, so there are few.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Check {
    /// Forwarding, a Service, DNS and the path to other nodes.
    Network,
    /// The plugins that the CNI configuration names.
    Cni,
    /// The difference between the node's clock and a master's.
    Clock,
    /// The file system of the worker's directory.
    Disk,
    /// The worker's background jobs.
    Tasks,
}

impl Check {
    pub(crate) const ALL: [Check; 5] = [Check::Network, Check::Cni, Check::Clock, Check::Disk, Check::Tasks];

    /// Returns the type of the Node condition, which is `True` while the check fails. `xebec status` recognizes the
    /// suffix.
    pub fn condition(self) -> &'static str {
        match self {
            Check::Network => "NetworkProblem",
            Check::Cni => "CNIProblem",
            Check::Clock => "ClockProblem",
            Check::Disk => "DiskProblem",
            Check::Tasks => "TaskProblem",
        }
    }
}

/// The result of running a check once.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// It ran, and found these. The most fundamental finding comes first.
    Checked(Vec<Finding>),
    /// It could not run, for this reason.
    Skipped(String),
}

impl From<Option<Finding>> for Outcome {
    fn from(finding: Option<Finding>) -> Outcome {
        Outcome::Checked(finding.into_iter().collect())
    }
}

/// How much a finding matters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum Severity {
    /// Everything is served, but an operator should look.
    Warning,
    /// A function is lost.
    Failure,
}

/// One thing that is wrong.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, derive_more::Display)]
#[display("{message}; {remedy}")]
pub struct Finding {
    /// How much it matters.
    pub severity: Severity,
    /// Its kind in CamelCase, which becomes the reason of the condition and the Event.
    pub reason: &'static str,
    /// What is wrong.
    pub message: String,
    /// What an operator should do.
    pub remedy: String,
    /// Tells findings of the same reason apart, such as the name of another node.
    #[serde(skip)]
    pub(crate) subject: String,
    /// The time for which it must last before a worker reports it.
    #[serde(skip)]
    pub(crate) patience: Duration,
    /// Whether the host's firewall can be the cause.
    #[serde(skip)]
    pub(crate) may_be_filtered: bool,
}

impl Finding {
    /// Describes a lost function.
    pub fn failure(reason: &'static str, message: impl Into<String>, remedy: impl Into<String>) -> Finding {
        Finding {
            severity: Severity::Failure,
            reason,
            message: message.into(),
            remedy: remedy.into(),
            subject: String::new(),
            patience: PATIENCE,
            may_be_filtered: false,
        }
    }

    /// Describes something that an operator should look at.
    pub fn warning(reason: &'static str, message: impl Into<String>, remedy: impl Into<String>) -> Finding {
        Finding { severity: Severity::Warning, ..Finding::failure(reason, message, remedy) }
    }

    pub(crate) fn about(self, subject: &str) -> Finding {
        Finding { subject: subject.to_owned(), ..self }
    }

    pub(crate) fn after(self, patience: Duration) -> Finding {
        Finding { patience, ..self }
    }

    pub(crate) fn maybe_filtered(self) -> Finding {
        Finding { may_be_filtered: true, ..self }
    }
}
