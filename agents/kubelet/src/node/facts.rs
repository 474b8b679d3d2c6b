//! What the machine is: read from the kernel once.

use std::fs;
use std::net::Ipv4Addr;
use std::path::Path;

use nix::sys::statvfs::statvfs;

use crate::config::KubeletConfig;
use crate::eviction::thresholds::{Signal, Threshold};
use crate::pods::fields::NodeFacts;
use crate::pods::resources::{milli_value, value};

/// What pods do not get of the machine.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Reserved {
    pub(crate) cpu_milli: i128,
    pub(crate) memory_bytes: i128,
    pub(crate) storage_bytes: i128,
}

impl Reserved {
    /// Reads amounts with commas between them, as `cpu=100m,memory=200Mi,ephemeral-storage=1Gi`. The
    /// error says which one is wrong.
    pub(crate) fn parse(text: &str) -> Result<Reserved, String> {
        let mut reserved = Reserved::default();
        for part in text.split(',').map(str::trim).filter(|part| !part.is_empty()) {
            let wrong = || format!("{part:?} reserves nothing that can be reserved");
            let (name, amount) = part.split_once('=').ok_or_else(wrong)?;
            let (place, amount) = match name {
                "cpu" => (&mut reserved.cpu_milli, milli_value(amount)),
                "memory" => (&mut reserved.memory_bytes, value(amount)),
                "ephemeral-storage" => (&mut reserved.storage_bytes, value(amount)),
                _ => return Err(wrong()),
            };
            *place = amount.filter(|amount| *amount >= 0).ok_or_else(wrong)?;
        }
        Ok(reserved)
    }

    fn and(self, other: Reserved) -> Reserved {
        Reserved {
            cpu_milli: self.cpu_milli + other.cpu_milli,
            memory_bytes: self.memory_bytes + other.memory_bytes,
            storage_bytes: self.storage_bytes + other.storage_bytes,
        }
    }
}

/// What `config` keeps from pods for good. What hard eviction thresholds keep free comes on top of it.
pub(crate) fn reserved(config: &KubeletConfig) -> Result<Reserved, String> {
    Ok(Reserved::parse(&config.kube_reserved)?.and(Reserved::parse(&config.system_reserved)?))
}

/// What the Node's status says of its machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Machine {
    pub(crate) cpus: usize,
    pub(crate) memory_bytes: i128,
    pub(crate) storage_bytes: i128,
    pub(crate) machine_id: String,
    pub(crate) system_uuid: String,
    pub(crate) boot_id: String,
    pub(crate) kernel: String,
    pub(crate) os_image: String,
    /// In Go's words, as `amd64`.
    pub(crate) architecture: &'static str,
    /// As `containerd://1.6.20`.
    pub(crate) runtime: String,
}

impl Machine {
    /// Looks at the machine; `root_dir` tells which file system pods write to.
    pub(crate) fn look(root_dir: &Path, runtime: String) -> Machine {
        let read = |path: &str| fs::read_to_string(path).unwrap_or_default().trim().to_owned();
        let memory = read("/proc/meminfo");
        let kilobytes = memory
            .lines()
            .find_map(|line| line.strip_prefix("MemTotal:"))
            .and_then(|line| line.split_whitespace().next())
            .and_then(|number| number.parse::<i128>().ok());
        let storage = statvfs(root_dir)
            .map(|fs| i128::from(fs.blocks()) * i128::from(fs.fragment_size()))
            .unwrap_or_default();
        let machine_id = read("/etc/machine-id");
        let system_uuid = read("/sys/class/dmi/id/product_uuid");
        let os = read("/etc/os-release");
        let os_image = os
            .lines()
            .find_map(|line| line.strip_prefix("PRETTY_NAME="))
            .map(|name| name.trim_matches('"').to_owned());
        Machine {
            cpus: std::thread::available_parallelism().map_or(1, usize::from),
            memory_bytes: kilobytes.unwrap_or(0) * 1024,
            storage_bytes: storage,
            system_uuid: if system_uuid.is_empty() { machine_id.clone() } else { system_uuid },
            machine_id,
            boot_id: read("/proc/sys/kernel/random/boot_id"),
            kernel: read("/proc/sys/kernel/osrelease"),
            os_image: os_image.unwrap_or_else(|| "Linux".to_owned()),
            architecture: match std::env::consts::ARCH {
                "x86_64" => "amd64",
                "aarch64" => "arm64",
                other => other,
            },
            runtime,
        }
    }

    /// What pods may have in all: what nobody reserved.
    pub(crate) fn offered(&self, reserved: Reserved) -> Offered {
        let cpus = i128::try_from(self.cpus).unwrap_or(1);
        Offered {
            cpu_milli: (cpus * 1000 - reserved.cpu_milli).max(0),
            memory_bytes: (self.memory_bytes - reserved.memory_bytes).max(0),
            storage_bytes: (self.storage_bytes - reserved.storage_bytes).max(0),
        }
    }

    /// What pods may ask for: what is offered, less what hard eviction thresholds keep free. As upstream's
    /// node allocatable.
    pub(crate) fn allocatable(&self, reserved: Reserved, thresholds: &[Threshold]) -> Offered {
        let kept_free = |signal: Signal, capacity: i128| {
            let hard = thresholds.iter().find(|threshold| threshold.signal == signal && threshold.is_hard());
            hard.map_or(0, |hard| i128::from(hard.quantity(u64::try_from(capacity).unwrap_or(0))))
        };
        self.offered(reserved.and(Reserved {
            cpu_milli: 0,
            memory_bytes: kept_free(Signal::MemoryAvailable, self.memory_bytes),
            storage_bytes: kept_free(Signal::NodeFsAvailable, self.storage_bytes),
        }))
    }
}

/// A part of the machine.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Offered {
    pub(crate) cpu_milli: i128,
    pub(crate) memory_bytes: i128,
    pub(crate) storage_bytes: i128,
}

/// What pods may ask about the node.
pub(crate) fn node_facts(machine: &Machine, allocatable: Offered, ip: Ipv4Addr) -> NodeFacts {
    NodeFacts {
        ip: ip.to_string(),
        cpu_milli: allocatable.cpu_milli,
        memory_bytes: allocatable.memory_bytes,
        machine_memory_bytes: machine.memory_bytes,
        storage_bytes: allocatable.storage_bytes,
        has_apparmor: fs::read_to_string("/sys/module/apparmor/parameters/enabled")
            .is_ok_and(|enabled| enabled.starts_with('Y')),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::eviction::thresholds;

    #[test]
    fn pods_may_ask_for_what_is_neither_reserved_nor_kept_free() {
        let machine = Machine {
            cpus: 2,
            memory_bytes: 1000 << 20,
            storage_bytes: 1000,
            ..Machine::look(Path::new("/"), String::new())
        };
        let reserved = Reserved::parse("cpu=250m,memory=100Mi, ephemeral-storage=50").expect("amounts");
        let hard = thresholds::parse(thresholds::USUAL).expect("thresholds");
        let all = Offered { cpu_milli: 1750, memory_bytes: 900 << 20, storage_bytes: 950 };
        assert_eq!(machine.offered(reserved), all);
        let free = Offered { memory_bytes: 800 << 20, storage_bytes: 850, ..all };
        assert_eq!(machine.allocatable(reserved, &hard), free);
        let facts = node_facts(&machine, free, Ipv4Addr::LOCALHOST);
        assert_eq!((facts.memory_bytes, facts.machine_memory_bytes), (800 << 20, 1000 << 20));
        for wrong in ["cpu", "cpu=x", "cpu=-1", "gpu=1"] {
            assert!(Reserved::parse(wrong).is_err(), "{wrong}");
        }
    }
}
