//! NetworkPolicies with real pods.

use anyhow::{Result, ensure};
use e2e::{Kubectl, Scenario, eventually};
use serde_json::json;

use crate::fixtures::{TIMEOUT, create_namespace, get, object, pod, server, shared, wait_for_value};

pub(crate) const SCENARIOS: &[Scenario] =
    &[Scenario { name: "networking::network_policies", run: network_policies }];

/// Returns whether the pod `from` gets a response from `url` within a second.
fn reaches(kubectl: &Kubectl, from: &str, url: &str) -> Result<bool> {
    let script = format!("timeout 1 wget -qO- {url} || echo unreachable");
    Ok(kubectl.ok(&["exec", from, "--", "sh", "-c", &script])?.contains("busybox"))
}

fn wait_for_reachability(kubectl: &Kubectl, from: &str, url: &str, expected: bool) -> Result<()> {
    eventually(&format!("{from} reaches {url}: {expected}"), TIMEOUT, || {
        ensure!(reaches(kubectl, from, url)? == expected);
        Ok(())
    })
}

/// Under a default-deny policy, a new pod is isolated from its first instruction, allowed traffic passes through
/// DNS and a Service to another node, and a restart of the workers changes neither.
fn network_policies() -> Result<()> {
    let cluster = shared()?;
    let image = cluster.registry()?;
    let open = create_namespace(&cluster.kubectl()?, "policies-open")?;
    let kubectl = create_namespace(&cluster.kubectl()?, "policies")?;
    let policy =
        |name: &str, spec| kubectl.apply(&object("networking.k8s.io/v1", "NetworkPolicy", name, spec));
    let deny = json!({"podSelector": {}, "policyTypes": ["Ingress", "Egress"]});
    open.apply(&server("web", &image, 1))?;
    open.ok(&["rollout", "status", "deployment/web", "--timeout=120s"])?;
    let outside = format!("http://{}:8080", get(&open, &["pods"], ".items[0].status.podIP")?);

    let manifest = object("networking.k8s.io/v1", "NetworkPolicy", "deny", deny);
    let created = kubectl.run_with_input(&["apply", "-f", "-"], &manifest)?;
    ensure!(created.code == 0 && !created.err.contains("Warning"), "{created:?}");
    kubectl.apply(&server("web", &image, 1))?;
    kubectl.ok(&["expose", "deployment", "web", "--port=80", "--target-port=8080"])?;
    let script = format!("timeout 1 wget -qO- {outside} || echo unreachable; sleep 3600");
    let clients = ["worker-1", "worker-2"];
    for node in clients {
        kubectl.apply(&pod(node, &image, &["sh", "-c", &script], &json!({"nodeName": node})))?;
    }
    kubectl.ok(&["rollout", "status", "deployment/web", "--timeout=120s"])?;
    for client in clients {
        wait_for_value(&kubectl, &["pod", client], ".status.phase", "Running")?;
        let log = eventually("the first request has ended", TIMEOUT, || {
            let log = kubectl.ok(&["logs", client])?;
            ensure!(log.contains("unreachable") || log.contains("busybox"));
            Ok(log)
        })?;
        ensure!(!log.contains("busybox"), "{client} started before its policy applied");
    }

    let web = json!({"matchLabels": {"app": "web"}});
    let dns = json!({"namespaceSelector": {}, "podSelector": {"matchLabels": {"k8s-app": "kube-dns"}}});
    policy(
        "out",
        json!({"podSelector": {}, "policyTypes": ["Egress"], "egress": [{"to": [dns, {"podSelector": web}]}]}),
    )?;
    let from = json!([{"podSelector": {"matchLabels": {"access": "web"}}}]);
    policy("in", json!({"podSelector": web, "ingress": [{"from": from, "ports": [{"port": 8080}]}]}))?;
    for client in clients {
        ensure!(!reaches(&kubectl, client, "http://web")?, "{client} is not selected");
        kubectl.ok(&["label", "pod", client, "access=web"])?;
        wait_for_reachability(&kubectl, client, "http://web", true)?;
    }

    for worker in clients {
        cluster.signal(worker, "KILL")?;
    }
    for client in clients {
        wait_for_reachability(&kubectl, client, "http://web", true)?;
        ensure!(!reaches(&kubectl, client, &outside)?, "{client} is no longer isolated");
    }
    kubectl.ok(&["delete", "networkpolicies", "--all"])?;
    for client in clients {
        wait_for_reachability(&kubectl, client, &outside, true)?;
    }
    kubectl.ok(&["delete", "namespace", "policies", "policies-open", "--wait=false"]).map(drop)
}
