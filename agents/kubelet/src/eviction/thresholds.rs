//! Eviction signals and thresholds such as `memory.available<100Mi`, in the syntax of upstream's
//! `evictionHard` and `evictionSoft`.

use std::time::Duration;

use crate::config::KubeletConfig;
use crate::error::KubeletError;
use crate::pod::resources::value;
use crate::stats::{PodUsage, Snapshot};

/// An eviction signal: a node resource that can run low.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Signal {
    MemoryAvailable,
    NodeFsAvailable,
    NodeFsInodesFree,
    ImageFsAvailable,
    ImageFsInodesFree,
    PidAvailable,
}

/// The node condition that a signal maps to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Pressure {
    Memory,
    Disk,
    Pid,
}

impl Pressure {
    pub(crate) fn condition(self) -> &'static str {
        match self {
            Pressure::Memory => "MemoryPressure",
            Pressure::Disk => "DiskPressure",
            Pressure::Pid => "PIDPressure",
        }
    }
}

/// Signals by their upstream names.
const SIGNALS: [(&str, Signal); 6] = [
    ("memory.available", Signal::MemoryAvailable),
    ("nodefs.available", Signal::NodeFsAvailable),
    ("nodefs.inodesFree", Signal::NodeFsInodesFree),
    ("imagefs.available", Signal::ImageFsAvailable),
    ("imagefs.inodesFree", Signal::ImageFsInodesFree),
    ("pid.available", Signal::PidAvailable),
];

impl Signal {
    fn named(name: &str) -> Option<Signal> {
        SIGNALS.iter().find(|(known, _)| *known == name).map(|(_, signal)| *signal)
    }

    pub(crate) fn name(self) -> &'static str {
        SIGNALS.iter().find(|(_, signal)| *signal == self).map_or("", |(name, _)| name)
    }

    pub(crate) fn pressure(self) -> Pressure {
        match self {
            Signal::MemoryAvailable => Pressure::Memory,
            Signal::PidAvailable => Pressure::Pid,
            _ => Pressure::Disk,
        }
    }

    /// Returns the resource name used in messages and container requests.
    pub(crate) fn resource(self) -> &'static str {
        match self {
            Signal::MemoryAvailable => "memory",
            Signal::NodeFsAvailable | Signal::ImageFsAvailable => "ephemeral-storage",
            Signal::NodeFsInodesFree | Signal::ImageFsInodesFree => "inodes",
            Signal::PidAvailable => "pids",
        }
    }

    pub(crate) fn counts_bytes(self) -> bool {
        matches!(self, Signal::MemoryAvailable | Signal::NodeFsAvailable | Signal::ImageFsAvailable)
    }

    /// Returns the available amount and the capacity, or `None` if unknown.
    pub(crate) fn observe(self, snapshot: &Snapshot) -> Option<(u64, u64)> {
        let machine = &snapshot.machine;
        let (available, capacity) = match self {
            Signal::MemoryAvailable => {
                // With reservations, pods reach their common limit first. Upstream calls this `allocatableMemory`.
                let for_pods = snapshot.pods_memory_available_bytes.unwrap_or(u64::MAX);
                (machine.memory_available_bytes().min(for_pods), machine.memory_capacity_bytes)
            }
            Signal::NodeFsAvailable => (snapshot.node_fs.available_bytes, snapshot.node_fs.capacity_bytes),
            Signal::NodeFsInodesFree => (snapshot.node_fs.inodes_free, snapshot.node_fs.inodes),
            Signal::ImageFsAvailable => (snapshot.image_fs.available_bytes, snapshot.image_fs.capacity_bytes),
            Signal::ImageFsInodesFree => (snapshot.image_fs.inodes_free, snapshot.image_fs.inodes),
            Signal::PidAvailable => {
                (machine.processes_max.saturating_sub(machine.processes), machine.processes_max)
            }
        };
        // Some filesystems do not report inodes.
        (capacity > 0).then_some((available, capacity))
    }

    /// Returns how much of this resource the pod with the runtime UID `uid` holds, or `None` if it has released it.
    pub(crate) fn used(self, snapshot: &Snapshot, uid: &str) -> Option<u64> {
        let (running, holdings) = (snapshot.pods.get(uid), snapshot.holdings.get(uid));
        match self {
            Signal::MemoryAvailable => running.map(PodUsage::working_set_bytes),
            Signal::NodeFsAvailable | Signal::ImageFsAvailable => Some(holdings?.disk.bytes),
            Signal::NodeFsInodesFree | Signal::ImageFsInodesFree => Some(holdings?.disk.inodes),
            Signal::PidAvailable => running.and(holdings).map(|holdings| holdings.processes),
        }
    }
}

/// An eviction threshold: a signal and its minimum available amount.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Threshold {
    pub(crate) signal: Signal,
    minimum: Minimum,
    /// Time for which the threshold must be met before pods are evicted; zero for a hard threshold.
    pub(crate) grace_period: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Minimum {
    Amount(u64),
    Percent(f64),
}

impl Threshold {
    /// Returns whether this is a hard threshold, which evicts immediately and reduces node allocatable.
    pub(crate) fn is_hard(&self) -> bool {
        self.grace_period.is_zero()
    }

    /// Returns the minimum available amount for a resource of the given `capacity`.
    pub(crate) fn quantity(&self, capacity: u64) -> u64 {
        match self.minimum {
            Minimum::Amount(amount) => amount,
            Minimum::Percent(percent) => (capacity as f64 * percent / 100.0) as u64,
        }
    }
}

/// Parses a comma-separated list of thresholds.
pub(crate) fn parse(text: &str) -> Result<Vec<Threshold>, KubeletError> {
    let one = |part: &str| -> Option<Threshold> {
        let (name, minimum) = part.split_once('<')?;
        let minimum = match minimum.strip_suffix('%') {
            Some(percent) => Minimum::Percent(percent.parse().ok().filter(|p| (0.0..=100.0).contains(p))?),
            None => Minimum::Amount(u64::try_from(value(minimum)?).ok()?),
        };
        Some(Threshold { signal: Signal::named(name.trim())?, minimum, grace_period: Duration::ZERO })
    };
    let parts = text.split(',').map(str::trim).filter(|part| !part.is_empty());
    parts
        .map(|part| {
            one(part).ok_or_else(|| KubeletError::Configuration {
                what: "eviction threshold",
                value: part.to_owned(),
            })
        })
        .collect()
}

/// Parses the hard and soft thresholds of a configuration.
pub(crate) fn of(config: &KubeletConfig) -> Result<Vec<Threshold>, KubeletError> {
    all(&config.eviction_hard, &config.eviction_soft, &config.eviction_soft_grace_period)
}

/// Parses hard thresholds, soft thresholds and the grace periods of the latter.
pub(crate) fn all(
    hard: &str,
    soft_thresholds: &str,
    grace_period: &str,
) -> Result<Vec<Threshold>, KubeletError> {
    let mut all = parse(hard)?;
    all.extend(soft(soft_thresholds, grace_period)?);
    Ok(all)
}

fn soft(thresholds: &str, grace_period: &str) -> Result<Vec<Threshold>, KubeletError> {
    let mut soft = parse(thresholds)?;
    for part in grace_period.split(',').map(str::trim).filter(|part| !part.is_empty()) {
        let invalid =
            || KubeletError::Configuration { what: "eviction grace period", value: part.to_owned() };
        let (name, text) = part.split_once('=').ok_or_else(invalid)?;
        let signal = Signal::named(name.trim()).ok_or_else(invalid)?;
        let period = client::duration::parse(text.trim())
            .ok()
            .filter(|period| !period.is_zero())
            .ok_or_else(invalid)?;
        soft.iter_mut().filter(|one| one.signal == signal).for_each(|one| one.grace_period = period);
    }
    match soft.iter().find(|threshold| threshold.is_hard()) {
        Some(threshold) => Err(KubeletError::NoGracePeriod(threshold.signal.name())),
        None => Ok(soft),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn thresholds_parse_as_quantities_or_percentages() {
        let parsed = parse(crate::config::DEFAULT_EVICTION_HARD).expect("valid thresholds");
        assert_eq!(parsed.len(), 5);
        assert_eq!(parsed[0].quantity(1 << 40), 100 << 20);
        assert_eq!(parsed[1].quantity(1000), 100);
        assert!(parse("").expect("no thresholds").is_empty());
        for invalid in ["memory.available<x", "memory.available", "cpu<1", "nodefs.available<101%"] {
            assert!(parse(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn soft_thresholds_require_a_grace_period() {
        let parsed = soft("memory.available<1Gi", "memory.available=1m30s").expect("valid threshold");
        assert_eq!((parsed[0].grace_period, parsed[0].is_hard()), (Duration::from_secs(90), false));
        let error = soft("memory.available<1Gi", "").expect_err("grace period is missing");
        assert!(matches!(error, KubeletError::NoGracePeriod("memory.available")), "{error}");
        for invalid in ["memory.available=", "memory.available=90", "memory.available=0s", "cpu=1s", "x"] {
            assert!(soft("memory.available<1Gi", invalid).is_err(), "{invalid}");
        }
    }
}
