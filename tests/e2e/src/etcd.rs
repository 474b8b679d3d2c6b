//! Debian's etcd binaries, and a single-member etcd cluster to compare with.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use testbed::store::{ClusterState, Member, Program, initial_cluster};

use crate::programs;
use crate::scenario::eventually;

/// Maximum wait for etcd to become healthy.
const READY: Duration = Duration::from_secs(20);

/// Returns the path of `etcd`, `etcdctl` or `etcdutl`, downloading it on first use.
pub fn program(name: &str) -> Result<PathBuf> {
    match std::env::var_os(format!("{}_BIN", name.to_uppercase())) {
        Some(path) => Ok(PathBuf::from(path)),
        None => Ok(programs::install("etcd", &[name])?.join(name)),
    }
}

/// Runs an etcd binary, expects it to succeed, and returns its standard output.
pub fn run(name: &str, args: &[&str]) -> Result<String> {
    let output = Command::new(program(name)?).args(args).output()?;
    ensure!(output.status.success(), "{name} {args:?}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?)
}

/// A single etcd member without TLS, killed on drop.
pub struct Etcd {
    member: Member,
    /// Client credentials as `name:password`; empty for anonymous access.
    pub user: String,
}

impl Etcd {
    /// Starts etcd on a new or restored data directory and waits until it reports healthy to `user`.
    pub fn start(data: &Path, user: &str) -> Result<Etcd> {
        Etcd::start_program(&program("etcd")?, data, user)
    }

    /// Like [`Etcd::start`], with another release of etcd.
    pub fn start_program(program: &Path, data: &Path, user: &str) -> Result<Etcd> {
        let mut member = Member::on_loopback("default", data.to_owned(), "http")?;
        let cluster = initial_cluster(std::slice::from_ref(&member));
        member.start(&Program::new(program, true), &cluster, ClusterState::New)?;
        let etcd = Etcd { member, user: user.to_owned() };
        eventually("etcd is healthy", READY, || etcd.ctl(&["endpoint", "health"]).map(drop))?;
        Ok(etcd)
    }

    /// Returns the client URL.
    pub fn endpoint(&self) -> &str {
        &self.member.client_url
    }

    /// Runs etcdctl against this member and returns its standard output.
    pub fn ctl(&self, args: &[&str]) -> Result<String> {
        run("etcdctl", &[&["--endpoints", &self.member.client_url, "--user", &self.user], args].concat())
    }
}
