//! A local cluster of either system.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use drill::nemesis::on_slow_disk;
use serde::{Deserialize, Serialize};

use super::delay::Proxies;
use super::member::{Config, Member, free_ports};
use super::target::Target;

/// Maximum wait for a member to become healthy, including the recovery of a million keys from disk.
const START_WAIT: Duration = Duration::from_secs(120);

/// The system under test.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum System {
    /// An etcd binary.
    Etcd,
    /// This binary, run as `xebec store`.
    Xebec,
}

impl System {
    pub(crate) fn name(self) -> &'static str {
        match self {
            System::Etcd => "etcd",
            System::Xebec => "xebec",
        }
    }
}

/// A simulated property of the hardware.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Impairment {
    /// Every fsync takes this much longer.
    SlowDisk(Duration),
    /// Peer traffic passes through [`Cluster::proxies`].
    Latency,
}

/// Member processes, killed on drop.
pub(crate) struct Cluster {
    system: System,
    binary: PathBuf,
    dir: PathBuf,
    client_ports: Vec<u16>,
    peer_ports: Vec<u16>,
    advertised_ports: Vec<u16>,
    impairment: Option<Impairment>,
    pub(crate) proxies: Proxies,
    /// Additional flags for the next start of the members.
    pub(crate) flags: Vec<&'static str>,
    running: Vec<Member>,
}

impl Cluster {
    /// Starts a new cluster in an empty directory, with the first member as leader. Also returns the server
    /// version.
    pub(crate) fn start(
        system: System,
        binary: &Path,
        dir: &Path,
        members: usize,
        impairment: Option<Impairment>,
    ) -> Result<(Cluster, String)> {
        if dir.exists() {
            fs::remove_dir_all(dir).with_context(|| format!("{}", dir.display()))?;
        }
        fs::create_dir_all(dir).with_context(|| format!("{}", dir.display()))?;
        let ports = free_ports(3 * members)?;
        let (client_ports, peer_ports) = ports[..2 * members].split_at(members);
        let (mut advertised_ports, mut proxies, mut flags) = (peer_ports, Proxies::default(), Vec::new());
        if impairment == Some(Impairment::Latency) {
            advertised_ports = &ports[2 * members..];
            advertised_ports.iter().zip(peer_ports).try_for_each(|(port, peer)| proxies.add(*port, *peer))?;
        }
        if impairment.is_some() {
            // etcd's defaults, which suit round trips of up to 100 ms.
            flags.extend(["--heartbeat-interval", "100", "--election-timeout", "1000"]);
        }
        let mut cluster = Cluster {
            system,
            binary: binary.to_owned(),
            dir: dir.to_owned(),
            client_ports: client_ports.to_vec(),
            peer_ports: peer_ports.to_vec(),
            advertised_ports: advertised_ports.to_vec(),
            impairment,
            proxies,
            flags,
            running: Vec::new(),
        };
        let version = cluster.run()?;
        Ok((cluster, version))
    }

    /// Starts all members on their existing data directories and makes the first one the leader.
    pub(crate) fn run(&mut self) -> Result<String> {
        ensure!(self.running.is_empty(), "the members are already running");
        let url = |port: &u16| format!("http://127.0.0.1:{port}");
        let peer_urls: Vec<String> = self.advertised_ports.iter().map(url).collect();
        for (index, &client_port) in self.client_ports.iter().enumerate() {
            let config = Config {
                data: &self.data(index),
                client_port,
                listen_peer_url: &url(&self.peer_ports[index]),
                peer_urls: &peer_urls,
                index,
            };
            self.running.push(Member::start(self.command(), &config)?);
        }
        for member in &mut self.running {
            member.wait_until_healthy(START_WAIT).context(self.system.name())?;
        }
        let version = self.target().lead_first().context(self.system.name())?;
        // Xebec reports the etcd version whose protocol it implements.
        Ok(if self.system == System::Etcd { version } else { env!("CARGO_PKG_VERSION").to_owned() })
    }

    /// Kills all members with SIGKILL. Unlike a power loss, this preserves the page cache.
    pub(crate) fn kill(&mut self) {
        self.running.iter_mut().for_each(Member::kill);
        self.running.clear();
    }

    pub(crate) fn target(&self) -> Target {
        Target {
            endpoints: self.running.iter().map(|member| member.endpoint.clone()).collect(),
            pids: self.running.iter().map(Member::pid).collect(),
        }
    }

    /// Returns the disk usage of all data directories in bytes.
    pub(crate) fn disk_bytes(&self) -> Result<u64> {
        dir_bytes(&self.dir)
    }

    /// Returns an error context that points to the members' logs.
    pub(crate) fn logs(&self) -> String {
        format!("{} cluster (logs in {})", self.system.name(), self.dir.display())
    }

    /// Returns a member's data directory.
    pub(crate) fn data(&self, member: usize) -> PathBuf {
        self.dir.join(format!("member-{}", member + 1))
    }

    fn command(&self) -> Command {
        let mut command = match self.impairment {
            Some(Impairment::SlowDisk(delay)) => on_slow_disk(&self.binary, delay),
            _ => Command::new(&self.binary),
        };
        match self.system {
            System::Etcd => command.args(["--log-level", "warn"]),
            System::Xebec => command.arg("store"),
        };
        command.args(&self.flags);
        command
    }
}

fn dir_bytes(dir: &Path) -> Result<u64> {
    let mut total = 0;
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let metadata = entry.metadata()?;
        total += if metadata.is_dir() { dir_bytes(&entry.path())? } else { allocated(&metadata) };
    }
    Ok(total)
}

/// Returns a file's allocated size, because both systems use sparse files.
fn allocated(metadata: &fs::Metadata) -> u64 {
    use std::os::unix::fs::MetadataExt;
    metadata.blocks() * 512
}
