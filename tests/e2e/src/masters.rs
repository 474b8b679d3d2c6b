//! Standalone masters, each on a simulated host of its own.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use testbed::block_on;
use testbed::lan::{Bridge, Host};
use testbed::process::{ChildGuard, Signal};

use crate::api::Api;
use crate::binary::{Output, binary};
use crate::memory_limit::MemoryLimit;
use crate::scenario::eventually;

const BRIDGE: &str = "xmst";
const NETWORK: &str = "10.98.3";
const READY: Duration = Duration::from_secs(30);

/// Hosts named `a`, `b` and so on, numbered from 0, with a directory and at most one process each.
pub struct Masters {
    running: Vec<Option<ChildGuard>>,
    hosts: Vec<Host>,
    _bridge: Bridge,
    root: tempfile::TempDir,
    /// Variables for all processes started from now on.
    pub env: Vec<(&'static str, String)>,
    /// The memory of the first hosts, for the masters started from now on.
    pub memory: Vec<Arc<MemoryLimit>>,
}

impl Masters {
    /// Creates `count` idle hosts.
    pub fn new(count: u8) -> Result<Masters> {
        let root = tempfile::Builder::new().prefix("xebec-masters-").tempdir()?;
        let bridge = Bridge::new(BRIDGE, NETWORK)?;
        let hosts =
            (1..=count).map(|number| Host::on(BRIDGE, NETWORK, number)).collect::<Result<Vec<_>>>()?;
        Ok(Masters {
            running: hosts.iter().map(|_| None).collect(),
            hosts,
            _bridge: bridge,
            root,
            env: Vec::new(),
            memory: Vec::new(),
        })
    }

    /// Returns the address at which the hosts reach this process.
    pub fn gateway(&self) -> String {
        format!("{NETWORK}.254")
    }

    /// Returns the name of a host.
    pub fn name(&self, host: usize) -> &'static str {
        &"abcdefgh"[host..=host]
    }

    /// Returns the address of a host.
    pub fn address(&self, host: usize) -> &str {
        self.hosts[host].address()
    }

    /// Returns the URL of a host's API server.
    pub fn url(&self, host: usize) -> String {
        format!("https://{}:6443", self.address(host))
    }

    /// Returns a path in a temporary directory. A host's `--dir` is the path of its name.
    pub fn path(&self, name: &str) -> String {
        self.root.path().join(name).display().to_string()
    }

    /// Returns a host's `--dir`.
    pub fn dir(&self, host: usize) -> PathBuf {
        self.root.path().join(self.name(host))
    }

    /// Returns a client with the admin credentials of a host.
    pub fn api(&self, host: usize) -> Result<Api> {
        Api::new(&self.url(host), &self.dir(host).join("cluster"), "ca.crt")
    }

    /// Returns what the processes of a host have printed.
    pub fn log(&self, host: usize) -> String {
        fs::read_to_string(self.dir(host).with_extension("log")).unwrap_or_default()
    }

    fn command(&self, mut command: Command, args: &[&str]) -> Command {
        command.args(args).envs(self.env.clone());
        command.current_dir(self.root.path()).env_remove("KUBECONFIG").stdin(Stdio::null());
        command
    }

    /// Runs `xebec` on a host to completion.
    pub fn run(&self, host: usize, args: &[&str]) -> Result<Output> {
        let mut command = self.command(Command::new(binary()?.canonicalize()?), args);
        Ok(self.hosts[host].namespace().run(|| command.output())??.into())
    }

    /// Starts `program SUBCOMMAND` on a host, with the host's name and directory.
    pub fn spawn(&mut self, host: usize, program: &Path, subcommand: &str, flags: &[&str]) -> Result<()> {
        let (name, dir) = (self.name(host), self.path(self.name(host)));
        let log = self.dir(host).with_extension("log");
        let args = [&[subcommand, "--name", name, "--dir", &dir], flags].concat();
        let program = program.canonicalize()?;
        let command =
            self.memory.get(host).map_or_else(|| Command::new(&program), |limit| limit.command(&program));
        let mut command = self.command(command, &args);
        self.running[host] = Some(ChildGuard::spawn(&mut command, &log, Some(self.hosts[host].namespace()))?);
        Ok(())
    }

    /// Starts `xebec` on a host in addition to the host's own process.
    pub fn spawn_beside(&self, host: usize, args: &[&str]) -> Result<ChildGuard> {
        let mut command = self.command(Command::new(binary()?.canonicalize()?), args);
        ChildGuard::spawn(&mut command, Path::new("/dev/null"), Some(self.hosts[host].namespace()))
    }

    /// Starts a master of the binary under test and waits until it is ready.
    pub fn start(&mut self, host: usize, flags: &[&str]) -> Result<()> {
        self.spawn(host, &binary()?, "master", flags)?;
        self.wait_ready(host)
    }

    /// Waits until a master is ready.
    pub fn wait_ready(&self, host: usize) -> Result<()> {
        let ready = eventually("the master is ready", READY, || self.api(host)?.get("/readyz"));
        ready.map(drop).with_context(|| format!("log of {}:\n{}", self.name(host), self.log(host)))
    }

    /// Creates a cluster of the first three hosts that runs `program`.
    pub fn create(&mut self, program: &Path, flags: &[&str]) -> Result<()> {
        let named = [0, 1, 2].map(|host| format!("{}={}", self.name(host), self.address(host))).join(",");
        self.spawn(0, program, "master", &[&["--new-cluster", "--masters", &named], flags].concat())?;
        let shared = self.dir(0).join("cluster");
        eventually("the cluster directory is complete", READY, || {
            ensure!(shared.join("cluster.json").exists(), "{}", self.log(0));
            Ok(())
        })?;
        for host in [1, 2] {
            fs::create_dir(self.dir(host))?;
            ensure!(Command::new("cp").arg("-r").arg(&shared).arg(self.dir(host)).status()?.success());
            self.spawn(host, program, "master", flags)?;
        }
        [0, 1, 2].into_iter().try_for_each(|host| self.wait_ready(host))
    }

    /// Stops the process of a host with SIGTERM.
    pub fn stop(&mut self, host: usize) -> Result<()> {
        let process = self.running[host].take().context("the host runs nothing")?;
        block_on(process.stop(Signal::SIGTERM))
    }

    /// Kills the process of a host.
    pub fn kill(&mut self, host: usize) {
        self.running[host] = None;
    }
}
