//! The members of a standalone store. `xebec store` and etcd take the same flags.

use std::ffi::OsString;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::time::Duration;

use anyhow::{Context, Result};
use network::Namespace;
use nix::unistd::Pid;
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use crate::Env;
use crate::disk::on_slow_disk;
use crate::lan::OwnedNamespace;
use crate::peer_links::{PeerLinks, forward_clients};
use crate::ports::free_url;
use crate::process::{ChildGuard, log_tail};

const CLIENT_PORT: u16 = 2379;
pub(crate) const PEER_PORT: u16 = 2380;

/// What a member runs.
#[derive(Clone, Debug, Default)]
pub struct Program {
    binary: PathBuf,
    /// Whether the binary is etcd.
    pub is_etcd: bool,
    /// Flags in addition to names, addresses and directories.
    flags: Vec<OsString>,
    /// Additional variables.
    pub env: Env,
    /// The time that is added to every sync.
    pub fsync_delay: Duration,
    /// Runs the member in a process group of its own, which Ctrl-C does not reach.
    pub is_detached: bool,
}

impl Program {
    /// Describes `xebec store` or etcd with default settings.
    pub fn new(binary: &Path, is_etcd: bool) -> Program {
        Program { binary: binary.to_owned(), is_etcd, ..Program::default() }
    }

    /// Appends to the command line.
    pub fn add_flags(&mut self, flags: &[impl AsRef<str>]) {
        self.flags.extend(flags.iter().map(|flag| flag.as_ref().into()));
    }

    /// Appends a flag whose value is a file.
    pub fn add_file(&mut self, flag: &str, file: &Path) {
        self.flags.extend([flag.into(), file.into()]);
    }

    fn command(&self) -> Command {
        let mut command = if self.fsync_delay.is_zero() {
            Command::new(&self.binary)
        } else {
            on_slow_disk(&self.binary, self.fsync_delay)
        };
        if !self.is_etcd {
            command.arg("store");
        }
        if self.is_detached {
            command.process_group(0);
        }
        // The host's settings describe its real member, whose files this one must not open.
        for (name, _) in std::env::vars_os() {
            let is_setting =
                name.to_str().is_some_and(|name| name.starts_with("ETCD_") || name.starts_with("XEBEC_"));
            if is_setting && name != "XEBEC_LOG" {
                command.env_remove(name);
            }
        }
        command.env("XEBEC_CONFIG_FILE", "/dev/null").envs(self.env.clone()).args(&self.flags);
        command
    }
}

/// A member's settings, and its process if it was started. The process is killed on drop.
pub struct Member {
    /// The value of `--name`.
    pub name: String,
    /// The data directory. The log is written beside it.
    pub data: PathBuf,
    /// The URL at which the member serves clients.
    pub client_url: String,
    /// The URL at which the other members reach this one.
    pub peer_url: String,
    /// The URL at which the member listens for its peers, if a proxy occupies `peer_url`.
    pub listen_peer_url: Option<String>,
    namespace: Option<Namespace>,
    process: Option<ChildGuard>,
}

/// The value of `--initial-cluster-state`, which matters only to a member without data.
#[derive(Clone, Copy, Debug)]
pub enum ClusterState {
    /// The member founds the cluster together with the others.
    New,
    /// The member was added to a running cluster.
    Existing,
}

/// Returns the usual name of the member with an index.
pub fn name(index: usize) -> String {
    format!("m{}", index + 1)
}

/// Returns the value of `--initial-cluster`.
pub fn initial_cluster(members: &[Member]) -> String {
    let pairs: Vec<String> =
        members.iter().map(|member| format!("{}={}", member.name, member.peer_url)).collect();
    pairs.join(",")
}

/// Kills all members at once, so that none of them has time to react to the end of another.
pub fn kill_all(members: &mut [Member]) {
    for process in members.iter_mut().filter_map(|member| member.process.as_mut()) {
        // The process may already have exited.
        let _ = process.0.kill();
    }
    members.iter_mut().for_each(Member::kill);
}

impl Member {
    /// Describes a member without starting it.
    pub fn new(name: &str, data: PathBuf, client_url: String, peer_url: String) -> Member {
        Member {
            name: name.to_owned(),
            data,
            client_url,
            peer_url,
            listen_peer_url: None,
            namespace: None,
            process: None,
        }
    }

    /// Describes a member on free loopback ports.
    pub fn on_loopback(name: &str, data: PathBuf, scheme: &str) -> Result<Member> {
        Ok(Member::new(name, data, free_url(scheme)?, free_url(scheme)?))
    }

    /// Starts the member's process in place of any earlier one, without waiting until it serves.
    pub fn start(&mut self, program: &Program, initial_cluster: &str, state: ClusterState) -> Result<()> {
        self.kill();
        let state = match state {
            ClusterState::New => "new",
            ClusterState::Existing => "existing",
        };
        let mut command = program.command();
        command
            .args(["--name", &self.name])
            .args(["--listen-client-urls", &self.client_url, "--advertise-client-urls", &self.client_url])
            .args(["--listen-peer-urls", self.listen_peer_url.as_ref().unwrap_or(&self.peer_url)])
            .args(["--initial-advertise-peer-urls", &self.peer_url])
            .args(["--initial-cluster", initial_cluster, "--initial-cluster-state", state])
            // Scripts that wrap the binary take the data directory from the last argument.
            .arg("--data-dir")
            .arg(&self.data);
        self.process = Some(ChildGuard::spawn(&mut command, &self.log(), self.namespace.as_ref())?);
        Ok(())
    }

    /// Kills the process, if there is one, and forgets it.
    pub fn kill(&mut self) {
        self.process = None;
    }

    /// Returns the ID of the process, unless it was never started or was forgotten.
    pub fn pid(&self) -> Result<Pid> {
        self.process.as_ref().map(ChildGuard::pid).with_context(|| format!("{} is not running", self.name))
    }

    /// Returns whether there is a process that has not exited.
    pub fn is_running(&mut self) -> bool {
        self.process.is_some() && self.exit_status().is_none()
    }

    /// Returns the status of the process, if it has exited.
    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        self.process.as_mut()?.0.try_wait().ok()?
    }

    /// Blocks until the process, if there is one, has exited.
    pub fn wait(&mut self) -> Result<()> {
        if let Some(process) = &mut self.process {
            process.0.wait()?;
        }
        Ok(())
    }

    /// Returns the file with the output of all of the member's processes.
    pub fn log(&self) -> PathBuf {
        self.data.with_extension("log")
    }

    /// Returns the last lines of the log.
    pub fn log_tail(&self, lines: usize) -> String {
        log_tail(&self.log(), lines)
    }
}

/// A network namespace for each member, connected to the others only through [`PeerLinks`].
#[derive(Default)]
pub struct Network {
    /// The links between the members.
    pub links: PeerLinks,
    /// The URLs at which this process reaches the members. No fault affects them.
    pub client_urls: Vec<String>,
    proxies: JoinSet<()>,
    namespaces: Vec<OwnedNamespace>,
}

impl Network {
    /// Creates the network and describes its `count` members, with all their files in `dir`.
    pub async fn create(dir: &Path, count: usize) -> Result<(Network, Vec<Member>)> {
        let mut network = Network::default();
        for member in 0..count {
            network.namespaces.push(OwnedNamespace::create(&dir.join("netns"), &name(member)).await?);
        }
        let mut members = Vec::new();
        for to in 0..count {
            let namespace = Namespace::clone(&network.namespaces[to]);
            let address = Ipv4Addr::new(127, 0, 0, u8::try_from(to + 1)?);
            let client = SocketAddr::from((address, CLIENT_PORT));
            let peer = SocketAddr::from((address, PEER_PORT));
            let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
            network.client_urls.push(format!("http://{}", listener.local_addr()?));
            network.proxies.spawn(forward_clients(listener, namespace.clone(), client));
            // A namespace has only a loopback interface, on which the proxy stands in for the other members.
            for from in (0..count).filter(|from| *from != to) {
                let listener = network.namespaces[from].listen(peer).await?;
                network.proxies.spawn(network.links.carry((from, to), listener, namespace.clone(), peer)?);
            }
            let member = Member::new(
                &name(to),
                dir.join(name(to)),
                format!("http://{client}"),
                format!("http://{peer}"),
            );
            members.push(Member { namespace: Some(namespace), ..member });
        }
        Ok((network, members))
    }
}
