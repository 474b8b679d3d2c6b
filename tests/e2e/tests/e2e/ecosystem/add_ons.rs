//! Add-ons that are built from their Go modules, and installed from their own charts and manifests.

use std::path::PathBuf;
use std::process::Command;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use base64::prelude::{BASE64_STANDARD, Engine};
use e2e::{Cluster, Kubectl, Output, eventually, note};
use serde_json::json;

use super::{logs, program};
use crate::fixtures::{
    TIMEOUT, create_namespace, expect_rejection, get, object, server, shared, wait_for_value,
};

/// A program of `scripts/upstream`, and the directory of its manifests.
pub(super) struct AddOn {
    name: &'static str,
    program: PathBuf,
    manifests: String,
}

impl AddOn {
    pub(super) fn build(name: &'static str) -> Result<AddOn> {
        let dir = e2e::programs::install("upstream", &[name])?;
        Ok(AddOn {
            name,
            program: dir.join("bin").join(name),
            manifests: format!("{}/manifests/{name}", dir.display()),
        })
    }

    /// Returns the manifests of a kustomization, with a local image.
    pub(super) fn kustomize(&self, cluster: &Cluster) -> Result<String> {
        self.with_local_image(cluster, &cluster.kubectl()?.ok(&["kustomize", &self.manifests])?)
    }

    fn with_local_image(&self, cluster: &Cluster, manifests: &str) -> Result<String> {
        let public = manifests.lines().find_map(|line| line.split_once("image: ")).context("no image")?.1;
        Ok(manifests.replace(public, &cluster.open_registry()?.push_program(self.name, &self.program, &[])?))
    }
}

fn delete(kubectl: &Kubectl, manifests: &str) -> Result<()> {
    kubectl
        .run_with_input(&["delete", "--ignore-not-found", "--timeout=120s", "-f", "-"], manifests)?
        .ok()
        .map(drop)
}

pub(super) fn cert_manager() -> Result<()> {
    let add_on = AddOn::build("cert-manager")?;
    let cluster = shared()?;
    let kubectl = create_namespace(&cluster.kubectl()?, "cert-manager")?;
    let mut values =
        "--set=crds.enabled=true,crds.keep=false,startupapicheck.enabled=false,livenessProbe.enabled=false"
            .to_owned();
    for (component, key) in
        [("controller", "image"), ("webhook", "webhook.image"), ("cainjector", "cainjector.image")]
    {
        let image = cluster.open_registry()?.push_program(component, &add_on.program, &[component])?;
        values += &format!(",{key}.repository={}", image.trim_end_matches(":1"));
    }
    let tags = "--set-string=image.tag=1,webhook.image.tag=1,cainjector.image.tag=1";
    let run = program(&cluster, "helm")?;
    let helm = |args: &[&str]| run(&[args, &["--namespace=cert-manager", "--wait"]].concat())?.ok();
    helm(&["install", "cert-manager", &add_on.manifests, &values, tags])
        .and_then(|_| issue_certificate(&kubectl))
        .with_context(|| logs(&kubectl, "--selector=app"))?;
    helm(&["uninstall", "cert-manager"])?;
    kubectl.ok(&["delete", "namespace", "cert-manager", "--timeout=120s"]).map(drop)
}

fn issue_certificate(kubectl: &Kubectl) -> Result<()> {
    let new = |kind, name, spec| object("cert-manager.io/v1", kind, name, spec);
    let root = new("Issuer", "root", json!({"selfSigned": {}}));
    eventually("the webhook's CA is injected", TIMEOUT, || kubectl.apply(&root))?;
    let nameless = new("Certificate", "bad", json!({"secretName": "bad", "issuerRef": {"name": "root"}}));
    expect_rejection(kubectl, &nameless, r#"admission webhook "webhook.cert-manager.io" denied"#)?;
    for (kind, name, spec) in [
        (
            "Certificate",
            "ca",
            json!({"secretName": "ca", "issuerRef": {"name": "root"}, "commonName": "ca", "isCA": true}),
        ),
        ("Issuer", "ca", json!({"ca": {"secretName": "ca"}})),
        (
            "Certificate",
            "web",
            json!({"secretName": "web", "issuerRef": {"name": "ca"}, "dnsNames": ["web.example"]}),
        ),
    ] {
        kubectl.apply(&new(kind, name, spec))?;
        kubectl.ok(&["wait", "--for=condition=Ready", kind, name, "--timeout=120s"])?;
    }
    // Only the mutating webhook sets this field.
    let requester = get(kubectl, &["certificaterequest", "web-1"], ".spec.username")?;
    ensure!(requester == "system:serviceaccount:cert-manager:cert-manager", "{requester}");

    let dir = tempfile::tempdir()?;
    for name in ["ca", "web"] {
        let certificate = BASE64_STANDARD.decode(get(kubectl, &["secret", name], r".data.tls\.crt")?)?;
        std::fs::write(dir.path().join(name), certificate)?;
    }
    let verify = ["verify", "-CAfile", "ca", "-verify_hostname", "web.example", "web"];
    Output::from(Command::new("openssl").args(verify).current_dir(dir.path()).output()?).ok().map(drop)
}

pub(super) fn metrics_server() -> Result<()> {
    let add_on = AddOn::build("metrics-server")?;
    let cluster = shared()?;
    let admin = cluster.kubectl()?;
    let system = admin.within("kube-system");
    // As under kubeadm, a kubelet's certificate has no IP address.
    let flag = "- --cert-dir=/tmp";
    let manifests =
        add_on.kustomize(&cluster)?.replace(flag, &format!("{flag}\n        - --kubelet-insecure-tls"));
    admin.apply(&manifests)?;
    let available = admin.ok(&[
        "wait",
        "--for=condition=Available",
        "apiservice/v1beta1.metrics.k8s.io",
        "--timeout=180s",
    ]);
    available.with_context(|| logs(&system, "deployment/metrics-server"))?;
    for master in cluster.masters()? {
        eventually(&format!("{master} passes requests to metrics-server"), TIMEOUT, || {
            let kubectl = system.at(&master);
            let group = kubectl.ok(&["get", "--raw", "/apis/metrics.k8s.io"])?;
            ensure!(!group.contains(r#""version":"v1""#), "{group}");
            // The built-in API has no such column.
            let table = kubectl.ok(&["get", "nodes.v1beta1.metrics.k8s.io"])?;
            ensure!(table.contains("WINDOW") && table.lines().count() > cluster.workers()?.len(), "{table}");
            ensure!(kubectl.ok(&["top", "pods"])?.contains("metrics-server"));
            Ok(())
        })?;
    }
    system.ok(&["autoscale", "deployment/metrics-server", "--max=1"])?;
    system.ok(&["wait", "--for=condition=ScalingActive", "hpa/metrics-server", "--timeout=120s"])?;
    system.ok(&["delete", "hpa/metrics-server"])?;
    delete(&admin, &manifests)?;
    eventually("the built-in API is back", TIMEOUT, || admin.ok(&["top", "nodes"])).map(drop)
}

pub(super) fn scale_to_zero() -> Result<()> {
    let add_on = AddOn::build("metrics-adapter")?;
    let cluster = shared()?;
    let admin = cluster.kubectl()?;
    let manifests = std::fs::read_to_string(format!("{}/testing-adapter.yaml", add_on.manifests))?;
    let manifests = add_on.with_local_image(&cluster, &manifests)?;
    admin.apply(&manifests)?;
    let kubectl = admin.within("custom-metrics");
    let available =
        admin.ok(&["wait", "--for=condition=Available", "apiservices", "--all", "--timeout=120s"]);
    available.with_context(|| logs(&kubectl, "deployment/custom-metrics-apiserver"))?;

    let set_queue = |length: u32| {
        admin.ok(&["annotate", "--overwrite", "namespace/custom-metrics", &format!("queue={length}")])
    };
    let set_requests = |count: u32| {
        let url = "http://custom-metrics-apiserver/write-metrics/namespaces/custom-metrics/deployments.apps/web/requests";
        let data = format!("--post-data={count}");
        eventually("the adapter accepts the value", TIMEOUT, || {
            kubectl.ok(&[
                "exec",
                "deployment/client",
                "--",
                "wget",
                "-qO-",
                "--header=Content-Type: application/json",
                &data,
                url,
            ])
        })
    };
    let wait_for_replicas = |count| {
        let scaled = wait_for_value(&kubectl, &["deployment", "web"], ".status.readyReplicas", count);
        scaled.with_context(|| kubectl.ok(&["describe", "hpa"]).unwrap_or_default())
    };
    for name in ["web", "client"] {
        kubectl.apply(&server(name, &cluster.registry()?, 1))?;
    }
    set_queue(30)?;
    set_requests(0)?;
    let web = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"});
    let target = json!({"type": "AverageValue", "averageValue": "10"});
    let spec = json!({
        "scaleTargetRef": web, "minReplicas": 0, "maxReplicas": 5,
        "behavior": {"scaleDown": {"stabilizationWindowSeconds": 0}},
        "metrics": [
            {"type": "External", "external": {"metric": {"name": "queue"}, "target": target}},
            {"type": "Object", "object": {"describedObject": web, "metric": {"name": "requests"}, "target": target}},
        ],
    });
    kubectl.apply(&object("autoscaling/v2", "HorizontalPodAutoscaler", "web", spec))?;
    wait_for_replicas("3")?;
    kubectl.ok(&["label", "horizontalpodautoscalers.v1.autoscaling", "web", "written=as-v1"])?;
    set_queue(0)?;
    wait_for_replicas("")?;

    // The next lease holder knows only from the status that it may wake the Deployment.
    let holder = cluster.holder()?;
    cluster.signal(&holder, "KILL")?;
    cluster.wait_ready(&holder, TIMEOUT)?;
    eventually("the queue fills", TIMEOUT, || set_queue(10))?;
    let filled = Instant::now();
    wait_for_replicas("1")?;
    note(format!("from zero to a ready pod in {:.0} s, after a failover", filled.elapsed().as_secs_f64()));
    set_requests(20)?;
    wait_for_replicas("2")?;
    wait_for_value(&kubectl, &["hpa", "web"], ".status.observedGeneration", "1")?;
    delete(&admin, &manifests)
}
