//! Masters and workers that cannot start report an actionable error and leave existing data intact.

use std::fs::{self, File};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::binary::{binary, xebec};
use e2e::host::ip;
use e2e::{Cluster, Output, Scenario, eventually};
use serde_json::Value;
use testbed::lan::Host;
use testbed::process::ChildGuard;

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario { name: "startup_errors::port_in_use", run: port_in_use },
    Scenario {
        name: "startup_errors::data_directory_of_another_cluster",
        run: data_directory_of_another_cluster,
    },
    Scenario {
        name: "startup_errors::peer_certificate_from_another_ca",
        run: peer_certificate_from_another_ca,
    },
    Scenario { name: "startup_errors::worker_misconfiguration", run: worker_misconfiguration },
    Scenario { name: "startup_errors::log_output_on_full_disk", run: log_output_on_full_disk },
];

const ONE: [&str; 4] = ["--masters", "1", "--workers", "0"];
const THREE: [&str; 4] = ["--masters", "3", "--workers", "0"];
const TIMEOUT: Duration = Duration::from_secs(20);

fn expect_output(text: &str, all: &[&str]) -> Result<()> {
    for expected in all {
        ensure!(text.contains(expected), "expected {expected:?} in:\n{text}");
    }
    Ok(())
}

fn keep(cluster: &Cluster) -> Result<()> {
    cluster.kubectl()?.ok(&["create", "configmap", "kept"])?;
    Ok(())
}

fn is_kept(cluster: &Cluster) -> Result<()> {
    cluster.kubectl()?.ok(&["get", "configmap", "kept"])?;
    Ok(())
}

fn plan(cluster: &Cluster) -> Result<Value> {
    Ok(serde_json::from_str(&fs::read_to_string(cluster.dir().join("cluster.json"))?)?)
}

fn port_in_use() -> Result<()> {
    let cluster = Cluster::up(&ONE)?;
    keep(&cluster)?;
    // Start a second copy of the running master.
    let config = cluster.dir().join("masters/master-1/config.json").display().to_string();
    let rejected = xebec(&["master", "--config", &config])?.rejected()?;
    expect_output(&rejected, &["master-1", ":2380", "in use", "ss -ltnp"])?;
    is_kept(&cluster)?;

    cluster.stop()?;
    let loopback = plan(&cluster)?["masters"][0]["loopback"].as_str().context("an address")?.to_owned();
    let taken = TcpListener::bind((loopback.as_str(), 6443))?;
    // Simulate another cluster having taken this cluster's index: neither `up` nor `down` may delete its
    // bridge.
    let bridge = format!("xebec{}", plan(&cluster)?["number"]);
    ip(&["link", "add", &bridge, "type", "bridge"])?;
    let rejected = cluster.start_rejected(&ONE)?;
    expect_output(&rejected, &["master-1", &format!("{loopback}:6443"), "in use", "ss -ltnp"])?;
    cluster.stop()?;
    ip(&["link", "show", &bridge])?;
    drop(taken);
    cluster.start(&ONE)?;
    is_kept(&cluster)
}

fn data_directory_of_another_cluster() -> Result<()> {
    let (ours, theirs) = (Cluster::up(&ONE)?, Cluster::up(&ONE)?);
    keep(&ours)?;
    keep(&theirs)?;
    let data = |cluster: &Cluster| cluster.dir().join("masters/master-1/data");
    let aside = ours.dir().join("aside");
    ours.stop()?;
    theirs.stop()?;
    fs::rename(data(&ours), &aside)?;
    fs::rename(data(&theirs), data(&ours))?;
    let rejected = ours.start_rejected(&ONE)?;
    let dir = data(&ours).display().to_string();
    expect_output(
        &rejected,
        &[&dir, "belongs to member 1 of cluster", "give each member its own directory"],
    )?;
    // Both data directories are intact.
    fs::rename(data(&ours), data(&theirs))?;
    fs::rename(&aside, data(&ours))?;
    ours.start(&ONE)?;
    is_kept(&ours)?;
    theirs.start(&ONE)?;
    is_kept(&theirs)
}

fn peer_certificate_from_another_ca() -> Result<()> {
    let cluster = Cluster::up(&THREE)?;
    keep(&cluster)?;
    let other = Cluster::up(&THREE)?;
    other.stop()?;
    // Kill the supervisor so that master-3 can be started manually.
    cluster.signal("supervisor", "KILL")?;
    cluster.signal("master-3", "KILL")?;
    let dir = cluster.dir().join("masters/master-3");
    let config = dir.join("config.json");
    for name in ["peer.crt", "peer.key"] {
        fs::copy(other.dir().join("masters/master-3").join(name), dir.join(name))?;
    }
    let run = ["master", "--config", &config.display().to_string()];
    eventually("a certificate from another CA is rejected", TIMEOUT, || {
        // The killed master may hold its port briefly.
        expect_output(
            &xebec(&run)?.rejected()?,
            &["peer.crt", "is not a valid certificate for the CA", "peer-ca.crt", "copy both"],
        )
    })?;

    // Given the foreign CA certificate too, the master cannot detect the mismatch locally. It logs the failed
    // handshakes and cannot join.
    let pki = cluster.dir().join("other-pki");
    let copied = Command::new("cp").arg("-a").arg(cluster.dir().join("pki")).arg(&pki).status()?;
    ensure!(copied.success(), "cp: {copied}");
    fs::copy(other.dir().join("pki/peer-ca.crt"), pki.join("peer-ca.crt"))?;
    let mut foreign: Value = serde_json::from_str(&fs::read_to_string(&config)?)?;
    foreign["pki"] = pki.display().to_string().into();
    let foreign_config = dir.join("odd.json");
    fs::write(&foreign_config, foreign.to_string())?;
    let log_path = cluster.dir().join("odd.log");
    let log = File::create(&log_path)?;
    let child = Command::new(binary()?)
        .args(["master", "--config"])
        .arg(&foreign_config)
        .stdin(Stdio::null())
        .stdout(log.try_clone()?)
        .stderr(log)
        .spawn()?;
    let running = ChildGuard(child);
    eventually("the misconfigured master logs the handshake failure", TIMEOUT, || {
        expect_output(
            &fs::read_to_string(&log_path)?,
            &["peer is unreachable", "invalid peer certificate", "issued by the same peer CA"],
        )
    })?;
    let kubectl = cluster.kubectl()?;
    eventually("the other masters keep serving", TIMEOUT, || {
        kubectl.at("master-1").ok(&["annotate", "configmap", "kept", "--overwrite", "a=b"])
    })?;
    kubectl.at("master-3").run(&["get", "--raw", "/readyz"])?.rejected()?;
    drop(running);
    cluster.stop()?;
    cluster.start(&THREE)?;
    cluster.wait_ready("master-3", TIMEOUT)?;
    is_kept(&cluster)
}

/// A failure to write log output does not panic the master.
fn log_output_on_full_disk() -> Result<()> {
    let dir = tempfile::Builder::new().prefix("xebec-full-log-").tempdir()?;
    // The master logs that it runs the preflight checks, which reject an address that this host does not have.
    let ended = Command::new(binary()?)
        .args(["master", "--name", "a", "--new-cluster", "--masters", "a=192.0.2.1", "--dir"])
        .arg(dir.path())
        .stdin(Stdio::null())
        .stderr(File::options().write(true).open("/dev/full")?)
        .status()?;
    ensure!(ended.code() == Some(1), "{ended}; exit code 101 indicates a panic");
    Ok(())
}

/// A worker host on a cluster's bridge.
struct WorkerHost {
    host: Host,
    dir: tempfile::TempDir,
    cluster_id: String,
    url: String,
    token: String,
}

impl WorkerHost {
    fn on(cluster: &Cluster) -> Result<WorkerHost> {
        let plan = plan(cluster)?;
        let number = plan["number"].as_u64().context("a number")?;
        Ok(WorkerHost {
            host: Host::on(&format!("xebec{number}"), &format!("10.89.{number}"), 200)?,
            dir: tempfile::Builder::new().prefix("xebec-bad-host-").tempdir()?,
            cluster_id: format!("{}-bad", plan["id"].as_str().context("an id")?),
            url: cluster.url("master-1")?,
            token: fs::read_to_string(cluster.dir().join("join-token"))?.trim().to_owned(),
        })
    }

    fn args(&self, token: &str, name: &str) -> Vec<String> {
        let dir = self.dir.path().join("worker").display().to_string();
        let flags = [
            ("--server", self.url.as_str()),
            ("--token", token),
            ("--name", name),
            ("--dir", &dir),
            ("--netns", self.host.netns()),
            ("--node-ip", self.host.address()),
            ("--cluster-id", &self.cluster_id),
        ];
        let flags = flags.into_iter().flat_map(|(flag, value)| [flag.to_owned(), value.to_owned()]);
        ["worker".to_owned()].into_iter().chain(flags).collect()
    }

    /// Runs a worker with a valid token and extra flags, expects it to fail, and returns its error output.
    fn start_rejected(&self, more: &[&str]) -> Result<String> {
        let args = self.args(&self.token, "bad-host");
        let args: Vec<&str> = args.iter().map(String::as_str).chain(more.iter().copied()).collect();
        xebec(&args)?.rejected()
    }
}

impl Drop for WorkerHost {
    fn drop(&mut self) {
        // The final host state comparison reports whatever is left behind.
        let args = self.args(&self.token, "bad-host");
        let args: Vec<&str> = args.iter().map(String::as_str).chain(["--teardown"]).collect();
        let _ = xebec(&args);
        let _ = fs::remove_dir_all(Path::new("/run/xebec").join(&self.cluster_id));
    }
}

fn worker_misconfiguration() -> Result<()> {
    let cluster = Cluster::up(&ONE)?;
    let kubectl = cluster.kubectl()?;
    let host = WorkerHost::on(&cluster)?;

    let wrong_name = xebec(&words(&host.args(&host.token, "Bad_Name")))?.rejected()?;
    expect_output(&wrong_name, &["nodeName \"Bad_Name\"", "a lowercase RFC 1123 subdomain must consist of"])?;

    let parts: Vec<&str> = host.token.split('.').collect();
    let secret = "0123456789abcdef";
    let manifest = format!(
        "apiVersion: v1\nkind: Secret\nmetadata: {{name: bootstrap-token-past01, namespace: kube-system}}\n\
         type: bootstrap.kubernetes.io/token\nstringData: {{token-id: past01, token-secret: {secret}, \
         usage-bootstrap-authentication: \"true\", expiration: \"2020-01-01T00:00:00Z\"}}\n"
    );
    kubectl.apply(&manifest)?;
    let expired = format!("{}.{}.past01.{secret}", parts[0], parts[1]);
    let expired = xebec(&words(&host.args(&expired, "bad-host")))?.rejected()?;
    expect_output(
        &expired,
        &[&host.url, "expired at 2020-01-01T00:00:00Z", "create a new token", "join-token"],
    )?;

    let nothing = host.dir.path().join("nothing.sock").display().to_string();
    let none = host.start_rejected(&["--containerd", &nothing])?;
    expect_output(&none, &[&nothing, "start the runtime that serves this socket", "1.6"])?;

    let bare = without_cri(host.dir.path())?;
    let socket = bare.1.display().to_string();
    let rejected = host.start_rejected(&["--containerd", &socket])?;
    expect_output(&rejected, &["CRI v1 is not served", "1.6", "cri plugin enabled"])?;
    drop(bare);

    let missing = without_program(&host)?.rejected()?;
    expect_output(&missing, &["executable \"containerd\" not found", "install containerd"])?;

    let nodes = kubectl.ok(&["get", "nodes", "-o", "name"])?;
    ensure!(nodes.is_empty(), "a worker that failed to start registered {nodes}");
    Ok(())
}

fn words(args: &[String]) -> Vec<&str> {
    args.iter().map(String::as_str).collect()
}

/// Starts containerd with the CRI plugin disabled, as Docker's packages configure it, and returns its socket.
fn without_cri(dir: &Path) -> Result<(ChildGuard, PathBuf)> {
    let dir = dir.join("containerd");
    fs::create_dir_all(&dir)?;
    let [root, state, socket] = ["root", "state", "containerd.sock"].map(|name| dir.join(name));
    let config = dir.join("config.toml");
    let text = format!(
        "version = 2\nroot = {root:?}\nstate = {state:?}\ndisabled_plugins = [\"io.containerd.grpc.v1.cri\"]\n\
         [grpc]\naddress = {socket:?}\n[ttrpc]\naddress = {:?}\n",
        dir.join("ttrpc.sock")
    );
    fs::write(&config, text)?;
    let child = Command::new("containerd")
        .arg("--config")
        .arg(&config)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .context("failed to start containerd")?;
    let running = ChildGuard(child);
    eventually("the containerd socket exists", TIMEOUT, || {
        ensure!(socket.exists(), "socket not found");
        Ok(())
    })?;
    Ok((running, socket))
}

/// Runs a worker in a mount namespace from which the containerd binary has been removed.
fn without_program(host: &WorkerHost) -> Result<Output> {
    let upper = host.dir.path().join("overlays");
    let script = r#"for bin in /usr/bin /usr/local/bin; do
            mkdir -p $0$bin/upper $0$bin/work
            mount -t overlay overlay -o lowerdir=$bin,upperdir=$0$bin/upper,workdir=$0$bin/work $bin
            rm -f $bin/containerd
        done
        exec "$@""#;
    let output = Command::new("unshare")
        .args(["--mount", "sh", "-ec", script])
        .arg(&upper)
        .arg(binary()?)
        .args(host.args(&host.token, "bad-host"))
        .output()
        .context("failed to start unshare")?;
    Ok(output.into())
}
