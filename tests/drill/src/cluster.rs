//! The cluster under test, and fault injection through signals and nftables partitions.

use std::fs;
use std::io::Write;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use client::{ClientTls, Trust};
use http::Uri;
use network::Namespace;
use network::namespace::DEFAULT_DIR;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use rcgen::{
    CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, Issuer, KeyPair,
    PKCS_ECDSA_P256_SHA256,
};
use serde_json::Value;

/// Maximum wait for a master to stop after SIGSTOP.
const PAUSE_WAIT: Duration = Duration::from_secs(10);
/// An identity whose writes must carry a fence.
const CONTROLLER_MANAGER: &str = "system:kube-controller-manager";
/// The nftables table that holds the partition rules.
const TABLE: &str = "xebec_drill";

/// One master.
pub struct Master {
    /// The master's name.
    pub name: String,
    /// The URL of its API server.
    pub url: Uri,
    address: Ipv4Addr,
    namespace: Namespace,
    pid_file: PathBuf,
}

/// Three masters, each in its own network namespace. Torn down on drop.
pub struct Cluster {
    /// The masters, ordered by name.
    pub masters: Vec<Master>,
    /// The admin TLS configuration.
    pub tls: ClientTls,
    binary: PathBuf,
    dir: PathBuf,
    // Deletes the temporary directory on drop.
    _parent: tempfile::TempDir,
}

/// A directed link between two masters, as a pair of indexes.
pub type Link = (usize, usize);

impl Cluster {
    /// Starts a cluster using `binary`.
    pub fn up(binary: &Path) -> Result<Cluster> {
        let parent = tempfile::Builder::new().prefix("xebec-drill-").tempdir()?;
        let dir = parent.path().join("cluster");
        // Construct the value first so that its `Drop` cleans up after any failure below.
        let mut cluster = Cluster {
            masters: Vec::new(),
            tls: ClientTls { trust: Trust::Ca(String::new()), identity: None },
            binary: binary.to_owned(),
            dir,
            _parent: parent,
        };
        cluster.xebec(&["up", "--masters", "3", "--workers", "0", "--isolate-masters", "--detach"])?;
        cluster.read()?;
        Ok(cluster)
    }

    fn read(&mut self) -> Result<()> {
        let pem = |name: &str| {
            let path = self.dir.join("pki").join(name);
            fs::read_to_string(&path).with_context(|| format!("failed to read {}", path.display()))
        };
        self.tls = ClientTls {
            trust: Trust::Ca(pem("ca.crt")?),
            identity: Some((pem("admin.crt")?, pem("admin.key")?)),
        };
        let plan: Value = serde_json::from_slice(&fs::read(self.dir.join("cluster.json"))?)?;
        for master in plan["masters"].as_array().into_iter().flatten() {
            let name = master["name"].as_str().context("cluster.json: missing master name")?.to_owned();
            let address: Ipv4Addr =
                master["address"].as_str().context("cluster.json: missing master address")?.parse()?;
            let netns = master["netns"].as_str().context("cluster.json: missing master netns")?;
            self.masters.push(Master {
                url: format!("https://{address}:6443").parse()?,
                address,
                namespace: Namespace::open(&Path::new(DEFAULT_DIR).join(netns))?,
                pid_file: self.dir.join("masters").join(&name).join("pid"),
                name,
            });
        }
        ensure!(self.masters.len() == 3, "the cluster has {} masters", self.masters.len());
        Ok(())
    }

    fn xebec(&self, args: &[&str]) -> Result<()> {
        let output = Command::new(&self.binary)
            .args(args)
            .arg("--dir")
            .arg(&self.dir)
            .stdin(Stdio::null())
            .output()
            .with_context(|| format!("failed to start {}", self.binary.display()))?;
        let text = || String::from_utf8_lossy(&output.stderr).into_owned();
        ensure!(output.status.success(), "xebec {} failed: {}", args[0], text());
        Ok(())
    }

    /// Issues a controller manager certificate from the cluster CA. Only such identities may send a fence.
    pub fn controller_tls(&self) -> Result<ClientTls> {
        let pki = self.dir.join("pki");
        let read = |name: &str| {
            let path = pki.join(name);
            fs::read_to_string(&path).with_context(|| format!("failed to read {}", path.display()))
        };
        let issuer = Issuer::from_ca_cert_pem(&read("ca.crt")?, KeyPair::from_pem(&read("ca.key")?)?)?;
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, CONTROLLER_MANAGER);
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        let cert = params.signed_by(&key, &issuer)?;
        Ok(ClientTls { identity: Some((cert.pem(), key.serialize_pem())), ..self.tls.clone() })
    }

    /// Sends a signal to a master.
    pub fn signal(&self, master: usize, signal: Signal) -> Result<()> {
        let pid = self.pid(master)?;
        kill(pid, signal).with_context(|| format!("{signal} to {pid}"))
    }

    fn pid(&self, master: usize) -> Result<Pid> {
        let path = &self.masters[master].pid_file;
        let text = fs::read_to_string(path).with_context(|| format!("failed to read {}", path.display()))?;
        Ok(Pid::from_raw(text.trim().parse().context("invalid PID file")?))
    }

    /// Sends SIGSTOP to a master and waits until every thread has stopped. Threads stop one at a time, so on
    /// a loaded host some keep running briefly.
    pub fn pause(&self, master: usize) -> Result<()> {
        self.signal(master, Signal::SIGSTOP)?;
        let tasks = format!("/proc/{}/task", self.pid(master)?);
        let started = Instant::now();
        while !all_stopped(&tasks)? {
            let name = &self.masters[master].name;
            ensure!(started.elapsed() < PAUSE_WAIT, "{name} was not paused within {PAUSE_WAIT:?}");
            std::thread::sleep(Duration::from_millis(1));
        }
        Ok(())
    }

    /// Blocks exactly the given links by dropping their packets at the receiver. An empty list heals all
    /// partitions.
    pub fn partition(&self, links: &[Link]) -> Result<()> {
        for (to, master) in self.masters.iter().enumerate() {
            // Create the table first, because deleting a missing table fails. nft applies the script
            // atomically.
            let mut rules = format!("add table inet {TABLE}\ndelete table inet {TABLE}\n");
            let sources: Vec<Ipv4Addr> =
                links.iter().filter(|link| link.1 == to).map(|link| self.masters[link.0].address).collect();
            if !sources.is_empty() {
                rules += &format!("add table inet {TABLE}\n");
                rules += &format!(
                    "add chain inet {TABLE} input {{ type filter hook input priority -200; policy accept; }}\n"
                );
            }
            for source in sources {
                rules += &format!("add rule inet {TABLE} input ip saddr {source} drop\n");
            }
            master
                .namespace
                .run(|| nft(&rules))?
                .with_context(|| format!("failed to update the partition rules of {}", master.name))?;
        }
        Ok(())
    }
}

/// Returns whether every thread in a `/proc/<pid>/task` directory is stopped.
fn all_stopped(tasks: &str) -> Result<bool> {
    for task in fs::read_dir(tasks).with_context(|| format!("failed to read {tasks}"))? {
        let stat = fs::read_to_string(task?.path().join("stat"))?;
        // The state field follows the command name, which ends at the last parenthesis.
        if !stat.rsplit(')').next().is_some_and(|rest| rest.trim_start().starts_with('T')) {
            return Ok(false);
        }
    }
    Ok(true)
}

fn nft(rules: &str) -> Result<()> {
    let mut child = Command::new("nft")
        .args(["-f", "-"])
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .context("failed to start nft: install the nftables package")?;
    child.stdin.take().context("invariant: stdin is piped")?.write_all(rules.as_bytes())?;
    let output = child.wait_with_output()?;
    ensure!(output.status.success(), "nft: {}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if self.dir.exists() {
            // `Drop` cannot report an error; a later `xebec down` cleans up any leftovers.
            let _ = self.xebec(&["down", "--purge"]);
        }
    }
}
