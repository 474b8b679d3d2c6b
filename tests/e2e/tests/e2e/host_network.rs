//! A cluster beside the host's other users of the network: firewalls, and programs that flush rules and routes.

use std::fs;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use e2e::binary::run;
use e2e::{Cluster, Kubectl, Scenario, eventually, note, programs, scaled_timeout};
use serde_json::json;
use testbed::lan::Host;
use testbed::process::ChildGuard;

use crate::fixtures::{TIMEOUT, create_namespace, fetch, get, object, pod, wait_for_value};
use crate::networking::routed::FarWorker;
use crate::networking::{reaches, wait_for_reachability};

pub(crate) const SCENARIOS: &[Scenario] =
    &[Scenario { name: "host_network::iptables_and_flushes", run: iptables_and_flushes }];

pub(crate) const ACCEPTANCE_SCENARIOS: &[Scenario] = &[
    Scenario { name: "host_network::ufw", run: ufw },
    Scenario { name: "host_network::firewalld", run: firewalld },
    Scenario { name: "host_network::address_and_name_servers_change", run: address_and_name_servers_change },
];

/// Well below the 30 s after which a periodic sync would hide a missed notification.
const REPAIR: Duration = Duration::from_secs(10);
/// Closes a host as Docker and a minimal firewall do together. `$0` is the variant of iptables.
const CLOSE: &str = "$0 -N DOCKER-USER; $0 -A FORWARD -j DOCKER-USER; $0 -P FORWARD DROP
    $0 -A INPUT -i lo -j ACCEPT; $0 -A INPUT -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
    $0 -A INPUT -p tcp --dport 10250 -j ACCEPT; $0 -A INPUT -j REJECT";

/// Runs `script` in this network namespace.
fn sh(script: &str) -> Result<String> {
    run(Command::new("sh").args(["-ec", script]))?.ok().with_context(|| script.to_owned())
}

fn sh_in(netns: &str, script: &str) -> Result<String> {
    let namespace = format!("--net=/run/netns/{netns}");
    run(Command::new("nsenter").args([namespace.as_str(), "sh", "-ec", script]))?
        .ok()
        .with_context(|| script.to_owned())
}

/// Runs a script when it is dropped, so that a failed scenario leaves the sandbox as it was.
struct Finally(String);

impl Drop for Finally {
    fn drop(&mut self) {
        // The final host state comparison reports whatever is left behind.
        let _ = sh(&self.0);
    }
}

/// Two workers, each with a pod of its name that serves a Service of its name. `worker-1` is the one under test.
struct Scene {
    kubectl: Kubectl,
    /// The network namespace of `worker-1`.
    netns: String,
    node_port: String,
    registry: String,
    cluster: Cluster,
}

impl Scene {
    fn start() -> Result<Scene> {
        let cluster = Cluster::up(&["--masters", "1", "--workers", "2"])?;
        let (image, kubectl) = (cluster.registry()?, create_namespace(&cluster.kubectl()?, "hosts")?);
        let command = ["httpd", "-f", "-p", "8080", "-h", "/var/www"];
        let pods = [("worker-1", "worker-1"), ("worker-2", "worker-2"), ("neighbor", "worker-1")];
        for (name, node) in pods {
            kubectl.apply(&pod(name, &image, &command, &json!({"nodeName": node})))?;
            kubectl.ok(&["label", "pod", name, &format!("name={name}")])?;
            kubectl.ok(&["expose", "pod", name, "--port=80", "--target-port=8080", "--type=NodePort"])?;
        }
        for (name, _) in pods {
            wait_for_value(&kubectl, &["pod", name], ".status.phase", "Running")?;
        }
        let node = get(&kubectl, &["pod", "worker-1"], ".status.hostIP")?;
        let port = get(&kubectl, &["service", "worker-2"], ".spec.ports[0].nodePort")?;
        let registry = format!("http://{}/v2/_catalog", image.split('/').next().context("no registry")?);
        let scene = Scene {
            kubectl,
            netns: cluster.netns("worker-1")?,
            node_port: format!("http://{node}:{port}"),
            registry,
            cluster,
        };
        eventually("the pod network works", TIMEOUT, || scene.check())?;
        Ok(scene)
    }

    /// Tries each path through `worker-1` once.
    fn check(&self) -> Result<()> {
        for (from, url) in [
            ("worker-1", "http://neighbor"),
            ("worker-1", "http://worker-2"),
            ("worker-2", "http://worker-1"),
            ("worker-1", self.registry.as_str()),
        ] {
            ensure!(reaches(&self.kubectl, from, url)?, "{from} does not reach {url}");
        }
        ensure!(fetch(&self.node_port)?.contains("busybox"));
        let address = get(&self.kubectl, &["pod", "worker-1"], ".status.podIP")?;
        sh_in(&self.cluster.netns("worker-2")?, &format!("curl -sSf -m 2 http://{address}:8080")).map(drop)
    }

    /// Runs `script` on `worker-1`, and waits until everything works again.
    fn survives(&self, script: &str) -> Result<()> {
        sh_in(&self.netns, script)?;
        eventually(&format!("the pod network works after `{script}`"), scaled_timeout(REPAIR), || {
            self.check()
        })
    }

    /// Waits until `worker-1` logs that `firewall` drops `traffic`, and returns the commands that it names.
    fn remedy(&self, firewall: &str, traffic: &str) -> Result<String> {
        eventually(&format!("the worker reports that {firewall} drops {traffic}"), TIMEOUT, || {
            let log = fs::read_to_string(self.cluster.dir().join("logs/worker-1.log"))?;
            let line = log
                .lines()
                .rfind(|line| line.contains(firewall) && line.contains(traffic))
                .context("not yet")?;
            Ok(line.split('`').nth(1).context("no commands")?.to_owned())
        })
    }

    fn wait_for_task(&self, is_healthy: bool) -> Result<()> {
        let expected = format!("name=\"host-firewall\",impact=\"degraded\"}} {}", u8::from(is_healthy));
        eventually(&expected, TIMEOUT, || {
            ensure!(
                self.kubectl
                    .ok(&["get", "--raw", "/api/v1/nodes/worker-1/proxy/metrics"])?
                    .contains(&expected)
            );
            Ok(())
        })
    }
}

/// The cluster starts on a closed host, a worker's own firewall closes while it runs, and rules and routes are flushed.
fn iptables_and_flushes() -> Result<()> {
    let _open = Finally("nft delete table ip filter".to_owned());
    sh(&CLOSE.replace("$0", "iptables-nft"))?;
    let before = sh("iptables-nft -S")?;
    let scene = Scene::start()?;
    let Scene { kubectl, netns, cluster, .. } = &scene;

    scene.survives(&CLOSE.replace("$0", "iptables-nft"))?;
    // Nothing else is admitted, and the administrator's own rules still come first.
    let stranger =
        Host::on(&format!("xebec{}", cluster.number()?), &format!("10.89.{}", cluster.number()?), 98)?;
    let node = get(kubectl, &["pod", "worker-1"], ".status.hostIP")?;
    sh_in(stranger.netns(), &format!("! curl -s -m 1 http://{node}:10256/healthz"))?;
    sh_in(netns, "iptables-nft -A DOCKER-USER -p tcp --dport 5000 -j REJECT")?;
    ensure!(!reaches(kubectl, "worker-1", &scene.registry)?, "DOCKER-USER is bypassed");
    drop(stranger);

    scene.survives("nft flush ruleset")?;
    scene.survives("nft flush chain ip xebec nat-prerouting")?;
    scene.survives("ip route flush proto 121 root 10.0.0.0/8; ip address flush dev cni0; ip address del 169.254.20.10/32 dev lo")?;

    // A firewall that loads a saved copy of all rules brings back a time without the policy.
    let saved = cluster.dir().join("saved.nft").display().to_string();
    sh_in(netns, &format!("(echo flush ruleset; nft list ruleset) >{saved}"))?;
    let deny = json!({"podSelector": {"matchLabels": {"name": "neighbor"}}, "policyTypes": ["Ingress"]});
    kubectl.apply(&object("networking.k8s.io/v1", "NetworkPolicy", "deny", deny))?;
    let neighbor = format!("http://{}:8080", get(kubectl, &["pod", "neighbor"], ".status.podIP")?);
    wait_for_reachability(kubectl, "worker-1", &neighbor, false)?;
    let started = Instant::now();
    sh_in(netns, &format!("nft -f {saved}"))?;
    eventually("the policy is back", REPAIR, || sh_in(netns, "nft list table ip xebec-policy"))?;
    note(format!("the policy returned within {} ms", started.elapsed().as_millis()));
    ensure!(!reaches(kubectl, "worker-1", &neighbor)?, "denied traffic passes");
    kubectl.ok(&["delete", "networkpolicy", "deny"])?;

    // A table of the administrator's is not changed. The worker says how to.
    let chain = "chain through { type filter hook forward priority 0; policy drop; ct state established,related accept; }";
    sh_in(netns, &format!("echo 'table inet host {{ {chain}; }}' | nft -f -"))?;
    let commands = scene.remedy("nftables chain inet host through", "traffic between pods")?;
    scene.wait_for_task(false)?;
    ensure!(scene.check().is_err(), "the firewall has no effect");
    scene.survives(&commands)?;
    scene.wait_for_task(true)?;

    if sh_in(netns, "iptables-legacy -S").is_ok() {
        scene.survives(&CLOSE.replace("$0", "iptables-legacy"))?;
    } else {
        note("the kernel has no legacy iptables");
    }

    let tables = sh("nft list tables | sort")?;
    sh(&format!("nft flush ruleset; {}", CLOSE.replace("$0", "iptables-nft")))?;
    eventually("the host's tables are back", scaled_timeout(REPAIR), || {
        ensure!(sh("nft list tables | sort")? == tables);
        scene.check()
    })?;
    drop(scene);
    let after = sh("iptables-nft -S")?;
    ensure!(after == before, "rules are left:\n{after}");
    Ok(())
}

/// Lays ufw and firewalld over this sandbox's file system, until the result is dropped.
fn install_firewalls() -> Result<Finally> {
    let dir = programs::install("firewalls", &[])?.display().to_string();
    let installed =
        Finally("umount --lazy /usr /etc; rm -rf /run/firewalls /run/dbus; nft flush ruleset".to_owned());
    // /etc is copied, because Linux stacks at most two overlays, and each sandbox has put one there.
    sh(&format!(
        "mkdir -p /run/firewalls/upper /run/firewalls/work && cd /run/firewalls &&
         cp -a /etc etc && cp -a --remove-destination {dir}/etc . && mount --bind etc /etc &&
         mount -t overlay -o lowerdir={dir}/usr:/usr,upperdir=upper,workdir=work overlay /usr"
    ))?;
    Ok(installed)
}

fn ufw() -> Result<()> {
    let _installed = install_firewalls()?;
    sh("ufw --force enable")?;
    let scene = Scene::start()?;
    sh_in(&scene.netns, "ufw disable; ufw --force enable")?;
    scene.survives(&scene.remedy("ufw", "the kubelet")?)?;
    scene.survives("ufw default reject routed; ufw reload")?;
    scene.wait_for_task(true)?;
    sh_in(&scene.netns, "ufw route deny 5000/tcp")?;
    ensure!(!reaches(&scene.kubectl, "worker-1", &scene.registry)?, "`ufw route deny` is bypassed");
    drop(scene);
    ensure!(!sh("iptables-nft -S")?.contains("XEBEC"), "rules are left");
    Ok(())
}

fn firewalld() -> Result<()> {
    let _installed = install_firewalls()?;
    fs::create_dir_all("/run/dbus")?;
    let _bus = ChildGuard(Command::new("dbus-daemon").args(["--system", "--nofork", "--nopidfile"]).spawn()?);
    eventually("the bus is up", TIMEOUT, || sh("test -S /run/dbus/system_bus_socket"))?;
    let start = |netns: &str| {
        let daemon = Command::new("nsenter")
            .args([format!("--net={netns}").as_str(), "firewalld", "--nofork", "--nopid"])
            .spawn()?;
        let daemon = ChildGuard(daemon);
        eventually("firewalld runs", TIMEOUT, || sh("firewall-cmd --state"))?;
        Ok::<_, anyhow::Error>(daemon)
    };
    let on_host = start("/proc/self/ns/net")?;
    let scene = Scene::start()?;
    // The workers share the daemon's socket, but not its network namespace.
    let zones = sh("firewall-cmd --get-active-zones")?;
    ensure!(zones.contains("xebec0") && !zones.contains("cni0"), "{zones}");
    drop(scene);
    ensure!(!sh("firewall-cmd --get-active-zones")?.contains("xebec0"), "the bridge is left in its zone");
    drop(on_host);
    sh("nft flush ruleset")?;

    let scene = Scene::start()?;
    let _on_worker = start(&format!("/run/netns/{}", scene.netns))?;
    // The commands end with a reload, which discards the worker's own changes.
    sh(&scene.remedy("firewalld", "the kubelet")?)?;
    eventually("the pod network works", TIMEOUT, || scene.check())?;
    scene.wait_for_task(true)?;
    scene.cluster.stop()?;
    let zones = sh("firewall-cmd --get-active-zones")?;
    ensure!(zones.trim().is_empty(), "left in zones: {zones}");
    Ok(())
}

/// A worker starts before its name servers are known, and later gets another address.
fn address_and_name_servers_change() -> Result<()> {
    let cluster = Cluster::up(&["--masters", "1", "--workers", "1"])?;
    let kubectl = cluster.kubectl()?;
    let mut far = FarWorker::new(&cluster)?;
    let resolv_conf = cluster.dir().join("resolv.conf").display().to_string();
    fs::write(&resolv_conf, "")?;
    far.start(&["--resolv-conf", &resolv_conf], &[])?;
    let address = ".status.addresses[?(@.type=='InternalIP')].address";
    wait_for_value(&kubectl, &["node", "far"], address, far.host.address())?;
    fs::write(&resolv_conf, "nameserver 192.0.2.53\n")?;
    eventually("the worker uses the name server", scaled_timeout(REPAIR), || {
        ensure!(fs::read_to_string(cluster.dir().join("logs/far.log"))?.contains("192.0.2.53:53"));
        Ok(())
    })?;

    let script = "ip address flush dev eth0; ip address add 203.0.113.3/24 dev eth0; ip route add default via 203.0.113.1";
    sh_in(far.host.netns(), script)?;
    let process = far.process.as_mut().context("no process")?;
    eventually("the worker exits to be restarted", TIMEOUT, || process.0.try_wait()?.context("it runs"))?;
    far.start(&[], &[])?;
    wait_for_value(&kubectl, &["node", "far"], address, "203.0.113.3")?;
    eventually("the master reaches the kubelet", TIMEOUT, || {
        kubectl.ok(&["get", "--raw", "/api/v1/nodes/far/proxy/metrics"])
    })
    .map(drop)
}
