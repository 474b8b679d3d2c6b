//! Container runtimes and image sources: registry mirrors, image archives, an existing runtime, the image of Xebec,
//! and upstream's kubelet.

use std::fs::{self, File};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use e2e::binary::{binary, target_dir};
use e2e::{Cluster, Kubectl, Output, Scenario, eventually, note};
use serde_json::json;
use testbed::process::ChildGuard;

use crate::fixtures::{TIMEOUT, create_namespace, get, object, pod, wait_for_event, wait_for_value};
use crate::networking::routed::FarWorker;

pub(crate) const SCENARIOS: &[Scenario] =
    &[Scenario { name: "runtimes::mirrors_archives_and_an_existing_runtime", run: image_sources }];
/// The debug binary makes too large an image for `make test`.
pub(crate) const ACCEPTANCE_SCENARIOS: &[Scenario] =
    &[Scenario { name: "runtimes::master_as_a_static_pod", run: master_as_a_static_pod }];
/// Upstream's kubelet changes kernel settings, so it runs only in the guest of `make cgroup-v2`.
pub(crate) const GUEST_SCENARIOS: &[Scenario] =
    &[Scenario { name: "runtimes::upstream_kubelet", run: upstream_kubelet }];

const UPSTREAM_KUBELET_SYSCTLS: [&str; 3] = ["kernel.panic", "kernel.panic_on_oops", "vm.overcommit_memory"];
const READY: &str = ".status.conditions[?(@.type=='Ready')].status";

fn run(command: &mut Command) -> Result<String> {
    Output::from(command.output()?).ok().with_context(|| format!("{command:?}"))
}

/// Runs a pod on `node` and checks that commands can be executed in it.
fn run_pod(kubectl: &Kubectl, name: &str, image: &str, node: &str) -> Result<()> {
    kubectl.apply(&pod(
        name,
        image,
        &["sh", "-c", "echo started; sleep 3600"],
        &json!({"nodeName": node}),
    ))?;
    let started = wait_for_value(kubectl, &["pod", name], READY, "True");
    started.with_context(|| kubectl.ok(&["describe", "pod", name]).unwrap_or_default())?;
    let output = kubectl
        .run_with_input(&["exec", "-i", name, "--", "sh", "-c", "cat; echo error >&2; exit 3"], "input")?;
    ensure!(output.code == 3 && output.out == "input" && output.err.starts_with("error"), "{output:?}");
    ensure!(kubectl.ok(&["logs", name])? == "started\n");
    Ok(())
}

/// Stops the worker, and runs its containerd as an independent service. Returns that and its endpoint.
fn take_over_runtime(cluster: &Cluster, far: &mut FarWorker<'_>) -> Result<(ChildGuard, String)> {
    let mut worker = far.process.take().context("the worker is not running")?;
    run(Command::new("kill").arg(worker.0.id().to_string()))?;
    worker.0.wait()?;
    let log = File::create(cluster.dir().join("logs/containerd.log"))?;
    let mut command = in_network_of(far);
    command.args(["containerd", "--config"]).arg(far.dir().join("containerd/config.toml"));
    let runtime = ChildGuard(command.stdout(log.try_clone()?).stderr(log).spawn()?);
    let socket = cluster.run_dir("far")?.join("containerd.sock");
    eventually("containerd responds", TIMEOUT, || {
        run(Command::new("ctr").arg("-a").arg(&socket).arg("version"))
    })?;
    Ok((runtime, format!("unix://{}", socket.display())))
}

fn in_network_of(far: &FarWorker<'_>) -> Command {
    let mut command = Command::new("nsenter");
    command.arg(format!("--net={}/{}", network::namespace::DEFAULT_DIR, far.host.netns()));
    command
}

fn image_sources() -> Result<()> {
    let cluster = Cluster::up(&["--masters", "1", "--workers", "0"])?;
    let (kubectl, mut far) = (create_namespace(&cluster.kubectl()?, "images")?, FarWorker::new(&cluster)?);
    let (registry, ca) = cluster.open_registry()?.secure()?;
    let file = cluster.dir().with_file_name("registries.yaml");
    let registries = json!({
        "mirrors": {"mirrored.invalid": {"endpoint": [format!("https://{registry}")]}},
        "configs": {&registry: {"auth": {"username": "reader", "password": "reader"}, "tls": {"ca_file": ca}}},
    });
    fs::write(&file, registries.to_string())?;
    far.start(&["--private-registry", &file.display().to_string()], &[])?;
    wait_for_value(&kubectl, &["nodes"], &format!(".items[*]{READY}"), "True")?;
    note(get(&kubectl, &["node", "far"], ".status.nodeInfo.containerRuntimeVersion")?);
    run_pod(&kubectl, "mirrored", "mirrored.invalid/busybox:1", "far")?;
    run_pod(&kubectl, "private", &format!("{registry}/busybox:2"), "far")?;

    let script = "ctr() { command ctr -a \"$0\" -n k8s.io images \"$@\"; }; mkdir -p $1; echo text >$1/damaged.tar
        ctr tag mirrored.invalid/busybox:1 offline.invalid/app:1 && ctr export $1/.app.tar offline.invalid/app:1 &&
        ctr remove offline.invalid/app:1 && gzip $1/.app.tar && mv $1/.app.tar.gz $1/app.tar.gz";
    let socket = cluster.run_dir("far")?.join("containerd.sock");
    run(Command::new("sh").args(["-c", script]).arg(socket).arg(far.dir().join("images")))?;
    wait_for_event(&cluster.kubectl()?, "Node", "ImageImportFailed")?;
    run_pod(&kubectl, "offline", "offline.invalid/app:1", "far")?;

    let (_runtime, endpoint) = take_over_runtime(&cluster, &mut far)?;
    let cni = far.dir().join("cni/net.d").display().to_string();
    let flags = ["--container-runtime-endpoint", &endpoint, "--cni-conf-dir", &cni];
    far.start(&flags, &[])?;
    run_pod(&kubectl, "existing", &cluster.registry()?, "far")?;
    ensure!(get(&kubectl, &["pods"], "..restartCount")? == "0 0 0 0");
    far.process = None;
    run(far.command(&flags)?.arg("--teardown"))?;
    let left = run(Command::new("ctr").args([
        "-a",
        &endpoint["unix://".len()..],
        "-n",
        "k8s.io",
        "containers",
        "list",
        "-q",
    ]))?;
    ensure!(left.is_empty(), "{left}");
    Ok(())
}

fn master_as_a_static_pod() -> Result<()> {
    let cluster = Cluster::up(&["--masters", "1", "--workers", "0"])?;
    let mut far = FarWorker::new(&cluster)?;
    let [images, manifests, data] = ["images", "manifests", "master"].map(|name| far.dir().join(name));
    [&images, &manifests].into_iter().try_for_each(fs::create_dir_all)?;
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../../cli/xebec/packaging/image");
    run(Command::new(script).arg(binary()?).arg(images.join("xebec.tar.gz")))?;
    let container = json!({
        "name": "master", "image": concat!("xebec.invalid/xebec:", env!("CARGO_PKG_VERSION")), "imagePullPolicy": "Never",
        "args": ["master", "--new-cluster", "--address", far.host.address()],
        "volumeMounts": [{"name": "data", "mountPath": "/var/lib/xebec"}],
    });
    let volume = json!({"name": "data", "hostPath": {"path": data, "type": "DirectoryOrCreate"}});
    let spec = json!({"hostNetwork": true, "containers": [container], "volumes": [volume]});
    fs::write(manifests.join("master.json"), object("v1", "Pod", "master", spec))?;
    far.start(&["--static-pods", &manifests.display().to_string()], &[])?;

    let (outer, inner) = (cluster.kubectl()?, Kubectl::new("1.36", &data.join("admin.kubeconfig"))?);
    let served = eventually("the master accepts writes", TIMEOUT, || inner.create_config_map("kept"));
    served.with_context(|| outer.ok(&["logs", "master-far"]).unwrap_or_else(|error| format!("{error:#}")))?;
    // The controllers run too, and the data survives the container.
    eventually("the default ServiceAccount exists", TIMEOUT, || {
        inner.ok(&["get", "serviceaccount", "default"])
    })?;
    wait_for_value(&outer, &["pod", "master-far"], READY, "True")?;
    let id = get(&outer, &["pod", "master-far"], ".status.containerStatuses[0].containerID")?;
    let kill = ["-n", "k8s.io", "tasks", "kill", "--signal", "KILL", id.trim_start_matches("containerd://")];
    run(Command::new("ctr").arg("-a").arg(cluster.run_dir("far")?.join("containerd.sock")).args(kill))?;
    wait_for_value(&outer, &["pod", "master-far"], ".status.containerStatuses[0].restartCount", "1")?;
    eventually("the object is still there", TIMEOUT, || inner.ok(&["get", "configmap", "kept"])).map(drop)
}

/// Upstream's kubelet obtains its certificates with a join token, and runs a pod.
fn upstream_kubelet() -> Result<()> {
    let cluster = Cluster::up(&["--masters", "1", "--workers", "0"])?;
    let (kubectl, mut far) = (create_namespace(&cluster.kubectl()?, "upstream")?, FarWorker::new(&cluster)?);
    // Our worker only prepares containerd and the pod network.
    far.start(&[], &[])?;
    wait_for_value(&kubectl, &["nodes"], &format!(".items[*]{READY}"), "True")?;
    let (_runtime, endpoint) = take_over_runtime(&cluster, &mut far)?;
    kubectl.ok(&["delete", "node", "far"])?;

    let (dir, ca) = (far.dir().join("upstream"), cluster.dir().join("pki/ca.crt"));
    fs::create_dir(&dir)?;
    let token = fs::read_to_string(cluster.dir().join("join-token"))?;
    let bootstrap = json!({
        "apiVersion": "v1", "kind": "Config", "current-context": "c",
        "clusters": [{"name": "c", "cluster": {"server": cluster.url("master-1")?, "certificate-authority": ca}}],
        "users": [{"name": "u", "user": {"token": token.trim().splitn(3, '.').last()}}],
        "contexts": [{"name": "c", "context": {"cluster": "c", "user": "u"}}],
    });
    let config = json!({
        "apiVersion": "kubelet.config.k8s.io/v1beta1", "kind": "KubeletConfiguration", "serverTLSBootstrap": true,
        "authentication": {"x509": {"clientCAFile": ca}}, "containerRuntimeEndpoint": endpoint, "failSwapOn": false,
        "evictionHard": {"memory.available": "10Mi"}, "localStorageCapacityIsolation": false, "resolvConf": "",
    });
    fs::write(dir.join("bootstrap"), bootstrap.to_string())?;
    fs::write(dir.join("config"), config.to_string())?;
    let mut command = in_network_of(&far);
    command.arg(target_dir()?.join("replacements/bin/kubelet")).current_dir(&dir);
    command.args(["--config=config", "--bootstrap-kubeconfig=bootstrap", "--kubeconfig=kubeconfig"]);
    command.args(["--hostname-override=upstream", "--node-ip", far.host.address()]);
    command.arg("--root-dir").arg(&dir).arg("--cert-dir").arg(dir.join("pki"));
    let sysctls = run(Command::new("sysctl").args(UPSTREAM_KUBELET_SYSCTLS))?;
    let kubelet = ChildGuard(command.stderr(File::create(dir.join("log"))?).spawn()?);
    let outcome = wait_for_value(&kubectl, &["node", "upstream"], READY, "True").and_then(|()| {
        note(get(&kubectl, &["node", "upstream"], ".status.nodeInfo.kubeletVersion")?);
        // As upstream, a serving certificate with IP addresses needs an administrator's approval.
        eventually("the serving certificate is issued", TIMEOUT, || {
            let serving = "--field-selector=spec.signerName=kubernetes.io/kubelet-serving";
            for request in kubectl.ok(&["get", "csr", serving, "-o", "name"])?.lines() {
                kubectl.ok(&["certificate", "approve", request])?;
            }
            kubectl.ok(&["get", "--raw", "/api/v1/nodes/upstream/proxy/healthz"])
        })?;
        run_pod(&kubectl, "app", &cluster.registry()?, "upstream")?;
        // Without a grace period, the Pod would be gone before the kubelet has stopped its containers.
        kubectl.ok(&["delete", "pod", "app", "--grace-period=1", "--timeout=120s"]).map(drop)
    });
    outcome
        .with_context(|| run(Command::new("tail").arg("-n30").arg(dir.join("log"))).unwrap_or_default())?;
    drop(kubelet);
    clean_up_after_upstream_kubelet(&sysctls)
}

/// Restores `sysctls`, which is the output of `sysctl`, and removes the logs and cgroups of upstream's kubelet. That
/// kubelet has no teardown, and the comparison of the host's state would attribute its changes to Xebec.
fn clean_up_after_upstream_kubelet(sysctls: &str) -> Result<()> {
    let script = r#"echo "$0" | sysctl --load=-
        rm -rf /var/log/pods/upstream_app_* /var/log/containers/app_upstream_*
        find /sys/fs/cgroup/kubepods -type d -delete"#;
    run(Command::new("sh").args(["-ec", script, sysctls])).map(drop)
}
