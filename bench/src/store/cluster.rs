//! A local three-member cluster of either system.

use std::fs::{self, File};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use serde::{Deserialize, Serialize};

use super::delay::Proxies;
use super::target::{Target, http_get};

const MEMBERS: usize = 3;
/// Maximum wait for a member to become healthy, including the recovery of a million keys from disk.
const START_WAIT: Duration = Duration::from_secs(120);
const POLL: Duration = Duration::from_millis(50);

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

/// Three member processes, killed on drop.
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
    running: Vec<Child>,
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.kill();
    }
}

impl Cluster {
    /// Starts a new cluster in an empty directory, with the first member as leader. Also returns the server
    /// version.
    pub(crate) fn start(
        system: System,
        binary: &Path,
        dir: &Path,
        impairment: Option<Impairment>,
    ) -> Result<(Cluster, String)> {
        if dir.exists() {
            fs::remove_dir_all(dir).with_context(|| format!("{}", dir.display()))?;
        }
        fs::create_dir_all(dir).with_context(|| format!("{}", dir.display()))?;
        let ports = free_ports(3 * MEMBERS)?;
        let (client_ports, peer_ports) = ports[..2 * MEMBERS].split_at(MEMBERS);
        let (mut advertised_ports, mut proxies, mut flags) = (peer_ports, Proxies::default(), Vec::new());
        if impairment == Some(Impairment::Latency) {
            advertised_ports = &ports[2 * MEMBERS..];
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
        for member in 0..MEMBERS {
            let log = self.dir.join(format!("member-{}.log", member + 1));
            let log = File::options().create(true).append(true).open(&log)?;
            let mut command = self.command(member);
            command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
            let child = command
                .spawn()
                .with_context(|| format!("failed to start {}", command.get_program().display()))?;
            self.running.push(child);
        }
        let target = self.target();
        for (member, endpoint) in target.endpoints.iter().enumerate() {
            self.wait_until_healthy(member, endpoint)?;
        }
        target.lead_first().with_context(|| self.logs())
    }

    /// Kills all members with SIGKILL. Unlike a power loss, this preserves the page cache.
    pub(crate) fn kill(&mut self) {
        for child in &mut self.running {
            // The process may already have exited.
            child.kill().ok();
        }
        for mut child in self.running.drain(..) {
            child.wait().ok();
        }
    }

    pub(crate) fn target(&self) -> Target {
        Target {
            endpoints: self.client_ports.iter().map(|port| format!("127.0.0.1:{port}")).collect(),
            pids: self.running.iter().map(Child::id).collect(),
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

    fn wait_until_healthy(&mut self, member: usize, endpoint: &str) -> Result<()> {
        let until = Instant::now() + START_WAIT;
        loop {
            if http_get(endpoint, "/health").is_ok() {
                return Ok(());
            }
            if let Some(child) = self.running.get_mut(member)
                && let Some(status) = child.try_wait()?
            {
                bail!(
                    "member {} of {} exited with {status}: {}",
                    member + 1,
                    self.system.name(),
                    self.logs()
                );
            }
            if Instant::now() > until {
                bail!("member {} was not healthy within {START_WAIT:?}: {}", member + 1, self.logs());
            }
            std::thread::sleep(POLL);
        }
    }

    /// Returns a member's data directory.
    pub(crate) fn data(&self, member: usize) -> PathBuf {
        self.dir.join(format!("member-{}", member + 1))
    }

    /// Builds a member's command line. Both systems accept etcd's flags.
    fn command(&self, member: usize) -> Command {
        let url = |port: &u16| format!("http://127.0.0.1:{port}");
        let (client, peer) = (url(&self.client_ports[member]), url(&self.peer_ports[member]));
        let all: Vec<String> = self
            .advertised_ports
            .iter()
            .enumerate()
            .map(|(n, port)| format!("m{}={}", n + 1, url(port)))
            .collect();
        let mut command = match self.impairment {
            Some(Impairment::SlowDisk(delay)) => with_slow_disk(&self.binary, delay),
            _ => Command::new(&self.binary),
        };
        match self.system {
            System::Etcd => command.args(["--log-level", "warn"]),
            System::Xebec => command.arg("store").env("XEBEC_LOG", "warn"),
        };
        command.arg("--name").arg(format!("m{}", member + 1)).arg("--data-dir").arg(self.data(member));
        for (name, value) in [
            ("--listen-client-urls", client.as_str()),
            ("--advertise-client-urls", client.as_str()),
            ("--listen-peer-urls", peer.as_str()),
            ("--initial-advertise-peer-urls", url(&self.advertised_ports[member]).as_str()),
            ("--initial-cluster", all.join(",").as_str()),
            ("--initial-cluster-state", "new"),
            // Only the benchmark triggers compaction.
            ("--auto-compaction-retention", "0"),
            // Large enough for every workload. All other settings are defaults.
            ("--quota-backend-bytes", "8589934592"),
        ] {
            command.arg(name).arg(value);
        }
        command.args(&self.flags);
        command
    }
}

/// Returns a command that runs `binary` with each fsync delayed.
fn with_slow_disk(binary: &Path, delay: Duration) -> Command {
    let mut command = Command::new("strace");
    // With -D the child process is `binary` itself, and the tracer exits when it does.
    command.args(["-D", "-f", "-qq", "--seccomp-bpf", "-o", "/dev/null", "--signal=none"]);
    // strace stops a new thread at every system call until its first traced one, so also trace the calls with which
    // the threads of glibc and Go start.
    command.arg("--trace=fsync,fdatasync,set_robust_list,sigaltstack");
    command.arg(format!("--inject=fsync,fdatasync:delay_exit={}", delay.as_micros())).arg(binary);
    command
}

/// Returns ports that are currently unused.
fn free_ports(count: usize) -> Result<Vec<u16>> {
    let listeners: Result<Vec<TcpListener>, _> =
        (0..count).map(|_| TcpListener::bind("127.0.0.1:0")).collect();
    listeners?.iter().map(|listener| Ok(listener.local_addr()?.port())).collect()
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
