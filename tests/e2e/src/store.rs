//! A cluster of `xebec store` processes with mutual TLS, driven by the real etcdctl.

use std::collections::BTreeMap;
use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use rcgen::{BasicConstraints, CertificateParams, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair};
use serde_json::Value;
use testbed::ports::free_url;
use testbed::store::{ClusterState, Member, Program, initial_cluster, kill_all, name};

use crate::binary::{Output, binary};
use crate::etcd;
use crate::host;
use crate::scenario::eventually;

/// Maximum wait for all members to become healthy.
const READY: Duration = Duration::from_secs(20);

/// A standalone store cluster. Dropping it kills the members and deletes their temporary directory.
pub struct StoreCluster {
    /// The parent of all members' data directories.
    dir: PathBuf,
    etcdctl: PathBuf,
    members: Vec<Member>,
    /// What each named member runs instead of the binary under test.
    releases: BTreeMap<String, Release>,
    /// Disables TLS, for load generators.
    plain: bool,
    /// Extra flags for every member.
    flags: Vec<String>,
    /// Client credentials as `name:password`. If empty, the client certificate identifies the user.
    pub user: String,
    /// Deletes the directory on drop, unless the caller owns it.
    _temporary: Option<tempfile::TempDir>,
}

/// A binary and the highest store feature level that it may use.
#[derive(Clone, Debug)]
pub struct Release {
    binary: PathBuf,
    level: u32,
}

impl Release {
    /// Returns the binary under test.
    pub fn present() -> Result<Release> {
        Release::of(binary()?)
    }

    /// Returns the release named by `$XEBEC_PREVIOUS`, if set.
    pub fn previous() -> Result<Option<Release>> {
        let Some(binary) = std::env::var_os("XEBEC_PREVIOUS").map(PathBuf::from) else { return Ok(None) };
        ensure!(binary.exists(), "XEBEC_PREVIOUS={} does not exist", binary.display());
        Release::of(binary).map(Some)
    }

    /// Returns the same binary, capped at the feature level of `other`.
    #[must_use]
    pub fn up_to(&self, other: &Release) -> Release {
        Release { level: self.level.min(other.level), ..self.clone() }
    }

    /// Returns the same binary, capped one feature level lower.
    #[must_use]
    pub fn below(&self) -> Release {
        Release { level: (self.level - 1).max(1), ..self.clone() }
    }

    /// Determines a binary's highest feature level from the error it prints for an unsupported level.
    fn of(binary: PathBuf) -> Result<Release> {
        let (dir, client, peer) = (tempfile::tempdir()?, free_url("http")?, free_url("http")?);
        let mut command = Command::new(&binary);
        command.args(["store", "--feature-level", "1000000", "--data-dir"]).arg(dir.path());
        command.args(["--listen-client-urls", &client, "--listen-peer-urls", &peer]);
        let output = command.args(["--initial-advertise-peer-urls", &peer]).output()?;
        let output = String::from_utf8_lossy(&output.stderr);
        let levels = output.split_once("levels 1 to ").map(|(_, newest)| newest);
        let level =
            levels.and_then(|newest| newest.split(|c: char| !c.is_ascii_digit()).next()?.parse().ok());
        let level = level
            .with_context(|| format!("{} did not report its feature levels: {output}", binary.display()))?;
        Ok(Release { binary, level })
    }
}

impl StoreCluster {
    /// Bootstraps a cluster of `count` members and waits until all are healthy.
    pub fn start(count: usize) -> Result<StoreCluster> {
        let own = tempfile::Builder::new().prefix("xebec-store-").tempdir()?;
        write_certificates(own.path())?;
        let stores = StoreCluster::start_all(own.path(), count, false, &[], None)?;
        Ok(StoreCluster { _temporary: Some(own), ..stores })
    }

    /// Like [`StoreCluster::start`], but without TLS, in `dir` and with extra `flags`.
    pub fn start_plain(dir: &Path, count: usize, flags: &[&str]) -> Result<StoreCluster> {
        StoreCluster::start_all(dir, count, true, flags, None)
    }

    /// Like [`StoreCluster::start_plain`], but runs `release`.
    pub fn start_release(
        dir: &Path,
        count: usize,
        flags: &[&str],
        release: &Release,
    ) -> Result<StoreCluster> {
        StoreCluster::start_all(dir, count, true, flags, Some(release))
    }

    fn start_all(
        dir: &Path,
        count: usize,
        plain: bool,
        flags: &[&str],
        release: Option<&Release>,
    ) -> Result<StoreCluster> {
        let mut stores = StoreCluster {
            dir: dir.to_owned(),
            etcdctl: etcd::program("etcdctl")?,
            members: Vec::new(),
            releases: BTreeMap::new(),
            plain,
            flags: flags.iter().map(|flag| (*flag).to_owned()).collect(),
            user: String::new(),
            _temporary: None,
        };
        for name in (0..count).map(name) {
            stores.prepare(&name)?;
            if let Some(release) = release {
                stores.releases.insert(name, release.clone());
            }
        }
        for n in 0..count {
            stores.spawn(n, ClusterState::New)?;
        }
        stores.wait_ready()?;
        Ok(stores)
    }

    /// Kills all members and restarts them from `dir`, a copy of their directory.
    pub fn move_to(&mut self, dir: &Path) -> Result<()> {
        kill_all(&mut self.members);
        self.dir = dir.to_owned();
        for n in 0..self.members.len() {
            self.members[n].data = dir.join(&self.members[n].name);
            self.spawn(n, ClusterState::New)?;
        }
        self.wait_ready()
    }

    /// Returns the PID of a running member.
    pub fn process(&self, name: &str) -> Result<u32> {
        Ok(self.members[self.position(name)?].pid()?.as_raw().try_into()?)
    }

    /// Pauses a member and waits until all its threads have stopped.
    pub fn pause(&self, name: &str) -> Result<()> {
        host::pause(self.process(name)?)
    }

    /// Waits until every member reports healthy.
    pub fn wait_ready(&self) -> Result<()> {
        eventually("all members are healthy", READY, || self.ctl(&["endpoint", "health"])?.ok().map(drop))
    }

    /// Assigns a new peer URL to a member, effective at its next start, and returns it.
    pub fn move_peer(&mut self, name: &str) -> Result<String> {
        let (n, url) = (self.position(name)?, free_url(if self.plain { "http" } else { "https" })?);
        self.members[n].peer_url.clone_from(&url);
        Ok(url)
    }

    /// Allocates addresses for a new member without starting it, and returns its peer URL.
    pub fn prepare(&mut self, name: &str) -> Result<String> {
        let member = Member::on_loopback(name, self.data(name), if self.plain { "http" } else { "https" })?;
        let peer = member.peer_url.clone();
        self.members.push(member);
        Ok(peer)
    }

    /// Starts a prepared member that has been added to the cluster.
    pub fn join(&mut self, name: &str) -> Result<()> {
        let n = self.position(name)?;
        self.spawn(n, ClusterState::Existing)
    }

    /// Kills a member with SIGKILL.
    pub fn kill(&mut self, name: &str) -> Result<()> {
        let n = self.position(name)?;
        self.members[n].kill();
        Ok(())
    }

    /// Returns a member's data directory.
    pub fn data(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    /// Waits until a member exits on its own and returns its complete log.
    pub fn ended(&mut self, name: &str) -> Result<String> {
        let n = self.position(name)?;
        let member = &mut self.members[n];
        eventually("the member exits", READY, || {
            member.exit_status().with_context(|| format!("{name} has not exited"))
        })?;
        member.kill();
        Ok(fs::read_to_string(member.log())?)
    }

    /// Returns a member's ID in hexadecimal, as etcdctl expects it.
    pub fn id(&self, name: &str) -> Result<String> {
        let members = self.json(&["member", "list"])?;
        let found = members["members"].as_array().into_iter().flatten().find(|m| m["name"] == name);
        let id = found.and_then(|member| member["ID"].as_u64());
        id.map(|id| format!("{id:x}")).with_context(|| format!("{name} is not listed in {members}"))
    }

    /// Adds a prepared member, starts it, and waits until it is a voter.
    pub fn grow(&mut self, name: &str) -> Result<()> {
        let others: Vec<&Member> = self.members.iter().filter(|member| member.pid().is_ok()).collect();
        let endpoints: Vec<&str> = others.iter().map(|member| member.client_url.as_str()).collect();
        let endpoints = endpoints.join(",");
        let peer = self.members[self.position(name)?].peer_url.clone();
        eventually("the member is added", READY, || {
            let output = self.ctl_with(&endpoints, &["member", "add", name, "--peer-urls", &peer], "")?;
            // An earlier attempt may have succeeded without its response arriving.
            ensure!(output.code == 0 || output.err.contains("Peer URLs already exists"), "{output:?}");
            Ok(())
        })?;
        self.join(name)?;
        eventually("the member is a voter", READY, || {
            let status =
                self.ctl_with(self.endpoint(name)?, &["endpoint", "status", "-w", "json"], "")?.ok()?;
            ensure!(!status.contains("\"isLearner\":true"), "{status}");
            self.ctl_with(self.endpoint(name)?, &["endpoint", "health"], "")?.ok().map(drop)
        })
    }

    /// Removes a member by ID through `endpoints`. Retries, because after a host stall the other members
    /// briefly appear unreachable and the request is rejected.
    pub fn remove(&self, endpoints: &str, id: &str) -> Result<()> {
        eventually("the member is removed", READY, || {
            let output = self.ctl_with(endpoints, &["member", "remove", id], "")?;
            let is_gone =
                output.out.contains("removed from cluster") || output.err.contains("member not found");
            ensure!(is_gone, "{output:?}");
            Ok(())
        })
    }

    /// Restarts a member with another release and waits until the cluster is healthy.
    pub fn switch_release(&mut self, name: &str, release: &Release) -> Result<()> {
        let n = self.position(name)?;
        self.releases.insert(name.to_owned(), release.clone());
        self.spawn(n, ClusterState::New)?;
        self.wait_ready()
    }

    /// Restarts a killed member.
    pub fn restart(&mut self, name: &str) -> Result<()> {
        let n = self.position(name)?;
        self.spawn(n, ClusterState::New)
    }

    /// Kills a member and drops it from the client endpoints.
    pub fn forget(&mut self, name: &str) -> Result<()> {
        let n = self.position(name)?;
        self.members.remove(n);
        self.releases.remove(name);
        Ok(())
    }

    fn position(&self, name: &str) -> Result<usize> {
        let found = self.members.iter().position(|member| member.name == name);
        found.ok_or_else(|| anyhow!("unknown member {name}"))
    }

    fn spawn(&mut self, n: usize, state: ClusterState) -> Result<()> {
        let release = self.releases.get(&self.members[n].name);
        let mut program = match release {
            Some(release) => Program::new(&release.binary, false),
            None => Program::new(&binary()?, false),
        };
        program.add_flags(&self.flags);
        if let Some(release) = release {
            program.add_flags(&["--feature-level", &release.level.to_string()]);
        }
        if !self.plain {
            program.add_flags(&["--client-cert-auth", "--peer-client-cert-auth"]);
            for (flag, file) in [
                ("--cert-file", "member.crt"),
                ("--key-file", "member.key"),
                ("--trusted-ca-file", "ca.crt"),
                ("--peer-cert-file", "member.crt"),
                ("--peer-key-file", "member.key"),
                ("--peer-trusted-ca-file", "ca.crt"),
            ] {
                program.add_file(flag, &self.dir.join(file));
            }
        }
        let cluster = initial_cluster(&self.members);
        self.members[n].start(&program, &cluster, state)
    }

    /// Returns the client URLs of all members, separated by commas.
    pub fn endpoints(&self) -> String {
        let urls: Vec<&str> = self.members.iter().map(|member| member.client_url.as_str()).collect();
        urls.join(",")
    }

    /// Returns a member's client URL.
    pub fn endpoint(&self, name: &str) -> Result<&str> {
        Ok(&self.members[self.position(name)?].client_url)
    }

    /// Returns a member's peer URL.
    pub fn peer(&self, name: &str) -> Result<&str> {
        Ok(&self.members[self.position(name)?].peer_url)
    }

    /// Returns the directory that holds `ca.crt`, `client.crt` and `client.key`.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Runs etcdctl against all members.
    pub fn ctl(&self, args: &[&str]) -> Result<Output> {
        self.ctl_with(&self.endpoints(), args, "")
    }

    /// Runs etcdctl against `endpoints` with `input` on standard input.
    pub fn ctl_with(&self, endpoints: &str, args: &[&str], input: &str) -> Result<Output> {
        let mut child = self.ctl_command(endpoints, args).stdin(Stdio::piped()).spawn()?;
        let mut stdin = child.stdin.take().context("etcdctl has no stdin")?;
        // Ignore EPIPE: a command may exit without reading its input.
        let _ = stdin.write_all(input.as_bytes());
        drop(stdin);
        let output = child.wait_with_output()?;
        Ok(output.into())
    }

    /// Builds an etcdctl command without starting it.
    pub fn ctl_command(&self, endpoints: &str, args: &[&str]) -> Command {
        let dir = &self.dir;
        let mut command = Command::new(&self.etcdctl);
        command.arg("--endpoints").arg(endpoints).args(["--command-timeout", "15s"]);
        if !self.plain {
            for (flag, file) in [("--cacert", "ca.crt"), ("--cert", "client.crt"), ("--key", "client.key")] {
                command.arg(flag).arg(dir.join(file));
            }
        }
        if !self.user.is_empty() {
            command.args(["--user", &self.user]);
        }
        command.args(args).stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    }

    /// Runs etcdctl with `-w json` and parses the output.
    pub fn json(&self, args: &[&str]) -> Result<Value> {
        let out = self.ctl(&[args, &["-w", "json"]].concat())?.ok()?;
        serde_json::from_str(&out).with_context(|| format!("{args:?} printed {out}"))
    }

    /// Runs etcdctl, expects it to succeed, and returns its standard output.
    pub fn ok(&self, args: &[&str]) -> Result<String> {
        self.ctl(args)?.ok().with_context(|| format!("etcdctl {args:?}"))
    }

    /// Runs etcdctl and expects it to fail with an error that contains `expected`.
    pub fn rejected(&self, args: &[&str], expected: &str) -> Result<()> {
        let output = self.ctl(args)?.rejected().with_context(|| format!("etcdctl {args:?}"))?;
        ensure!(output.contains(expected), "etcdctl {args:?}: expected {expected:?} in:\n{output}");
        Ok(())
    }
}

/// Writes a CA certificate, one certificate shared by all members, and a client certificate.
fn write_certificates(dir: &Path) -> Result<()> {
    let key = KeyPair::generate()?;
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    fs::write(dir.join("ca.crt"), params.self_signed(&key)?.pem())?;
    let issuer = Issuer::new(params, key);
    for name in ["member", "client"] {
        let key = KeyPair::generate()?;
        let mut params = CertificateParams::new(vec!["localhost".to_owned(), "127.0.0.1".to_owned()])?;
        params.distinguished_name.push(rcgen::DnType::CommonName, name);
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        fs::write(dir.join(format!("{name}.crt")), params.signed_by(&key, &issuer)?.pem())?;
        fs::write(dir.join(format!("{name}.key")), key.serialize_pem())?;
    }
    Ok(())
}
