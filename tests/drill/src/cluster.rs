//! The cluster that is drilled: its processes, and the ways between its masters.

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

/// How long a master may take to stop running.
const PAUSE_WAIT: Duration = Duration::from_secs(10);
/// Whose writes must carry a fence.
const CONTROLLER_MANAGER: &str = "system:kube-controller-manager";
/// The table that holds the cuts.
const TABLE: &str = "xebec_drill";

/// One master.
pub struct Master {
    /// Its name.
    pub name: String,
    /// Where its API server is reached.
    pub url: Uri,
    address: Ipv4Addr,
    namespace: Namespace,
    pid_file: PathBuf,
}

/// Three masters in network namespaces of their own; gone when dropped.
pub struct Cluster {
    /// In the order of their names.
    pub masters: Vec<Master>,
    /// The administrator's.
    pub tls: ClientTls,
    binary: PathBuf,
    dir: PathBuf,
    // Held for its Drop, which deletes the folder's parent.
    _parent: tempfile::TempDir,
}

/// A way from one master to another, by their indexes.
pub type Way = (usize, usize);

impl Cluster {
    /// Starts one with this binary.
    pub fn up(binary: &Path) -> Result<Cluster> {
        let parent = tempfile::Builder::new().prefix("xebec-drill-").tempdir()?;
        let dir = parent.path().join("cluster");
        // Made before anything runs, so that whatever goes wrong next, its Drop cleans up.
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
            fs::read_to_string(&path).with_context(|| format!("{} cannot be read", path.display()))
        };
        self.tls = ClientTls {
            trust: Trust::Ca(pem("ca.crt")?),
            identity: Some((pem("admin.crt")?, pem("admin.key")?)),
        };
        let plan: Value = serde_json::from_slice(&fs::read(self.dir.join("cluster.json"))?)?;
        for master in plan["masters"].as_array().into_iter().flatten() {
            let name = master["name"].as_str().context("a master has a name")?.to_owned();
            let address: Ipv4Addr = master["address"].as_str().context("a master has an address")?.parse()?;
            let netns = master["netns"].as_str().context("a master has a namespace")?;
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
            .with_context(|| format!("{} cannot be started", self.binary.display()))?;
        let said = || String::from_utf8_lossy(&output.stderr).into_owned();
        ensure!(output.status.success(), "xebec {} failed: {}", args[0], said());
        Ok(())
    }

    /// A new identity of the controller manager, signed by the cluster's authority: one of the few
    /// from whom a fence is accepted.
    pub fn controller_tls(&self) -> Result<ClientTls> {
        let pki = self.dir.join("pki");
        let read = |name: &str| {
            let path = pki.join(name);
            fs::read_to_string(&path).with_context(|| format!("{} cannot be read", path.display()))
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
        let text = fs::read_to_string(path).with_context(|| format!("{} cannot be read", path.display()))?;
        Ok(Pid::from_raw(text.trim().parse().context("a pid file holds a pid")?))
    }

    /// Pauses a master, and returns when none of its threads runs any more: the signal reaches them one
    /// after the other, and on a busy machine some go on for a while.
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

    /// Cuts exactly these ways: what a master sends along one is dropped where it arrives. None heals
    /// everything.
    pub fn cut(&self, ways: &[Way]) -> Result<()> {
        for (to, master) in self.masters.iter().enumerate() {
            // Deleting what may not be there takes making it first. All of it is one transaction.
            let mut rules = format!("add table inet {TABLE}\ndelete table inet {TABLE}\n");
            let sources: Vec<Ipv4Addr> =
                ways.iter().filter(|way| way.1 == to).map(|way| self.masters[way.0].address).collect();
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
                .with_context(|| format!("the ways to {} could not be cut or healed", master.name))?;
        }
        Ok(())
    }
}

/// Whether every thread in a folder of `/proc` is stopped.
fn all_stopped(tasks: &str) -> Result<bool> {
    for task in fs::read_dir(tasks).with_context(|| format!("{tasks} cannot be read"))? {
        let stat = fs::read_to_string(task?.path().join("stat"))?;
        // The state comes behind the name, which may hold anything but ends with the last parenthesis.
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
        .context("nft cannot be started: install the package nftables")?;
    child.stdin.take().context("invariant: its input is piped")?.write_all(rules.as_bytes())?;
    let output = child.wait_with_output()?;
    ensure!(output.status.success(), "nft: {}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if self.dir.exists() {
            // What is left then is found by the next `xebec down` of the folder; nothing else can be
            // done about it here.
            let _ = self.xebec(&["down", "--purge"]);
        }
    }
}
