//! The application of `docs/guide/ingress-and-storage.md`, applied from that page.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use e2e::host::ip;
use e2e::upstream::program;
use e2e::{Cluster, eventually, note};
use serde_json::json;

use super::{install, logs};
use crate::csi::install_driver;
use crate::fixtures::{TIMEOUT, create_namespace, fetch, get, manifests, pod, wait_for_value};
use crate::networking::announcer;
use crate::networking::routed::FarWorker;

const GUIDE: &str = include_str!("../../../../../docs/guide/ingress-and-storage.md");

/// Three masters and three workers, one of them behind a router. Only that one has storage capacity.
pub(super) fn guide() -> Result<()> {
    let traefik = install()?.join("conda/bin");
    ["csi-provisioner", "csi-resizer"].into_iter().try_for_each(|name| program(name).map(drop))?;
    let cluster = Cluster::up(&["--masters", "3", "--workers", "2"])?;
    let (image, mut far) = (cluster.registry()?, FarWorker::new(&cluster)?);
    far.start(&[], &[])?;
    let (system, kubectl) =
        (cluster.kubectl()?.within("kube-system"), create_namespace(&cluster.kubectl()?, "shop")?);
    let bin = install_driver(&cluster, 0)?;
    wait_for_value(
        &kubectl,
        &["csinodes"],
        ".items[*].spec.drivers[*].nodeID",
        "id-far id-worker-1 id-worker-2",
    )?;
    system.apply(&manifests("csi-driver/sidecars.yaml", &[("IMAGE", &image), ("BIN", &bin)])?)?;
    kubectl.ok(&["label", "nodes", "worker-1", "worker-2", "edge=true"])?;

    let blocks: Vec<&str> =
        GUIDE.split("```yaml\n").skip(1).filter_map(|rest| rest.split("```").next()).collect();
    let masters = format!("10.89.{}.0/24", cluster.number()?);
    let application = blocks.join("---\n").replace("10.0.0.0/24", &masters);
    kubectl.apply(&application.replace("traefik:v3.6", &image).replace("busybox:1.37", &image))?;
    // The stand-in for Traefik's image is the host's copy of the program, which needs the host's dynamic loader.
    let paths =
        [("opt", traefik.to_string_lossy()), ("lib", "/usr/lib".into()), ("lib64", "/usr/lib64".into())];
    let volumes = paths.each_ref().map(|(name, path)| json!({"name": name, "hostPath": {"path": path}}));
    let mounts = paths.each_ref().map(|(name, _)| json!({"name": name, "mountPath": format!("/{name}")}));
    let container = json!({"name": "traefik", "command": ["/opt/traefik"], "volumeMounts": mounts});
    let patch = json!({"spec": {"template": {"spec": {"containers": [container], "volumes": volumes}}}});
    kubectl.ok(&["patch", "daemonset", "traefik", "-p", &patch.to_string()])?;
    for workload in ["statefulset/store", "daemonset/traefik"] {
        let rolled_out = kubectl.ok(&["rollout", "status", workload, "--timeout=180s"]);
        rolled_out.with_context(|| {
            kubectl.ok(&["get", "events"]).unwrap_or_default() + &logs(&system, "ds/csi-provisioner")
        })?;
    }
    ensure!(get(&kubectl, &["pod", "store-0"], ".spec.nodeName")? == "far");
    kubectl.ok(&["exec", "store-0", "--", "sh", "-c", "echo hello >/data/index.html"])?;
    let address = get(&kubectl, &["service", "traefik"], ".status.loadBalancer.ingress[0].ip")?;
    let serves = || {
        let page = fetch(&format!("http://{address}"))?;
        ensure!(page == "hello\n", "{page}");
        Ok(())
    };
    eventually("the Ingress is served", TIMEOUT, serves).with_context(|| logs(&kubectl, "ds/traefik"))?;

    let direct = format!(
        "timeout 2 wget -qO- {}:8080 || echo denied",
        get(&kubectl, &["pod", "store-0"], ".status.podIP")?
    );
    let other = create_namespace(&cluster.kubectl()?, "other")?;
    other.apply(&pod("client", &image, &["sleep", "3600"], &json!({})))?;
    ensure!(
        eventually("the client runs", TIMEOUT, || other.ok(&["exec", "client", "--", "sh", "-c", &direct]))?
            == "denied\n"
    );

    kubectl.ok(&[
        "patch",
        "pvc",
        "data-store-0",
        "-p",
        r#"{"spec": {"resources": {"requests": {"storage": "2Gi"}}}}"#,
    ])?;
    let expanded = wait_for_value(&kubectl, &["pvc", "data-store-0"], ".status.capacity.storage", "2Gi");
    expanded.with_context(|| logs(&system, "pod/csi-resizer"))?;
    kubectl.ok(&["exec", "store-0", "--", "cat", "/data/expand.json"])?;

    let holder = cluster.holder()?;
    cluster.signal(&holder, "KILL")?;
    let (killed, mut requests) = (Instant::now(), 0);
    while killed.elapsed() < Duration::from_secs(10) {
        serves().context("a request failed after the lease holder was killed")?;
        requests += 1;
    }
    note(format!("all {requests} requests in the 10 s after killing the lease holder succeeded"));

    let victim = announcer(&cluster, &address, |_| true)?;
    ip(&["-n", &cluster.netns(&victim)?, "link", "set", "eth0", "down"])?;
    let cut = Instant::now();
    cluster.pause(&victim)?;
    let recovered = eventually("the other node serves the address", TIMEOUT, serves);
    note(format!("served again {:.1} s after the announcing node failed", cut.elapsed().as_secs_f64()));
    cluster.signal(&victim, "CONT")?;
    recovered
}
