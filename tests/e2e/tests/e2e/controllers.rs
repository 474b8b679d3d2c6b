//! Controller behavior for workloads, volumes, quotas and disruption budgets, as seen through kubectl.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use e2e::{Scenario, eventually};
use serde_json::{Value, json};

use crate::fixtures::{
    TIMEOUT, certificate_request, create_namespace, get, object, pod, shared, template, wait_for_event,
    wait_for_value,
};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario {
        name: "controllers::job_completion_failure_and_suspension",
        run: job_completion_failure_and_suspension,
    },
    Scenario { name: "controllers::cron_job_schedule", run: cron_job_schedule },
    Scenario { name: "controllers::stateful_set_volume_claims", run: stateful_set_volume_claims },
    Scenario { name: "controllers::static_persistent_volumes", run: static_persistent_volumes },
    Scenario { name: "controllers::csi_volume_attachment", run: csi_volume_attachment },
    Scenario {
        name: "controllers::disruption_budget_blocks_eviction",
        run: disruption_budget_blocks_eviction,
    },
    Scenario { name: "controllers::quota_usage_is_released", run: quota_usage_is_released },
    Scenario { name: "controllers::autoscaler_scales_up", run: autoscaler_scales_up },
    Scenario { name: "controllers::endpoint_slice_mirroring", run: endpoint_slice_mirroring },
    Scenario { name: "controllers::csr_is_approved_and_signed", run: csr_is_approved_and_signed },
    Scenario { name: "controllers::service_account_token_secret", run: service_account_token_secret },
];

/// Its writes of several megabytes are too slow for `make test`.
pub(crate) const ACCEPTANCE_SCENARIOS: &[Scenario] =
    &[Scenario { name: "controllers::pod_at_the_size_limit", run: pod_at_the_size_limit }];

fn job_completion_failure_and_suspension() -> Result<()> {
    let cluster = shared()?;
    let image = cluster.registry()?;
    let kubectl = create_namespace(&cluster.kubectl()?, "jobs")?;
    let never = json!({"restartPolicy": "Never"});
    let job = |name: &str, script: &str, more: Value| -> Result<()> {
        let mut spec = json!({"template": template(&image, script, &never)});
        for (key, value) in more.as_object().into_iter().flatten() {
            spec[key] = value.clone();
        }
        kubectl.apply(&object("batch/v1", "Job", name, spec)).map(|_| ())
    };
    let indexed = json!({"completions": 3, "parallelism": 2, "completionMode": "Indexed"});
    job("indexed", "echo $JOB_COMPLETION_INDEX of $(hostname)", indexed)?;
    let rules = json!([{"action": "FailJob", "onExitCodes": {"operator": "In", "values": [42]}}]);
    job("failing", "exit 42", json!({"podFailurePolicy": {"rules": rules}}))?;
    job("suspended", "true", json!({"suspend": true}))?;
    job("passing", "true", json!({"ttlSecondsAfterFinished": 1}))?;
    kubectl.ok(&["wait", "--for=condition=Complete", "job/indexed", "--timeout=120s"])?;
    wait_for_value(&kubectl, &["job", "indexed"], ".status.completedIndexes", "0-2")?;
    let index_two = ["logs", "-l", "batch.kubernetes.io/job-completion-index=2,job-name=indexed"];
    let log = kubectl.ok(&index_two)?;
    ensure!(log.trim() == "2 of indexed-2", "{log}");
    kubectl.ok(&["wait", "--for=condition=Failed", "job/failing", "--timeout=120s"])?;
    let reason = get(&kubectl, &["job", "failing"], ".status.conditions[?(@.type==\"Failed\")].reason")?;
    ensure!(reason == "PodFailurePolicy", "{reason}");
    kubectl.ok(&["wait", "--for=condition=Suspended", "job/suspended", "--timeout=60s"])?;
    kubectl.ok(&["patch", "job", "suspended", "-p", r#"{"spec":{"suspend":false}}"#])?;
    kubectl.ok(&["wait", "--for=condition=Complete", "job/suspended", "--timeout=120s"])?;
    kubectl.ok(&["wait", "--for=delete", "job/passing", "--timeout=120s"])?;
    wait_for_event(&kubectl, "Job", "Completed")?;
    // No job tracking finalizer remains.
    wait_for_value(&kubectl, &["pods"], ".items[*].metadata.finalizers", "")?;
    kubectl.ok(&["delete", "job", "--all", "--wait=true"])?;
    wait_for_value(&kubectl, &["pods"], ".items[*].metadata.name", "")
}

fn cron_job_schedule() -> Result<()> {
    let cluster = shared()?;
    let image = cluster.registry()?;
    let kubectl = create_namespace(&cluster.kubectl()?, "cron")?;
    let pods = template(&image, "date", &json!({"restartPolicy": "Never"}));
    // Standard cron syntax cannot express intervals below one minute.
    let spec = json!({
        "schedule": "@every 5s", "timeZone": "Asia/Tokyo", "concurrencyPolicy": "Forbid",
        "jobTemplate": {"spec": {"template": pods}},
    });
    kubectl.apply(&object("batch/v1", "CronJob", "tick", spec))?;
    wait_for_value(&kubectl, &["jobs"], ".items[0].status.succeeded", "1")?;
    let name = get(&kubectl, &["jobs"], ".items[0].metadata.name")?;
    let minutes: u64 = name.strip_prefix("tick-").context("unexpected Job name")?.parse()?;
    let annotations = get(&kubectl, &["jobs"], ".items[0].metadata.annotations")?;
    ensure!(annotations.contains("+09:00"), "{annotations}");
    ensure!(minutes > 29_000_000, "{minutes} minutes since 1970");
    wait_for_event(&kubectl, "CronJob", "SawCompletedJob")?;
    kubectl.ok(&["patch", "cronjob", "tick", "-p", r#"{"spec":{"suspend":true}}"#])?;
    kubectl.ok(&["delete", "cronjob", "tick"])?;
    wait_for_value(&kubectl, &["jobs"], ".items[*].metadata.name", "")?;

    // Of several missed runs only the latest is started, and only within the starting deadline.
    let missed = r#"{"status":{"lastScheduleTime":"2020-01-01T00:00:00Z"}}"#;
    for (name, deadline) in [("too-late", 600), ("late", 1_000_000_000)] {
        let spec = json!({
            "schedule": "@yearly", "startingDeadlineSeconds": deadline,
            "jobTemplate": {"spec": {"template": pods}},
        });
        kubectl.apply(&object("batch/v1", "CronJob", name, spec))?;
        kubectl.ok(&["patch", "cronjob", name, "--subresource=status", "--type=merge", "-p", missed])?;
    }
    wait_for_value(&kubectl, &["jobs"], ".items[*].metadata.ownerReferences[0].name", "late")?;
    kubectl.ok(&["delete", "namespace", "cron", "--wait=false"]).map(|_| ())
}

fn stateful_set_volume_claims() -> Result<()> {
    let cluster = shared()?;
    let image = cluster.registry()?;
    let kubectl = create_namespace(&cluster.kubectl()?, "stateful")?;
    let mounts = json!([{"name": "data", "mountPath": "/data"}]);
    let mut pods = template(&image, "hostname >> /data/log; sleep 3600", &json!({}));
    pods["spec"]["containers"][0]["volumeMounts"] = mounts;
    let claim = json!({
        "metadata": {"name": "data"},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}},
    });
    let spec = json!({
        "serviceName": "db", "replicas": 2, "selector": {"matchLabels": {"app": "a"}}, "template": pods,
        "persistentVolumeClaimRetentionPolicy": {"whenScaled": "Delete", "whenDeleted": "Retain"},
        "volumeClaimTemplates": [claim],
    });
    kubectl.apply(&object("apps/v1", "StatefulSet", "db", spec))?;
    kubectl.ok(&["rollout", "status", "statefulset/db", "--timeout=120s"])?;
    let log = |pod: &str| kubectl.ok(&["exec", pod, "--", "cat", "/data/log"]);
    eventually("the first pod wrote to its volume", TIMEOUT, || {
        let found = log("db-0")?;
        ensure!(found == "db-0\n", "{found:?}");
        Ok(())
    })?;
    let place = |pod: &str| get(&kubectl, &["pod", pod], ".spec.nodeName");
    let home = place("db-0")?;
    kubectl.ok(&["delete", "pod", "db-0"])?;
    kubectl.ok(&["rollout", "status", "statefulset/db", "--timeout=120s"])?;
    eventually("the replacement pod sees the old data on the same node", TIMEOUT, || {
        let (found, now) = (log("db-0")?, place("db-0")?);
        ensure!(found == "db-0\ndb-0\n" && now == home, "{found:?} on {now}");
        Ok(())
    })?;
    let volume = get(&kubectl, &["pvc", "data-db-1"], ".spec.volumeName")?;
    let dir = get(&kubectl, &["pv", &volume], ".spec.hostPath.path")?;
    ensure!(Path::new(&dir).is_dir(), "{dir}");
    kubectl.ok(&["scale", "statefulset", "db", "--replicas=1"])?;
    kubectl.ok(&["wait", "--for=delete", "pvc/data-db-1", "--timeout=120s"])?;
    kubectl.ok(&["wait", "--for=delete", &format!("pv/{volume}"), "--timeout=120s"])?;
    ensure!(!Path::new(&dir).exists(), "{dir} was not deleted");
    kubectl.ok(&["delete", "statefulset", "db"])?;
    wait_for_value(&kubectl, &["pvc", "data-db-0"], ".status.phase", "Bound")?;
    // A claim is protected from deletion while a pod uses it.
    let uses = json!({"volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "data-db-0"}}]});
    let user = template(&image, "sleep 3600", &uses)["spec"].clone();
    kubectl.apply(&object("v1", "Pod", "user", user))?;
    kubectl.ok(&["wait", "--for=condition=Ready", "pod/user", "--timeout=120s"])?;
    kubectl.ok(&["delete", "pvc", "data-db-0", "--wait=false"])?;
    let finalizers = get(&kubectl, &["pvc", "data-db-0"], ".metadata.finalizers[*]")?;
    ensure!(finalizers == "kubernetes.io/pvc-protection", "{finalizers}");
    kubectl.ok(&["delete", "pod", "user"])?;
    kubectl.ok(&["wait", "--for=delete", "pvc/data-db-0", "--timeout=120s"]).map(|_| ())
}

fn static_persistent_volumes() -> Result<()> {
    let cluster = shared()?;
    let image = cluster.registry()?;
    let kubectl = create_namespace(&cluster.kubectl()?, "byhand")?;
    let dir = cluster.dir().join("byhand");
    let volume = json!({
        "capacity": {"storage": "2Gi"}, "accessModes": ["ReadWriteOnce"], "storageClassName": "",
        "persistentVolumeReclaimPolicy": "Retain",
        "hostPath": {"path": dir, "type": "DirectoryOrCreate"},
    });
    kubectl.apply(&object("v1", "PersistentVolume", "byhand", volume))?;
    let claim = |size: &str| {
        json!({"accessModes": ["ReadWriteOnce"], "storageClassName": "",
            "resources": {"requests": {"storage": size}}})
    };
    kubectl.apply(&object("v1", "PersistentVolumeClaim", "fits", claim("1Gi")))?;
    kubectl.apply(&object("v1", "PersistentVolumeClaim", "too-large", claim("9Gi")))?;
    wait_for_value(&kubectl, &["pvc", "fits"], ".status.phase", "Bound")?;
    wait_for_value(&kubectl, &["pvc", "fits"], ".status.capacity.storage", "2Gi")?;
    wait_for_value(&kubectl, &["pvc", "too-large"], ".status.phase", "Pending")?;
    wait_for_event(&kubectl, "PersistentVolumeClaim", "FailedBinding")?;
    let lost = json!({"volumes": [{"name": "d", "persistentVolumeClaim": {"claimName": "nowhere"}}]});
    let lost = template(&image, "true", &lost)["spec"].clone();
    kubectl.apply(&object("v1", "Pod", "lost", lost))?;
    let condition = ".status.conditions[?(@.type==\"PodScheduled\")].message";
    eventually("the scheduler reports the missing claim", TIMEOUT, || {
        let message = get(&kubectl, &["pod", "lost"], condition)?;
        ensure!(message.contains("persistentvolumeclaim \"nowhere\" not found"), "{message}");
        Ok(())
    })?;
    kubectl.ok(&["delete", "pvc", "--all"])?;
    wait_for_value(&kubectl, &["pv", "byhand"], ".status.phase", "Released")?;
    kubectl.ok(&["delete", "pv", "byhand"]).map(|_| ())
}

/// Uses kubectl in place of the CSI driver's external-attacher.
fn csi_volume_attachment() -> Result<()> {
    let cluster = shared()?;
    let image = cluster.registry()?;
    let kubectl = create_namespace(&cluster.kubectl()?, "attached")?;
    let volume = json!({
        "capacity": {"storage": "1Gi"}, "accessModes": ["ReadWriteOnce"], "storageClassName": "",
        "csi": {"driver": "csi.example.com", "volumeHandle": "vol-1"},
    });
    kubectl.apply(&object("v1", "PersistentVolume", "e2e-csi", volume))?;
    let claim = json!({
        "volumeName": "e2e-csi", "accessModes": ["ReadWriteOnce"], "storageClassName": "",
        "resources": {"requests": {"storage": "1Gi"}},
    });
    kubectl.apply(&object("v1", "PersistentVolumeClaim", "data", claim))?;
    let uses = json!({"volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]});
    let user = template(&image, "sleep 3600", &uses)["spec"].clone();
    kubectl.apply(&object("v1", "Pod", "user", user))?;
    let attachments = ".items[?(@.spec.source.persistentVolumeName==\"e2e-csi\")].metadata.name";
    let attachment = eventually("a VolumeAttachment is created", TIMEOUT, || {
        let name = get(&kubectl, &["volumeattachments"], attachments)?;
        ensure!(!name.is_empty(), "there is no VolumeAttachment");
        Ok(name)
    })?;
    let expect_output = |status: &str| {
        let patch = ["patch", "volumeattachment", &attachment, "--subresource=status", "--type=merge", "-p"];
        kubectl.ok(&[&patch[..], &[status]].concat())
    };
    let wait_for_pod_event = |event: &str| {
        eventually(event, TIMEOUT, || {
            let events = kubectl.ok(&["events", "--for=pod/user"])?;
            ensure!(events.contains(event), "{events}");
            Ok(())
        })
    };
    expect_output(r#"{"status":{"attached":false,"attachError":{"message":"no such disk"}}}"#)?;
    wait_for_pod_event("AttachVolume.Attach failed for volume \"e2e-csi\" : no such disk")?;
    expect_output(r#"{"status":{"attached":true,"attachError":null}}"#)?;
    wait_for_pod_event("AttachVolume.Attach succeeded for volume \"e2e-csi\"")?;
    let node = get(&kubectl, &["pod", "user"], ".spec.nodeName")?;
    let shown = ["node", &node];
    wait_for_value(
        &kubectl,
        &shown,
        ".status.volumesAttached[*].name",
        "kubernetes.io/csi/csi.example.com^vol-1",
    )?;
    kubectl.ok(&["delete", "pod", "user", "--timeout=60s"])?;
    kubectl.ok(&["wait", "--for=delete", &format!("volumeattachment/{attachment}"), "--timeout=60s"])?;
    wait_for_value(&kubectl, &shown, ".status.volumesAttached", "")?;
    kubectl.ok(&["delete", "namespace", "attached", "--wait=false"])?;
    kubectl.ok(&["delete", "pv", "e2e-csi", "--wait=false"]).map(|_| ())
}

fn disruption_budget_blocks_eviction() -> Result<()> {
    let cluster = shared()?;
    let image = cluster.registry()?;
    let kubectl = create_namespace(&cluster.kubectl()?, "budget")?;
    let spec = json!({"replicas": 2, "selector": {"app": "a"}, "template": template(&image, "sleep 3600", &json!({}))});
    kubectl.apply(&object("v1", "ReplicationController", "rc", spec))?;
    let budget = json!({"minAvailable": 2, "selector": {"matchLabels": {"app": "a"}}});
    kubectl.apply(&object("policy/v1", "PodDisruptionBudget", "two", budget))?;
    wait_for_value(&kubectl, &["pdb", "two"], ".status.currentHealthy", "2")?;
    wait_for_value(&kubectl, &["pdb", "two"], ".status.disruptionsAllowed", "0")?;
    let pod = get(&kubectl, &["pods"], ".items[0].metadata.name")?;
    let eviction = json!({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod, "namespace": "budget"}});
    let evict = || {
        let path = format!("/api/v1/namespaces/budget/pods/{pod}/eviction");
        kubectl.run_with_input(&["create", "--raw", &path, "-f", "-"], &eviction.to_string())
    };
    let rejected = evict()?.rejected()?;
    ensure!(rejected.contains("disruption budget"), "{rejected}");
    kubectl.ok(&["scale", "rc", "rc", "--replicas=3"])?;
    wait_for_value(&kubectl, &["pdb", "two"], ".status.disruptionsAllowed", "1")?;
    evict()?.ok()?;
    wait_for_value(&kubectl, &["rc", "rc"], ".status.readyReplicas", "3")?;
    wait_for_event(&kubectl, "ReplicationController", "SuccessfulCreate")
}

fn quota_usage_is_released() -> Result<()> {
    let cluster = shared()?;
    let image = cluster.registry()?;
    let kubectl = create_namespace(&cluster.kubectl()?, "quota")?;
    let hard = json!({"hard": {"pods": "1", "requests.cpu": "100m", "count/jobs.batch": "1"}});
    kubectl.apply(&object("v1", "ResourceQuota", "small", hard))?;
    wait_for_value(&kubectl, &["quota", "small"], ".status.used.pods", "0")?;
    let mut pod = template(&image, "sleep 3600", &json!({}))["spec"].clone();
    pod["containers"][0]["resources"] = json!({"requests": {"cpu": "60m"}});
    kubectl.apply(&object("v1", "Pod", "first", pod.clone()))?;
    wait_for_value(&kubectl, &["quota", "small"], r".status.used.requests\.cpu", "60m")?;
    let second = object("v1", "Pod", "second", pod);
    let rejected = kubectl.run_with_input(&["apply", "-f", "-"], &second)?.rejected()?;
    ensure!(rejected.contains("exceeded quota: small"), "{rejected}");
    kubectl.ok(&["delete", "pod", "first"])?;
    wait_for_value(&kubectl, &["quota", "small"], ".status.used.pods", "0")?;
    kubectl.apply(&second).map(|_| ())
}

fn autoscaler_scales_up() -> Result<()> {
    let cluster = shared()?;
    let image = cluster.registry()?;
    let kubectl = create_namespace(&cluster.kubectl()?, "autoscaler")?;
    let mut pods = template(&image, "while :; do :; done", &json!({}));
    pods["spec"]["containers"][0]["resources"] =
        json!({"requests": {"cpu": "10m"}, "limits": {"cpu": "100m"}});
    let spec = json!({"replicas": 1, "selector": {"matchLabels": {"app": "a"}}, "template": pods});
    kubectl.apply(&object("apps/v1", "Deployment", "busy", spec))?;
    let target = json!({"type": "Utilization", "averageUtilization": 50});
    let autoscaler = json!({
        "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "busy"},
        "minReplicas": 1, "maxReplicas": 2,
        "metrics": [{"type": "Resource", "resource": {"name": "cpu", "target": target}}],
    });
    kubectl.apply(&object("autoscaling/v2", "HorizontalPodAutoscaler", "busy", autoscaler))?;
    wait_for_value(&kubectl, &["deployment", "busy"], ".spec.replicas", "2")?;
    wait_for_event(&kubectl, "HorizontalPodAutoscaler", "SuccessfulRescale")?;
    kubectl.ok(&["delete", "namespace", "autoscaler", "--wait=false"]).map(|_| ())
}

fn endpoint_slice_mirroring() -> Result<()> {
    let cluster = shared()?;
    let kubectl = create_namespace(&cluster.kubectl()?, "mirrored")?;
    kubectl.apply(&object("v1", "Service", "outside", json!({"ports": [{"port": 80}]})))?;
    let endpoints = json!({
        "apiVersion": "v1", "kind": "Endpoints", "metadata": {"name": "outside"},
        "subsets": [{"addresses": [{"ip": "192.0.2.7"}], "ports": [{"port": 8080}]}],
    });
    kubectl.apply(&endpoints.to_string())?;
    let slices = ["endpointslices", "-l", "kubernetes.io/service-name=outside"];
    wait_for_value(&kubectl, &slices, ".items[*].endpoints[*].addresses[*]", "192.0.2.7")?;
    kubectl.ok(&["delete", "endpoints", "outside"])?;
    wait_for_value(&kubectl, &slices, ".items[*].metadata.name", "")
}

fn csr_is_approved_and_signed() -> Result<()> {
    let cluster = shared()?;
    let kubectl = cluster.kubectl()?;
    let spec = json!({
        "signerName": "kubernetes.io/kube-apiserver-client", "usages": ["client auth"],
        "expirationSeconds": 3600, "request": certificate_request("/O=dev/CN=ann")?,
    });
    kubectl.apply(&object("certificates.k8s.io/v1", "CertificateSigningRequest", "ann", spec))?;
    kubectl.ok(&["certificate", "approve", "ann"])?;
    let signed = eventually("the certificate is signed", TIMEOUT, || {
        let found = get(&kubectl, &["csr", "ann"], ".status.certificate")?;
        ensure!(!found.is_empty(), "not yet");
        Ok(found)
    })?;
    ensure!(signed.len() > 100, "{signed}");
    kubectl.ok(&["delete", "csr", "ann"])?;
    // An aggregated ClusterRole contains the rules of the roles it selects.
    let rules = get(&kubectl, &["clusterrole", "admin"], ".rules[*].resources[*]")?;
    ensure!(rules.contains("deployments") && rules.contains("secrets"), "{rules}");
    Ok(())
}

fn service_account_token_secret() -> Result<()> {
    let cluster = shared()?;
    let kubectl = create_namespace(&cluster.kubectl()?, "tokens")?;
    kubectl.ok(&["create", "serviceaccount", "bot"])?;
    let secret = json!({
        "apiVersion": "v1", "kind": "Secret", "type": "kubernetes.io/service-account-token",
        "metadata": {"name": "bot", "annotations": {"kubernetes.io/service-account.name": "bot"}},
    });
    kubectl.apply(&secret.to_string())?;
    let token = eventually("the Secret holds a token", TIMEOUT, || {
        let output = "go-template={{.data.token | base64decode}} {{.data.namespace | base64decode}}";
        let found = kubectl.ok(&["get", "secret", "bot", "-o", output])?;
        let (token, namespace) = found.split_once(' ').context("token and namespace")?;
        ensure!(namespace == "tokens", "{found}");
        Ok(token.to_owned())
    })?;
    let review =
        json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenReview", "spec": {"token": token}});
    let user = || -> Result<String> {
        let path = ["create", "-f", "-", "-o", "jsonpath={.status.user.username}"];
        kubectl.run_with_input(&path, &review.to_string())?.ok()
    };
    eventually("the token authenticates", TIMEOUT, || {
        let name = user()?;
        ensure!(name == "system:serviceaccount:tokens:bot", "{name:?}");
        Ok(())
    })?;
    kubectl.ok(&["delete", "serviceaccount", "bot"])?;
    kubectl.ok(&["wait", "--for=delete", "secret/bot", "--timeout=60s"])?;
    eventually("the token is rejected", TIMEOUT, || {
        let name = user()?;
        ensure!(name.is_empty(), "{name}");
        Ok(())
    })
}

/// No condition can be added to such a pod. That must keep neither it nor the other pods on a tainted node.
fn pod_at_the_size_limit() -> Result<()> {
    let kubectl = create_namespace(&shared()?.kubectl()?, "size-limit")?;
    kubectl.apply(&object("v1", "Node", "absent", json!({})))?;
    let spec = json!({"nodeName": "absent", "terminationGracePeriodSeconds": 30});
    for (name, bytes) in [("a", 3_000_000), ("b", 1)] {
        kubectl
            .run_with_input(&["create", "-f", "-"], &pod(name, "none", &[&"x".repeat(bytes)], &spec))?
            .ok()?;
    }
    // Each patch adds half as many labels as the one before, if they fit.
    for count in (0..=14).rev().map(|exponent| 1 << exponent) {
        let labels: Value = (count..2 * count).map(|n| (format!("{n:063}"), "x".repeat(63))).collect();
        let patch = json!({"metadata": {"labels": labels}}).to_string();
        kubectl.run_with_input(&["patch", "pod", "a", "--type=merge", "--patch-file=/dev/stdin"], &patch)?;
    }
    let refusal = (0..9).find_map(|n| kubectl.ok(&["label", "pod", "a", &format!("l{n}=x")]).err());
    ensure!(format!("{refusal:?}").contains("too large"), "the pod is not at the size limit: {refusal:?}");

    kubectl.ok(&["taint", "node", "absent", "lost:NoExecute"])?;
    let evicted =
        wait_for_value(&kubectl, &["pods"], ".items[*].metadata.deletionGracePeriodSeconds", "30 30");
    kubectl.ok(&["delete", "pods", "--all", "--force"])?;
    kubectl.ok(&["delete", "node", "absent"])?;
    evicted
}
