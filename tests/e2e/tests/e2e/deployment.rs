//! Follows `docs/guide/multi-host.md`, with a network namespace and a hostname for each host.

mod ca_rotation;
mod hardening;
mod healing;
mod settings;

use std::fs::{self, File};
use std::os::unix::fs::symlink;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use e2e::binary::{binary, xebec};
use e2e::host::{ip, pause, signal};
use e2e::registry::Registry;
use e2e::{
    Cluster, Kubectl, Output, Scenario, eventually, is_acceptance, note, p50_and_max, rounds, scaled_timeout,
};
use network::namespace::DEFAULT_DIR;
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
use serde_json::{Value, json};
use testbed::lan::{Bridge, Host};
use testbed::process::ChildGuard;

use crate::fixtures::pod;

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario { name: "deployment::three_hosts_three_commands", run: three_hosts_three_commands },
    Scenario { name: "deployment::sole_master_changes", run: sole_master_changes },
    Scenario { name: "deployment::dns_names_and_ca_rotation", run: ca_rotation::dns_names_and_ca_rotation },
    Scenario { name: "deployment::local_cluster_has_a_virtual_ip", run: local_cluster_has_a_virtual_ip },
];

/// These share nothing with the others, and run beside them.
pub(crate) const HEALING_SCENARIOS: &[Scenario] = &[
    Scenario {
        name: "deployment::wrong_clocks_and_a_new_address",
        run: healing::wrong_clocks_and_a_new_address,
    },
    Scenario { name: "deployment::hardened_node", run: hardening::hardened_node },
    Scenario { name: "deployment::full_disk_at_start", run: healing::full_disk_at_start },
    Scenario {
        name: "deployment::settings_and_token_key_rotation",
        run: settings::settings_and_token_key_rotation,
    },
];

/// The settings of a node on which the host's disk usage has no effect.
const NODE_CONFIG: &str = "eviction-hard: memory.available<100Mi\nimage-gc-high-threshold: 100\n";
const BRIDGE: &str = "xdep";
/// Reserved for documentation by RFC 5737.
const NETWORK: &str = "198.51.100";
const VIP: &str = "198.51.100.100";
const SERVICE_RECOVERY_KEY: &str = "/run/xebec/recovery-key";
const READY: Duration = Duration::from_secs(20);
const FAILOVER_MAX: Duration = Duration::from_secs(2);
const STALE_ADDRESS_MAX: Duration = Duration::from_secs(3);

/// A host with `xebec` on its `PATH`, and with its own data directory and configuration file.
struct Machine {
    name: &'static str,
    host: Host,
    root: tempfile::TempDir,
    master: Option<ChildGuard>,
}

impl Machine {
    fn new(name: &'static str, number: u8, config: &str) -> Result<Machine> {
        let root = tempfile::Builder::new().prefix("xebec-deployment-").tempdir()?;
        symlink(binary()?.canonicalize()?, root.path().join("xebec"))?;
        let machine = Machine { name, host: Host::on(BRIDGE, NETWORK, number)?, root, master: None };
        fs::write(machine.path("config.yaml"), format!("dir: {}\n{config}", machine.path("lib").display()))?;
        Ok(machine)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.root.path().join(name)
    }

    fn shell(&self, line: &str) -> Command {
        let script = format!("echo {} >/proc/sys/kernel/hostname && exec {line}", self.name);
        let netns = Path::new(DEFAULT_DIR).join(self.host.netns());
        let mut command = Command::new("nsenter");
        command.arg(format!("--net={}", netns.display())).args(["unshare", "--uts", "sh", "-c", &script]);
        command.env(
            "PATH",
            format!("{}:{}", self.root.path().display(), std::env::var("PATH").unwrap_or_default()),
        );
        // The developer's own kubeconfig would take precedence over this host's master.
        command.env("HOME", self.root.path()).env_remove("KUBECONFIG");
        command.env("XEBEC_CONFIG_FILE", self.path("config.yaml")).current_dir(self.root.path());
        command
    }

    fn run(&self, line: &str) -> Result<Output> {
        Ok(self.shell(line).output()?.into())
    }

    /// Expects `line` to fail with a single line of error that contains `advice`.
    fn rejects(&self, line: &str, advice: &str) -> Result<()> {
        let output = self.run(line)?.rejected()?;
        let error = output.lines().last().unwrap_or_default();
        ensure!(
            error.starts_with("xebec: ") && error.contains(advice),
            "{line}: expected {advice:?} in:\n{output}"
        );
        Ok(())
    }

    /// Starts a master and waits until it reports to systemd that it is ready.
    fn start(&mut self, line: &str) -> Result<()> {
        let systemd = self.spawn(line)?;
        self.wait_ready(&systemd).context(line.to_owned())
    }

    /// Starts a master or a worker, and returns the socket to which it reports.
    fn spawn(&mut self, line: &str) -> Result<UnixDatagram> {
        let _ = fs::remove_file(self.path("notify"));
        let systemd = UnixDatagram::bind(self.path("notify"))?;
        systemd.set_read_timeout(Some(scaled_timeout(READY)))?;
        let log = File::create(self.path("log"))?;
        let mut command = self.shell(line);
        command.env("NOTIFY_SOCKET", self.path("notify")).stdin(Stdio::null());
        self.master = Some(ChildGuard(command.stdout(log.try_clone()?).stderr(log).spawn()?));
        Ok(systemd)
    }

    fn wait_ready(&self, systemd: &UnixDatagram) -> Result<()> {
        let mut message = [0; 64];
        let length = systemd.recv(&mut message).with_context(|| self.log())?;
        ensure!(&message[..length] == b"READY=1");
        Ok(())
    }

    /// Kills the master and waits until its worker has followed it.
    fn kill(&mut self) -> Result<()> {
        self.master = None;
        let Ok(pid) = fs::read_to_string(self.path("lib/worker/pid")) else { return Ok(()) };
        eventually("the worker exits with its master", READY, || {
            let stat = fs::read_to_string(format!("/proc/{}/stat", pid.trim()));
            ensure!(stat.ok().is_none_or(|stat| stat.contains(") Z ")), "the worker is running");
            Ok(())
        })?;
        Ok(fs::remove_file(self.path("lib/worker/pid"))?)
    }

    fn log(&self) -> String {
        fs::read_to_string(self.path("log")).unwrap_or_default()
    }

    fn printed_command(&self) -> Result<String> {
        eventually("the master prints a join command", READY, || {
            let log = self.log();
            let line = log.lines().map(str::trim).find(|line| line.starts_with("xebec master "));
            line.map(str::to_owned).with_context(|| log.clone())
        })
    }

    fn link(&self, state: &str) -> Result<()> {
        ip(&["-n", self.host.netns(), "link", "set", "eth0", state])
    }

    fn has_vip(&self) -> bool {
        self.run("ip -o address").is_ok_and(|output| output.out.contains(VIP))
    }

    /// Returns the time until the virtual IP has left this host.
    fn wait_for_release(&self) -> Result<Duration> {
        let started = Instant::now();
        eventually("the virtual IP is gone", STALE_ADDRESS_MAX, || {
            (!self.has_vip()).then_some(()).context("it is there")
        })?;
        Ok(started.elapsed())
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        // The final host state comparison reports whatever is left behind.
        let _ = self.kill();
        if self.path("lib/worker").exists() {
            let _ = self.run("xebec worker --teardown");
            let run_dir = Path::new("/run/xebec/default");
            let _ = fs::remove_dir_all(run_dir.join(self.name));
            let _ = run_dir.ancestors().take(2).try_for_each(fs::remove_dir);
        }
    }
}

fn holder(machines: &[Machine]) -> Result<usize> {
    eventually("a master has the virtual IP", READY, || {
        machines.iter().position(Machine::has_vip).context("none has")
    })
}

fn write(kubectl: &Kubectl) -> Result<()> {
    let args = ["--request-timeout=10s", "annotate", "--overwrite", "namespace/default"];
    let annotation = format!("written={:?}", Instant::now());
    eventually("a write succeeds", READY, || kubectl.ok(&[&args[..], &[&annotation]].concat()).map(drop))
}

fn three_hosts_three_commands() -> Result<()> {
    let _bridge = Bridge::new(BRIDGE, NETWORK)?;
    let laptop = tempfile::Builder::new().prefix("xebec-deployment-").tempdir()?;
    let registry = format!("{NETWORK}.254:5000");
    let images = Registry::start(laptop.path().join("registry"), &registry)?;
    let config = format!("plain-http-registry: {registry}\n{NODE_CONFIG}");
    let names = ["a", "b", "c", "d"].into_iter().zip(1..);
    let mut hosts = names
        .map(|(name, number)| Machine::new(name, number, if name == "d" { "" } else { &config }))
        .collect::<Result<Vec<_>>>()?;

    let first = format!("xebec master --new-cluster --vip {VIP} --node --node-taint none");
    hosts[0].start(&first)?;
    let second = hosts[0].printed_command()?;
    mistakes_do_not_use_up_the_token(&hosts[0], &hosts[1], &second)?;
    hosts[1].start(&second)?;
    let third = hosts[1].printed_command()?;
    hosts[2].rejects(&second, "already used")?;
    hosts[2].start(&third)?;
    let tokens = eventually("the tokens are listed", READY, || hosts[2].run("xebec token list")?.ok())?;
    ensure!(tokens.contains("used by b") && tokens.contains("used by c"), "{tokens}");

    fs::copy(hosts[0].path("lib/admin.kubeconfig"), laptop.path().join("kubeconfig"))?;
    let kubectl = Kubectl::new("1.36", &laptop.path().join("kubeconfig"))?;
    eventually("the masters are nodes", READY, || {
        let nodes = kubectl.ok(&["get", "nodes", "--no-headers"])?;
        let is_ready = |line: &&str| line.contains(" Ready ") && line.contains("control-plane");
        ensure!(nodes.lines().filter(is_ready).count() == 3, "{nodes}");
        Ok(())
    })?;
    eventually("the pod is created", READY, || {
        kubectl.apply(&pod("hello", &images.image(), &["sh", "-c", "echo hello; sleep 3600"], &json!({})))
    })?;
    eventually("the pod runs", READY, || {
        ensure!(kubectl.ok(&["logs", "hello"])? == "hello\n");
        Ok(())
    })?;
    eventually("a Secret is created", READY, || {
        kubectl
            .apply(r#"{"apiVersion":"v1","kind":"Secret","metadata":{"name":"kept"},"stringData":{"a":"b"}}"#)
    })?;

    let paused = &hosts[holder(&hosts)?];
    let pid = paused.master.as_ref().context("the holder runs")?.0.id();
    pause(pid)?;
    let mut releases = vec![paused.wait_for_release()?];
    write(&kubectl)?;
    paused.run(&format!("kill -CONT {pid}"))?.ok()?;

    let (mut outages, mut dead, commands) = (Vec::new(), None::<usize>, [first, second, third]);
    for _ in 0..rounds(1, 20) {
        if let Some(dead) = dead {
            hosts[dead].link("up")?;
            hosts[dead].start(&commands[dead])?;
        }
        for host in &hosts[..3] {
            let own = Kubectl::new("1.36", &host.path("lib/admin.kubeconfig"))?.at(host.name);
            eventually("every master is ready", READY, || own.ok(&["get", "--raw", "/readyz"]))?;
        }
        let victim = *dead.insert(holder(&hosts)?);
        hosts[victim].link("down")?;
        hosts[victim].master = None;
        let started = Instant::now();
        write(&kubectl)?;
        outages.push(started.elapsed());
        hosts[victim].wait_for_release()?;
        releases.push(started.elapsed());
        hosts[victim].kill()?;
    }
    note(format!("kubectl works again after {}", p50_and_max(&outages)));
    note(format!("a stale virtual IP is gone after {}", p50_and_max(&releases)));
    let in_time =
        outages.iter().all(|it| *it <= FAILOVER_MAX) && releases.iter().all(|it| *it <= STALE_ADDRESS_MAX);
    ensure!(in_time || !is_acceptance(), "too slow");

    let dead = dead.context("a host was powered off")?;
    let (name, survivor) = (hosts[dead].name, (dead + 1) % 3);
    eventually("the failure and the election are in Events", READY, || {
        let events = kubectl.ok(&["events", "--namespace=kube-system"])?;
        ensure!(
            events.contains("became leader") && events.contains(&format!("{name} is unreachable")),
            "{events}"
        );
        Ok(())
    })?;
    eventually("the dead master is removed", READY, || {
        let output = hosts[survivor].run(&format!("xebec member remove {name}"))?;
        ensure!(output.code == 0 || output.err.contains("not found"), "{}", output.err);
        Ok(())
    })?;
    let join = eventually("a token is created", READY, || {
        hosts[survivor].run("xebec token create --master --print-join-command")?.ok()
    })?;
    hosts[3].start(join.trim())?;
    let through_replacement = Kubectl::new("1.36", &hosts[3].path("lib/admin.kubeconfig"))?.at("d");
    let secret = eventually("the new master decrypts", READY, || {
        through_replacement.json(&["get", "secret", "kept"])
    })?;
    ensure!(secret["data"]["a"] == "Yg==", "{secret}");
    Ok(())
}

fn mistakes_do_not_use_up_the_token(master: &Machine, host: &Machine, join: &str) -> Result<()> {
    let token = join.split_whitespace().find(|word| word.starts_with("xebec1.")).context("a token")?;
    let parts: Vec<&str> = token.split('.').collect();
    let created = |flags: &str| {
        eventually("a token is created", READY, || master.run(&format!("xebec token create {flags}"))?.ok())
    };
    let (worker_token, deleted_token) = (created("")?, created("--master")?);
    master.run(&format!("xebec token delete {deleted_token}"))?.ok()?;
    let (right_server, new_token) =
        (format!("use --server https://{NETWORK}.1:6443"), "xebec token create --master");
    for (line, advice) in [
        (join.replace("https://", ""), right_server.as_str()),
        (join.replace(":6443", ""), &right_server),
        (join.replace(parts[3], &"0".repeat(16)), new_token),
        (join.replace(token, worker_token.trim()), new_token),
        (join.replace(token, deleted_token.trim()), new_token),
        (join.replace(parts[1], &"0".repeat(64)), "the token belongs to another cluster"),
        (format!("{join} --address {NETWORK}.22"), "not an address of this host"),
        (format!("{join} --name a"), "already exists"),
        (format!("{join} --pod-cidr 10.7.0.0/16"), "cannot be changed"),
        (format!("{join} --vip {NETWORK}.101"), "contradicts"),
        (format!("xebec master --new-cluster --node --pod-cidr {NETWORK}.0/24"), "overlaps"),
        ("xebec master --new-cluster".to_owned(), "has no effect on a master that is not a node"),
    ] {
        host.rejects(&line, advice)?;
    }
    Ok(())
}

/// Writes an intermediate CA, followed by its root, as the cluster CA.
fn write_own_ca(dir: &Path, generation: &str) -> Result<()> {
    let params = |name: &str| {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, format!("{generation} {name}"));
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params
    };
    let (root_key, key) = (KeyPair::generate()?, KeyPair::generate()?);
    let root = params("root").self_signed(&root_key)?;
    let intermediate = params("intermediate").signed_by(&key, &Issuer::new(params("root"), root_key))?;
    fs::create_dir_all(dir)?;
    fs::write(dir.join("ca.crt"), intermediate.pem() + &root.pem())?;
    Ok(fs::write(dir.join("ca.key"), key.serialize_pem())?)
}

/// A sole master with the operator's CA and a configuration file gets new certificates, a new address and a load
/// balancer.
fn sole_master_changes() -> Result<()> {
    let _bridge = Bridge::new(BRIDGE, NETWORK)?;
    let mut host = Machine::new("a", 1, "new-cluster: true\n")?;
    write_own_ca(&host.path("lib/cluster"), "first")?;
    host.start("env JOURNAL_STREAM=$(stat -c %d:%i log) xebec master")?;
    let key = fs::read_to_string(SERVICE_RECOVERY_KEY)?;
    let warns_of_key = |expected: bool| {
        eventually(&format!("the status warns of the recovery key: {expected}"), READY, || {
            let status = host.run("xebec status")?.ok()?;
            ensure!(status.contains("nobody has collected the recovery key") == expected, "{status}");
            Ok(())
        })
    };
    warns_of_key(true)?;
    fs::remove_file(SERVICE_RECOVERY_KEY)?;
    let _ = fs::remove_dir("/run/xebec");
    warns_of_key(false)?;
    ensure!(key.contains("AGE-SECRET-KEY-1"), "{key}");
    let kubectl = Kubectl::new("1.36", &host.path("lib/admin.kubeconfig"))?;
    eventually("the master serves", READY, || kubectl.create_config_map("kept"))?;

    let served = || {
        let url = format!("https://{NETWORK}.1:6443/livez");
        host.run(&format!("curl --silent --noproxy '*' --insecure --write-out '%{{certs}}' {url}"))?.ok()
    };
    let before = served()?;
    host.run("xebec certs rotate")?.ok()?;
    eventually("the new certificate is served", READY, || {
        ensure!(served()? != before, "{before}");
        kubectl.ok(&["get", "configmap", "kept"])
    })?;
    host.run("xebec certs check")?.ok()?;
    ensure!(!host.run("xebec status")?.out.contains("certificate"), "valid certificates cause a warning");
    // The next CA is the operator's too, from another root. A copy of the kubeconfig keeps working.
    fs::copy(host.path("lib/admin.kubeconfig"), host.path("earlier"))?;
    write_own_ca(&host.path("next"), "second")?;
    host.run("xebec certs rotate --ca --cert next/ca.crt --key next/ca.key")?.ok()?;
    Kubectl::new("1.36", &host.path("earlier"))?.ok(&["get", "configmap", "kept"])?;
    host.run("xebec certs rotate --finish")?.ok()?;
    ensure!(fs::read(host.path("lib/cluster/ca.key"))? == fs::read(host.path("next/ca.key"))?);
    damaged_certificate_is_reported(&host)?;

    host.kill()?;
    ensure!(
        !host.log().contains("AGE-SECRET-KEY-1") && !host.log().contains("xebec1."),
        "the journal has a secret"
    );
    for (change, number) in [("del", 1), ("add", 2), ("add", 3)] {
        host.run(&format!("ip address {change} {NETWORK}.{number}/24 dev eth0"))?.ok()?;
    }
    host.rejects("xebec master", "pass the right one with --address")?;
    host.rejects("xebec master --service-cidr 10.7.0.0/16", "cannot be changed")?;
    host.start(&format!("xebec master --address {NETWORK}.2 --bind-address 0.0.0.0 --tls-san {NETWORK}.3"))?;
    for server in [&[][..], &["--server", &format!("https://{NETWORK}.3:6443")]] {
        eventually("the master serves", READY, || {
            kubectl.ok(&[server, &["get", "configmap", "kept"]].concat())
        })?;
    }
    Ok(())
}

/// Damages a certificate, which `xebec status` must report even if the master is slow or the file cannot be read.
fn damaged_certificate_is_reported(host: &Machine) -> Result<()> {
    let (certificate, saved) = (host.path("lib/master/etcd.crt"), host.path("saved.crt"));
    fs::copy(host.path("lib/master/peer.crt"), &certificate)?;
    let check = host.run("xebec certs check")?;
    ensure!(check.code == 1 && check.out.contains("not signed by its CA"), "{check:?}");

    let master = host.master.as_ref().context("the master is not running")?.0.id();
    pause(master)?;
    let command = host.shell("xebec status").stdout(Stdio::piped()).spawn()?;
    std::thread::sleep(Duration::from_millis(1200));
    signal(master, "CONT")?;
    let status = Output::from(command.wait_with_output()?);
    ensure!(status.out.contains("etcd.crt of a") && status.out.contains("certs rotate"), "{status:?}");

    // Opening a FIFO that has no writer blocks, like a read from a disk that hangs.
    fs::rename(&certificate, &saved)?;
    ensure!(Command::new("mkfifo").arg(&certificate).status()?.success());
    let status = host.run("xebec status")?;
    ensure!(status.out.contains("cannot check the certificates of a: no response in time"), "{status:?}");
    ensure!(!status.out.contains("could not be listed"), "{status:?}");
    let check = host.run("timeout 5 xebec certs check")?;
    ensure!(check.err.contains("still waiting for the certificates in"), "{check:?}");
    Ok(fs::rename(&saved, &certificate)?)
}

fn local_cluster_has_a_virtual_ip() -> Result<()> {
    let cluster = Cluster::up(&["--masters", "3", "--workers", "0"])?;
    let kubectl = Kubectl::new("1.36", &cluster.dir().join("admin.kubeconfig"))?;
    let reached_holder = || {
        eventually("the default context reaches the lease holder", READY, || {
            let response = kubectl.ok(&["--request-timeout=2s", "get", "--raw", "/xebec/v1/leader"])?;
            let lease: Value = serde_json::from_str(&response)?;
            ensure!(lease["self"] == true, "{lease}");
            lease["holder"].as_str().map(str::to_owned).context("a holder")
        })
    };
    let first = reached_holder()?;
    cluster.pause(&first)?;
    ensure!(reached_holder()? != first);
    write(&kubectl)?;
    cluster.signal(&first, "CONT")?;

    cluster.stop()?;
    let (dir, kubeconfig) = (cluster.dir().display(), cluster.dir().join("admin.kubeconfig"));
    let status = xebec(&["status", "-o", "json", &format!("--kubeconfig={}", kubeconfig.display())])?;
    let status: Value = serde_json::from_str(&status.out)?;
    let names: Value =
        status["members"].as_array().into_iter().flatten().map(|it| it["name"].clone()).collect();
    ensure!(names == json!(["master-1", "master-2", "master-3"]), "the virtual IP is no master: {names}");
    let rejected = xebec(&["drill", "cut", "master-1", &format!("--dir={dir}")])?.rejected()?;
    ensure!(rejected.contains(&format!("start it with `xebec up --dir {dir}`")), "{rejected}");
    Ok(())
}
