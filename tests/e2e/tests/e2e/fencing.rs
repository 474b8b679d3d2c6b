//! Fenced pods. Each start of a StatefulSet's container appends a token of its own to one file on the host, again and
//! again, so that file shows every stop and every overlap.

mod copies;

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use e2e::binary::{run, xebec};
use e2e::{Cluster, Kubectl, Scenario, eventually, host, host_state, is_acceptance, note};
use serde_json::{Value, json};

use crate::fixtures::{
    TIMEOUT, create_namespace, deny_updates, get, object, pod, template, wait_for_event, wait_for_value,
};
use crate::networking::routed::FarWorker;
use crate::stress::disk::OnImage;

pub(crate) const SCENARIOS: &[Scenario] = &[Scenario { name: "fencing::frozen_worker", run: frozen_worker }];
/// These wait for many deadlines, and a host that stalls for one would stop the pods that they expect to run.
pub(crate) const ACCEPTANCE_SCENARIOS: &[Scenario] = &[
    Scenario { name: "fencing::cut_worker", run: cut_worker },
    Scenario { name: "fencing::killed_worker", run: killed_worker },
    Scenario { name: "fencing::reboot", run: reboot },
    Scenario { name: "fencing::restarts_stop_no_pod", run: restarts_stop_no_pod },
    Scenario { name: "fencing::late_label", run: late_label },
    Scenario { name: "fencing::flood_of_pods", run: flood_of_pods },
    Scenario { name: "fencing::quorum_loss", run: quorum_loss },
    Scenario { name: "fencing::full_disks", run: full_disks },
    Scenario { name: "fencing::volume_moves", run: volume_moves },
    Scenario { name: "fencing::unusable_device", run: unusable_device },
    Scenario { name: "fencing::pods_end_without_renewals", run: pods_end_without_renewals },
    Scenario { name: "fencing::cloned_disk", run: copies::cloned_disk },
    Scenario { name: "fencing::cloned_memory", run: copies::cloned_memory },
    Scenario { name: "fencing::cloned_without_quorum", run: copies::cloned_without_quorum },
    Scenario { name: "fencing::stalled_disk", run: copies::stalled_disk },
    Scenario { name: "fencing::only_master_rolled_back", run: copies::only_master_rolled_back },
];
/// This loads a kernel module, so it runs only in the guest of `make cgroup-v2`.
pub(crate) const GUEST_SCENARIOS: &[Scenario] = &[Scenario { name: "fencing::watchdog", run: watchdog }];

/// The time within which a replacement must run, and so longer than any deadline.
const FAILOVER: Duration = Duration::from_secs(30);
/// The time without a record after which the writer counts as stopped. It writes five times a second.
const SILENCE: Duration = Duration::from_secs(2);
const WRITER: &[&str] = &["pod", "writer-0"];
const OPT_IN: &str = "xebec.io/fencing=true";
const OPT_OUT: &str = "xebec.io/fencing-";

pub(crate) struct Fixture {
    pub(crate) cluster: Arc<Cluster>,
    kubectl: Kubectl,
    shared: PathBuf,
}

impl Fixture {
    fn new(masters: &str, workers: &str) -> Result<Fixture> {
        Fixture::on(Cluster::up(&["--masters", masters, "--workers", workers])?)
    }

    pub(crate) fn on(cluster: impl Into<Arc<Cluster>>) -> Result<Fixture> {
        let cluster = cluster.into();
        let kubectl = create_namespace(&cluster.kubectl()?, "db")?;
        Ok(Fixture { shared: cluster.dir().with_file_name("shared"), cluster, kubectl })
    }

    fn create_writer(&self, labels: &Value) -> Result<()> {
        let script = "read token </proc/sys/kernel/random/uuid; while :; do echo $token >>/shared/log; sleep 0.2; done";
        let volume =
            json!({"name": "shared", "hostPath": {"path": self.shared, "type": "DirectoryOrCreate"}});
        let mut template = template(&self.cluster.registry()?, script, &json!({"volumes": [volume]}));
        template["spec"]["containers"][0]["volumeMounts"] =
            json!([{"name": "shared", "mountPath": "/shared"}]);
        template["metadata"]["labels"] = labels.clone();
        template["metadata"]["labels"]["app"] = json!("a");
        let spec = json!({"selector": {"matchLabels": {"app": "a"}}, "template": template});
        self.kubectl.apply(&object("apps/v1", "StatefulSet", "writer", spec)).map(drop)
    }

    /// Starts a writer whose pod opts in, and returns its node.
    pub(crate) fn start_fenced_writer(&self) -> Result<String> {
        self.create_writer(&json!({"xebec.io/fencing": "true"}))?;
        self.wait_for_writers(1)?;
        let node = get(&self.kubectl, WRITER, ".spec.nodeName")?;
        self.wait_until_armed(&node)?;
        Ok(node)
    }

    fn wait_until_armed(&self, node: &str) -> Result<()> {
        eventually("the Lease names the pod and its witnesses", TIMEOUT, || {
            let path = r".metadata.annotations.xebec\.io/fence";
            let record = get(&self.kubectl.within("kube-node-lease"), &["lease", node], path)?;
            let record: Value = serde_json::from_str(&record)?;
            ensure!(record["phase"] == "Armed" && record["witnesses"] != json!([]), "{record}");
            Ok(())
        })
    }

    /// Returns the number of writers so far. Fails if one has written after its successor.
    fn writers(&self) -> Result<usize> {
        let log = fs::read_to_string(self.shared.join("log"))?;
        let mut turns: Vec<&str> = log.split_inclusive('\n').filter(|line| line.ends_with('\n')).collect();
        turns.dedup();
        for (index, writer) in turns.iter().enumerate() {
            ensure!(!turns[..index].contains(writer), "writers overlap: {:?}", &turns[..=index]);
        }
        Ok(turns.len())
    }

    fn wait_for_writers(&self, count: usize) -> Result<()> {
        eventually(&format!("writer number {count} runs"), TIMEOUT, || {
            ensure!(self.writers()? >= count, "it has written nothing");
            Ok(())
        })
    }

    fn is_writing(&self) -> Result<bool> {
        let before = fs::metadata(self.shared.join("log"))?.len();
        std::thread::sleep(SILENCE);
        Ok(fs::metadata(self.shared.join("log"))?.len() > before)
    }

    fn wait_for_stop(&self) -> Result<()> {
        eventually("the writer has stopped", FAILOVER, || {
            ensure!(!self.is_writing()?, "it runs");
            Ok(())
        })
    }

    /// Lets every deadline pass, and checks that the first writer still runs.
    pub(crate) fn expect_no_stop(&self) -> Result<()> {
        std::thread::sleep(FAILOVER);
        ensure!(self.is_writing()? && self.writers()? == 1, "the writer was stopped");
        Ok(())
    }

    /// Checks that the writer leaves `node` after `fail`, and does not come back after `repair`.
    fn expect_failover(
        &self,
        node: &str,
        fail: impl Fn() -> Result<()>,
        repair: impl Fn() -> Result<()>,
    ) -> Result<()> {
        let uid = get(&self.kubectl, WRITER, ".metadata.uid")?;
        let failed = Instant::now();
        let moved = fail().and_then(|()| self.wait_for_writers(2));
        let outage = failed.elapsed();
        let fenced = moved.and_then(|()| wait_for_event(&self.kubectl, "Pod", "Fenced"));
        repair()?;
        fenced?;
        note(format!("replaced after {:.1} s", outage.as_secs_f64()));
        wait_for_value(&self.kubectl, &["node", node], ".spec.taints[*].key", "")?;
        eventually("the node has removed the pod", TIMEOUT, || {
            ensure!(!self.cluster.worker_dir(node).join("pods").join(&uid).exists(), "its directory remains");
            Ok(())
        })?;
        self.writers()?;
        if is_acceptance() && outage > FAILOVER {
            let columns = "custom-columns=TIME:.firstTimestamp,REASON:.reason";
            bail!("replaced after {outage:?}:\n{}", self.kubectl.ok(&["get", "events", "-o", columns])?);
        }
        Ok(())
    }

    fn drill(&self, args: &[&str]) -> Result<()> {
        xebec(&[&["drill"], args, &["--dir", &self.cluster.dir().display().to_string()]].concat())?
            .ok()
            .map(drop)
    }

    fn label_namespace(&self, label: &str) -> Result<()> {
        self.kubectl.ok(&["label", "namespace", "db", label]).map(drop)
    }

    /// Returns the PID of a node's enforcer.
    fn enforcer(&self, node: &str) -> Result<Option<String>> {
        let dir = self.cluster.run_dir(node)?.join("fence").display().to_string();
        Ok(host_state::processes(&[], &[dir], &[]).into_keys().next())
    }

    fn signal_enforcer(&self, node: &str, signal: &str) -> Result<()> {
        let pid = self.enforcer(node)?.context("no enforcer runs")?;
        run(Command::new("kill").args(["-s", signal, &pid]))?.ok().map(drop)
    }

    fn wait_for_no_enforcer(&self, node: &str) -> Result<()> {
        eventually("the enforcer has exited", TIMEOUT, || {
            ensure!(self.enforcer(node)?.is_none(), "it runs");
            Ok(())
        })
    }

    /// Ends a process, and waits until the supervisor has started it again.
    fn restart(&self, process: &str, signal: &str) -> Result<()> {
        let before = self.cluster.pid(process)?;
        self.cluster.signal(process, signal)?;
        eventually(&format!("{process} has restarted"), TIMEOUT, || {
            ensure!(self.cluster.pid(process)? != before, "it has not exited");
            Ok(())
        })
    }
}

/// The enforcer acts alone, and spares a pod that has not opted in.
fn frozen_worker() -> Result<()> {
    let fixture = Fixture::new("1", "2")?;
    let Fixture { cluster, kubectl, .. } = &fixture;
    let node = fixture.start_fenced_writer()?;
    kubectl.apply(&pod("plain", &cluster.registry()?, &["sleep", "3600"], &json!({"nodeName": node})))?;
    wait_for_value(kubectl, &["pod", "plain"], ".status.phase", "Running")?;
    kubectl.ok(&["exec", "plain", "--", "touch", "/first-container"])?;
    fixture.expect_failover(&node, || cluster.pause(&node), || cluster.signal(&node, "CONT"))?;
    eventually("the other pod has its first container", TIMEOUT, || {
        kubectl.ok(&["exec", "plain", "--", "cat", "/first-container"])
    })?;
    Ok(())
}

/// The leader dies halfway through the wait, and the enforcer is frozen shortly before the deadline.
fn cut_worker() -> Result<()> {
    let fixture = Fixture::new("3", "2")?;
    let node = fixture.start_fenced_writer()?;
    let holder = fixture.cluster.holder()?;
    let fail = || {
        fixture.drill(&["cut", &node])?;
        std::thread::sleep(Duration::from_secs(13));
        fixture.signal_enforcer(&node, "STOP")?;
        fixture.restart(&holder, "KILL")
    };
    fixture.expect_failover(&node, fail, || fixture.drill(&["heal"]))?;
    fixture.wait_for_no_enforcer(&node)
}

/// containerd dies with the worker.
fn killed_worker() -> Result<()> {
    let fixture = Fixture::new("1", "2")?;
    let cluster = &fixture.cluster;
    let node = fixture.start_fenced_writer()?;
    let containerd = fs::read_to_string(cluster.run_dir(&node)?.join("containerd.pid"))?;
    let fail = || {
        cluster.pause("supervisor")?;
        run(Command::new("kill").args(["-KILL", &cluster.pid(&node)?.to_string(), containerd.trim()]))?
            .ok()
            .map(drop)
    };
    fixture.expect_failover(&node, fail, || cluster.signal("supervisor", "CONT"))
}

/// After a quick reboot the pod starts in place, and after one without the masters it does not.
fn reboot() -> Result<()> {
    let fixture = Fixture::new("1", "2")?;
    let cluster = &fixture.cluster;
    let reboot = |node: &str| {
        cluster.pause("supervisor")?;
        let lost = host::simulate_power_loss(&cluster.worker_dir(node), &cluster.run_dir(node)?);
        cluster.signal("supervisor", "CONT").and(lost)
    };
    let node = fixture.start_fenced_writer()?;
    let fail = || fixture.drill(&["cut", &node]).and_then(|()| reboot(&node));
    fixture.expect_failover(&node, fail, || fixture.drill(&["heal"]))?;

    let uid = get(&fixture.kubectl, WRITER, ".metadata.uid")?;
    ensure!(fixture.writers()? == 2, "the replaced pod has started again");
    reboot(&get(&fixture.kubectl, WRITER, ".spec.nodeName")?)?;
    fixture.wait_for_writers(3)?;
    ensure!(get(&fixture.kubectl, WRITER, ".metadata.uid")? == uid, "the pod was replaced");
    Ok(())
}

fn restarts_stop_no_pod() -> Result<()> {
    let fixture = Fixture::new("3", "1")?;
    let cluster = &fixture.cluster;
    let node = fixture.start_fenced_writer()?;
    fixture.drill(&["cut", &cluster.holder()?])?;
    fixture.expect_no_stop()?;
    fixture.drill(&["heal"])?;
    let mut restarts = vec![(cluster.holder()?, "KILL")];
    restarts.extend(cluster.masters()?.into_iter().map(|master| (master, "TERM")));
    for (master, signal) in restarts {
        fixture.restart(&master, signal)?;
        cluster.wait_ready(&master, TIMEOUT)?;
    }
    let enforcer = fixture.enforcer(&node)?;
    fixture.restart(&node, "TERM")?;
    fixture.expect_no_stop()?;
    ensure!(fixture.enforcer(&node)? == enforcer, "the enforcer did not outlive the worker");
    fixture.signal_enforcer(&node, "KILL")?;
    fixture.restart(&node, "KILL")?;
    fixture.expect_no_stop()?;
    ensure!(fixture.enforcer(&node)?.is_some(), "the enforcer was not replaced");
    Ok(())
}

/// Another tenant binds more fenced pods to the node than the annotation of a Lease could list.
fn flood_of_pods() -> Result<()> {
    let fixture = Fixture::new("1", "1")?;
    let node = fixture.start_fenced_writer()?;
    let tenant = create_namespace(&fixture.cluster.kubectl()?, "flood")?;
    tenant.ok(&["label", "namespace", "flood", OPT_IN])?;
    let spec = json!({"nodeName": node, "nodeSelector": {"fits": "nowhere"}});
    std::thread::scope(|scope| {
        let create = |batch: u32| {
            let pods: Vec<String> =
                (0..500).map(|n| pod(&format!("p-{batch}-{n}"), "none", &[], &spec)).collect();
            tenant
                .run_with_input(&["create", "--validate=false", "-f", "-"], &pods.join("\n"))?
                .ok()
                .map(drop)
        };
        let batches: Vec<_> = (0..20).map(|batch| scope.spawn(move || create(batch))).collect();
        batches.into_iter().try_for_each(|batch| batch.join().expect("no panic"))
    })?;
    fixture.expect_no_stop()
}

/// A label counts from when the worker has seen it, and until the worker has seen it removed.
fn late_label() -> Result<()> {
    let fixture = Fixture::new("1", "2")?;
    fixture.create_writer(&json!({}))?;
    fixture.wait_for_writers(1)?;
    let node = get(&fixture.kubectl, WRITER, ".spec.nodeName")?;
    ensure!(fixture.enforcer(&node)?.is_none(), "an enforcer runs without fenced pods");
    fixture.label_namespace(OPT_IN)?;
    wait_for_event(&fixture.kubectl, "Pod", "FenceArmed")?;
    fixture.label_namespace(OPT_OUT)?;
    fixture.wait_for_no_enforcer(&node)?;

    fixture.drill(&["cut", &node])?;
    fixture.label_namespace(OPT_IN)?;
    fixture.expect_no_stop()?;
    fixture.drill(&["heal"])?;
    fixture.wait_until_armed(&node)?;
    let fail = || fixture.drill(&["cut", &node]).and_then(|()| fixture.label_namespace(OPT_OUT));
    fixture.expect_failover(&node, fail, || fixture.drill(&["heal"]))
}

/// The promises of two masters keep the pod running, even across restarts of its worker. That of one does not.
fn quorum_loss() -> Result<()> {
    let fixture = Fixture::new("3", "1")?;
    let cluster = &fixture.cluster;
    let node = fixture.start_fenced_writer()?;
    let uid = get(&fixture.kubectl, WRITER, ".metadata.uid")?;
    let nft = |script: &str| run(Command::new("nft").arg(script))?.ok();
    nft("add table inet peers; add chain inet peers input { type filter hook input priority 0; }; \
         add rule inet peers input tcp dport 2380 drop")?;
    let outcome = (|| {
        cluster.pause("master-3")?;
        fixture.expect_no_stop()?;
        ensure!(fixture.kubectl.create_config_map("written").is_err(), "there is a quorum");
        for signal in ["TERM", "KILL"] {
            fixture.restart(&node, signal)?;
            fixture.expect_no_stop().with_context(|| format!("after SIG{signal}"))?;
        }
        cluster.pause("master-2")?;
        fixture.wait_for_stop()?;
        cluster.signal("master-2", "CONT")?;
        ensure!(!fixture.is_writing()? && !fixture.is_writing()?, "promises have restarted the writer");
        Ok(())
    })();
    nft("delete table inet peers")?;
    cluster.signal("master-2", "CONT").and(cluster.signal("master-3", "CONT")).and(outcome)?;
    fixture.wait_for_writers(2)?;
    ensure!(get(&fixture.kubectl, WRITER, ".metadata.uid")? == uid, "the pod was replaced");
    Ok(())
}

/// Masters without disk space keep the pod running and report their problem. Afterwards, they fence as usual.
/// Their promises end if the Lease is deleted, because a clone would then not wait for them.
fn full_disks() -> Result<()> {
    let disk = OnImage::up("masters", 2 << 30, &["--masters", "3", "--workers", "2"])?;
    let fixture = Fixture::on(disk.cluster.clone())?;
    let node = fixture.start_fenced_writer()?;
    disk.image.fill(0)?;
    // The second wait outlasts the grace period of the nodes.
    fixture.expect_no_stop()?;
    fixture.expect_no_stop()?;
    let status = fixture.cluster.status()?;
    ensure!(status["verdict"] == "full" && status.to_string().contains("lack of disk space"), "{status}");
    disk.image.empty()?;
    fixture.expect_no_stop()?;
    fixture.expect_failover(&node, || fixture.drill(&["cut", &node]), || fixture.drill(&["heal"]))?;

    let node = get(&fixture.kubectl, WRITER, ".spec.nodeName")?;
    disk.image.fill(64 << 20)?;
    eventually("the store refuses new data", TIMEOUT, || {
        ensure!(fixture.cluster.status()?["verdict"] == "full", "the verdict is another");
        Ok(())
    })?;
    fixture.kubectl.within("kube-node-lease").ok(&["delete", "lease", &node])?;
    fixture.wait_for_stop()?;
    disk.image.empty()?;
    fixture.wait_for_writers(3)
}

/// An exclusive CSI volume that the failed node lists as in use is attached to the replacement's node.
fn volume_moves() -> Result<()> {
    let fixture = Fixture::new("1", "2")?;
    let Fixture { cluster, kubectl, .. } = &fixture;
    fixture.label_namespace(OPT_IN)?;
    let volume = json!({"capacity": {"storage": "1Gi"}, "accessModes": ["ReadWriteOnce"],
        "csi": {"driver": "disks.example.com", "volumeHandle": "data"}});
    kubectl.apply(&object("v1", "PersistentVolume", "data", volume))?;
    let claim = json!({"storageClassName": "", "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    kubectl.apply(&object("v1", "PersistentVolumeClaim", "data", claim))?;
    let volumes = json!({"volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]});
    let spec = json!({"selector": {"matchLabels": {"app": "a"}}, "template": template(&cluster.registry()?, "sleep 3600", &volumes)});
    kubectl.apply(&object("apps/v1", "StatefulSet", "writer", spec))?;
    wait_for_event(kubectl, "Pod", "FenceArmed")?;
    let node = get(kubectl, WRITER, ".spec.nodeName")?;
    let other = cluster.workers()?.into_iter().find(|worker| *worker != node).context("one worker")?;
    wait_for_value(kubectl, &["volumeattachments"], ".items[*].spec.nodeName", &node)?;
    fixture.drill(&["cut", &node])?;
    // No driver runs, so the scenario reports the mount.
    let in_use =
        json!({"status": {"volumesInUse": ["kubernetes.io/csi/disks.example.com^data"]}}).to_string();
    kubectl.ok(&["patch", "node", &node, "--subresource=status", "-p", &in_use])?;
    wait_for_value(kubectl, &["volumeattachments"], ".items[*].spec.nodeName", &other)
}

/// A fenced pod does not start without the watchdog that the operator has asked for, and says why.
fn unusable_device() -> Result<()> {
    let fixture = Fixture::new("1", "0")?;
    let mut far = FarWorker::new(&fixture.cluster)?;
    far.start(&["--fencing-watchdog=/dev/null"], &[])?;
    fixture.label_namespace(OPT_IN)?;
    fixture.create_writer(&json!({}))?;
    wait_for_event(&fixture.kubectl, "Pod", "FenceNotArmed")?;
    let events = fixture.kubectl.ok(&["get", "events"])?;
    ensure!(
        events.contains("--fencing-watchdog /dev/null") && !fixture.shared.join("log").exists(),
        "{events}"
    );
    fixture.kubectl.ok(&["label", "pod", "writer-0", "xebec.io/fencing=false"])?;
    fixture.wait_for_writers(1)
}

/// A worker that cannot renew its Lease may have lost it to a clone, so it ends only the pods that no clone can be running.
fn pods_end_without_renewals() -> Result<()> {
    let fixture = Fixture::new("1", "1")?;
    let Fixture { cluster, kubectl, .. } = &fixture;
    let image = cluster.registry()?;
    let create = |name: &str, is_fenced: bool| {
        let spec = json!({"terminationGracePeriodSeconds": 1});
        let mut pod: Value = serde_json::from_str(&pod(name, &image, &["sleep", "3600"], &spec))?;
        pod["metadata"]["labels"] = json!({"xebec.io/fencing": is_fenced.to_string()});
        kubectl.apply(&pod.to_string())
    };
    for (name, is_fenced) in [("plain", false), ("permitted", true)] {
        create(name, is_fenced)?;
        wait_for_value(kubectl, &["pod", name], ".status.phase", "Running")?;
    }
    deny_updates(kubectl, "coordination.k8s.io", &["leases"], "request.namespace == 'kube-node-lease'")?;
    eventually("renewals fail", TIMEOUT, || {
        let patched =
            kubectl.within("kube-node-lease").ok(&["label", "lease", "--all", "--overwrite", "a=b"]);
        ensure!(patched.is_err(), "the policy is not in effect");
        Ok(())
    })?;
    create("unpermitted", true)?;
    wait_for_value(kubectl, &["pod", "unpermitted"], ".spec.nodeName", &cluster.workers()?[0])?;
    kubectl.ok(&["delete", "pods", "--all", "--wait=false"])?;
    wait_for_value(kubectl, &["pods"], ".items[*].metadata.name", "unpermitted")?;
    std::thread::sleep(SILENCE);
    ensure!(get(kubectl, &["pod", "unpermitted"], ".status.phase")? == "Pending", "the pod has ended");
    kubectl.ok(&["delete", "validatingadmissionpolicybinding", "no"])?;
    wait_for_value(kubectl, &["pods"], ".items[*].metadata.name", "")
}

/// softdog logs the reset instead of performing it. Only the failure of the enforcer causes one.
fn watchdog() -> Result<()> {
    run(Command::new("modprobe").args(["softdog", "soft_noboot=1"]))?.ok()?;
    let has_fired =
        || anyhow::Ok(run(&mut Command::new("dmesg"))?.ok()?.contains("Triggered - Reboot ignored"));
    let fixture = Fixture::new("1", "0")?;
    let mut far = FarWorker::new(&fixture.cluster)?;
    far.start(&["--fencing-watchdog=/dev/watchdog"], &[])?;
    let node = fixture.start_fenced_writer()?;
    let relabel = |label| fixture.kubectl.ok(&["label", "pod", "writer-0", label]);
    relabel(OPT_OUT)?;
    fixture.wait_for_no_enforcer(&node)?;
    std::thread::sleep(3 * SILENCE);
    ensure!(!has_fired()?, "the watchdog was left running");

    relabel(OPT_IN)?;
    fixture.wait_until_armed(&node)?;
    far.process = None;
    wait_for_event(&fixture.kubectl, "Pod", "Fenced")?;
    ensure!(!fixture.is_writing()?, "the writer runs");
    ensure!(!has_fired()?, "the watchdog fired although the enforcer has killed the pod");

    fixture.signal_enforcer(&node, "KILL")?;
    eventually("the watchdog fires", Duration::from_secs(5), || {
        ensure!(has_fired()?, "the kernel has logged nothing");
        Ok(())
    })
}
