//! Admission plugins as seen through kubectl: rejections, warnings and defaulting.

mod pod_certificates;

use anyhow::{Result, ensure};
use e2e::{Cluster, Kubectl, Scenario, eventually};
use serde_json::json;

use crate::fixtures::{TIMEOUT, certificate_request, create_namespace, object, shared};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario {
        name: "admission::pod_security_rejects_privileged_pods",
        run: pod_security_rejects_privileged_pods,
    },
    Scenario { name: "admission::plugins_apply_defaults", run: plugins_apply_defaults },
    Scenario {
        name: "admission::pod_certificates_are_issued_to_the_right_pod",
        run: pod_certificates::are_issued_to_the_right_pod,
    },
    Scenario {
        name: "admission::node_restriction_confines_a_kubelet",
        run: node_restriction_confines_a_kubelet,
    },
];

fn pod_security_rejects_privileged_pods() -> Result<()> {
    let cluster = shared()?;
    let image = cluster.registry()?;
    let kubectl = create_namespace(&cluster.kubectl()?, "strict")?;
    let run = |name: &str| {
        let image = format!("--image={image}");
        kubectl.run(&["run", name, &image, "--restart=Never", "--", "sleep", "3600"])
    };
    run("before")?.ok()?;
    let label = |text: &str| {
        kubectl.run(&[
            "label",
            "--overwrite",
            "namespace",
            "strict",
            &format!("pod-security.kubernetes.io/enforce={text}"),
        ])
    };
    let labelled = label("restricted")?;
    ensure!(
        labelled.err.contains(
            "Warning: existing pods in namespace \"strict\" violate the new PodSecurity enforce level \
             \"restricted:latest\""
        ) && labelled.err.contains("Warning: before: allowPrivilegeEscalation != false"),
        "{}",
        labelled.err
    );
    let rejected = run("bold")?.rejected()?;
    ensure!(
        rejected.contains(
            "pods \"bold\" is forbidden: violates PodSecurity \"restricted:latest\": allowPrivilegeEscalation != false \
             (container \"bold\" must set securityContext.allowPrivilegeEscalation=false)"
        ),
        "{rejected}"
    );
    let created = kubectl.run(&["create", "deployment", "web", &format!("--image={image}")])?;
    ensure!(
        created.code == 0 && created.err.contains("Warning: would violate PodSecurity \"restricted:latest\""),
        "{}",
        created.err
    );
    let wrong = label("strict")?.rejected()?;
    ensure!(wrong.contains("must be one of privileged, baseline, restricted"), "{wrong}");
    kubectl.ok(&["delete", "namespace", "strict", "--wait=false"])?;
    Ok(())
}

fn plugins_apply_defaults() -> Result<()> {
    let cluster = shared()?;
    let all = cluster.kubectl()?;
    let kubectl = create_namespace(&all, "defaults")?;
    let limits = json!({"limits": [{"type": "Container", "default": {"cpu": "50m"}, "max": {"cpu": "1"}}]});
    kubectl.apply(&object("v1", "LimitRange", "limits", limits))?;
    let classes = json!({"apiVersion": "v1", "kind": "List", "items": [
        {"apiVersion": "scheduling.k8s.io/v1", "kind": "PriorityClass", "metadata": {"name": "e2e-high"},
            "value": 1000, "preemptionPolicy": "Never"},
        {"apiVersion": "node.k8s.io/v1", "kind": "RuntimeClass", "metadata": {"name": "e2e-heavy"}, "handler": "runc",
            "overhead": {"podFixed": {"cpu": "10m"}}, "scheduling": {"nodeSelector": {"e2e": "heavy"}}},
        {"apiVersion": "networking.k8s.io/v1", "kind": "IngressClass", "spec": {"controller": "example.com/e2e"},
            "metadata": {"name": "e2e", "annotations": {"ingressclass.kubernetes.io/is-default-class": "true"}}},
    ]});
    all.apply(&classes.to_string())?;
    // No node matches the RuntimeClass's node selector, so the pod never runs.
    let spec = json!({
        "priorityClassName": "e2e-high", "runtimeClassName": "e2e-heavy",
        "containers": [{"name": "c", "image": "none", "resources": {"requests": {"cpu": "20m"}}}],
    });
    kubectl.apply(&object("v1", "Pod", "filled", spec))?;
    let pod = kubectl.json(&["get", "pod", "filled"])?;
    let spec = &pod["spec"];
    ensure!(spec["containers"][0]["resources"]["limits"] == json!({"cpu": "50m"}), "{spec}");
    ensure!(spec["priority"] == 1000 && spec["preemptionPolicy"] == "Never", "{spec}");
    ensure!(spec["overhead"] == json!({"cpu": "10m"}) && spec["nodeSelector"]["e2e"] == "heavy", "{spec}");
    let tolerations = spec["tolerations"].as_array().into_iter().flatten();
    let seconds: Vec<_> = tolerations.map(|item| (&item["key"], &item["tolerationSeconds"])).collect();
    for condition in ["node.kubernetes.io/not-ready", "node.kubernetes.io/unreachable"] {
        ensure!(seconds.contains(&(&json!(condition), &json!(300))), "{seconds:?}");
    }
    let large = json!({"name": "c", "image": "none", "resources": {"limits": {"cpu": "2"}}});
    let large = object("v1", "Pod", "large", json!({"containers": [large]}));
    let rejected = kubectl.run_with_input(&["apply", "-f", "-"], &large)?.rejected()?;
    ensure!(rejected.contains("maximum cpu usage per Container is 1, but limit is 2"), "{rejected}");
    let backend = json!({"defaultBackend": {"service": {"name": "web", "port": {"number": 80}}}});
    kubectl.apply(&object("networking.k8s.io/v1", "Ingress", "web", backend))?;
    let ingress = kubectl.json(&["get", "ingress", "web"])?;
    ensure!(ingress["spec"]["ingressClassName"] == "e2e", "{ingress}");
    // A new node is tainted until the node lifecycle controller sees it ready.
    let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "e2e-new"}}).to_string();
    let create = ["create", "-f", "-", "--dry-run=server", "-o", "jsonpath={.spec.taints[*].key}"];
    let taints = all.run_with_input(&create, &node)?.ok()?;
    ensure!(taints == "node.kubernetes.io/not-ready", "{taints}");
    all.ok(&["delete", "priorityclass/e2e-high", "runtimeclass/e2e-heavy", "ingressclass/e2e"])?;
    kubectl.ok(&["delete", "namespace", "defaults", "--wait=false"]).map(|_| ())
}

/// Returns a kubectl that authenticates with a worker's client certificate.
fn as_node(cluster: &Cluster, worker: &str) -> Result<Kubectl> {
    let dir = cluster.worker_dir(worker);
    let (server, ca) = (cluster.url("master-1")?, cluster.dir().join("pki/ca.crt"));
    let own = dir.join("client.pem");
    let user = json!({"client-certificate": own, "client-key": own});
    let config = json!({
        "apiVersion": "v1", "kind": "Config", "current-context": "node",
        "clusters": [{"name": "it", "cluster": {"server": server, "certificate-authority": ca}}],
        "users": [{"name": "node", "user": user}],
        "contexts": [{"name": "node", "context": {"cluster": "it", "user": "node"}}],
    });
    let path = dir.join("kubeconfig");
    std::fs::write(&path, config.to_string())?;
    Kubectl::new("1.36", &path)
}

fn node_restriction_confines_a_kubelet() -> Result<()> {
    let cluster = shared()?;
    let all = cluster.kubectl()?;
    let workers = cluster.workers()?;
    let (own, other) = (&workers[0], &workers[1]);
    let kubectl = as_node(&cluster, own)?;
    let rejected = kubectl.run(&["label", "node", other, "e2e=mine"])?.rejected()?;
    let why = format!(
        "(Forbidden): nodes \"{other}\" is forbidden: node \"{own}\" is not allowed to modify node \"{other}\""
    );
    ensure!(rejected.contains(&why), "{rejected}");
    // No pod references this Secret.
    all.ok(&["create", "secret", "generic", "unused"])?;
    let rejected = kubectl.run(&["get", "secret", "unused"])?.rejected()?;
    let why = format!(
        "(Forbidden): secrets \"unused\" is forbidden: User \"system:node:{own}\" cannot get resource \"secrets\" in \
         API group \"\" in the namespace \"default\": no relationship found between node '{own}' and this object"
    );
    ensure!(rejected.contains(&why), "{rejected}");

    // A node's CSR for its own client certificate is approved automatically.
    let request = certificate_request(&format!("/O=system:nodes/CN=system:node:{own}"))?;
    let spec = json!({
        "signerName": "kubernetes.io/kube-apiserver-client-kubelet", "request": request,
        "usages": ["digital signature", "client auth"],
    });
    kubectl.apply(&object("certificates.k8s.io/v1", "CertificateSigningRequest", "renewal", spec))?;
    eventually("the CSR is approved and signed", TIMEOUT, || {
        let shown = kubectl.ok(&["get", "csr", "renewal", "--no-headers"])?;
        ensure!(shown.contains("Approved,Issued"), "{shown}");
        Ok(())
    })?;
    all.ok(&["delete", "csr/renewal", "secret/unused"]).map(|_| ())
}
