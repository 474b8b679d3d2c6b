//! The applications of a run, and the user who keeps changing them.
//!
//! A change is sent once, and may fail. The rules compare the cluster with whichever specs it ends up with.

use std::time::Duration;

use anyhow::Result;
use fastrand::Rng;
use http::Method;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use super::context::Context;
use super::plan::pick;

pub(super) const PODS: &str = "/api/v1/namespaces/default/pods";
pub(super) const SERVICES: &str = "/api/v1/namespaces/default/services";
pub(super) const CLAIMS: &str = "/api/v1/namespaces/default/persistentvolumeclaims";
pub(super) const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";
pub(super) const STATEFUL_SETS: &str = "/apis/apps/v1/namespaces/default/statefulsets";
pub(super) const DAEMON_SETS: &str = "/apis/apps/v1/namespaces/default/daemonsets";
pub(super) const JOBS: &str = "/apis/batch/v1/namespaces/default/jobs";
const VOLUMES: &str = "/api/v1/persistentvolumes";
/// The StatefulSet whose pods are fenced.
pub(super) const FENCED: &str = "db";
/// The Deployment whose pods mount one `ReadWriteOncePod` claim.
pub(super) const SINGLE_WRITER: &str = "writer";
/// The storage class of the volumes for which claims compete.
const STATIC_CLASS: &str = "static";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Creates the applications.
pub(super) async fn deploy(context: &Context) -> Result<()> {
    let mut fenced = workload(FENCED, Some(2));
    fenced["spec"]["podManagementPolicy"] = json!("Parallel");
    fenced["spec"]["template"]["metadata"]["labels"]["xebec.io/fencing"] = json!("true");
    let claimed = json!({"name": "data", "persistentVolumeClaim": {"claimName": SINGLE_WRITER}});
    let scratch =
        json!({"name": "data", "ephemeral": {"volumeClaimTemplate": {"spec": claim_spec("ReadWriteOnce")}}});
    let objects = [
        (DEPLOYMENTS, workload("web", Some(2))),
        (SERVICES, service("web")),
        (STATEFUL_SETS, fenced),
        (CLAIMS, json!({"metadata": {"name": SINGLE_WRITER}, "spec": claim_spec("ReadWriteOncePod")})),
        (DEPLOYMENTS, with_volume(workload(SINGLE_WRITER, Some(1)), claimed)),
        (STATEFUL_SETS, with_volume(workload("cache", Some(1)), scratch)),
        (DAEMON_SETS, workload("agent", None)),
    ];
    for (path, object) in objects {
        context.api().write(Method::POST, path, &object).await?;
    }
    // No fault has begun, so no pod of this Job has a reason to fail.
    context.api().write(Method::POST, JOBS, &job("strict", 0)).await?;
    sleep(Duration::from_millis(200)).await;
    context.api().write(Method::PATCH, &format!("{JOBS}/strict"), &json!({"spec": {"parallelism": 1}})).await
}

/// Makes a change every few seconds for `duration`.
pub(super) async fn keep_changing(context: &Context, seed: u64, duration: Duration) {
    let mut random = Rng::with_seed(!seed);
    let changes = async {
        loop {
            sleep(Duration::from_millis(random.u64(..12_000))).await;
            change(context, &mut random.fork()).await;
        }
    };
    let _ = timeout(duration, Box::pin(changes)).await;
}

/// Makes one random change.
pub(super) async fn change(context: &Context, random: &mut Rng) {
    let name = format!("extra-{}", random.u8(..2));
    match random.u8(..10) {
        0 => {
            let (collection, name) =
                pick(random, &[(DEPLOYMENTS, "web"), (STATEFUL_SETS, FENCED), (DAEMON_SETS, "agent")]);
            send(context, Method::PATCH, &format!("{collection}/{name}"), Some(rollout(random.u64(..1000))))
                .await;
        }
        1 | 2 => {
            let scale = json!({"spec": {"replicas": random.u8(1..=4)}});
            send(context, Method::PATCH, &format!("{DEPLOYMENTS}/web"), Some(scale)).await;
        }
        3..=5 => delete_pods(context, pick(random, &["web", FENCED, SINGLE_WRITER, "cache"])).await,
        6 => create_or_delete(context, DEPLOYMENTS, &name, workload(&name, Some(1))).await,
        7 => create_or_delete(context, SERVICES, &name, service(&name)).await,
        8 => compete_for_volume(context, random.u16(..)).await,
        _ => run_job(context, random).await,
    }
}

/// Returns the patch that starts a rollout.
pub(super) fn rollout(version: u64) -> Value {
    json!({"spec": {"template": {"metadata": {"labels": {"version": version.to_string()}}}}})
}

pub(super) async fn delete_pods(context: &Context, app: &str) {
    send(context, Method::DELETE, &format!("{PODS}?labelSelector=app%3D{app}"), None).await;
}

async fn create_or_delete(context: &Context, collection: &str, name: &str, object: Value) {
    if send(context, Method::POST, collection, Some(object)).await == Some(409) {
        send(context, Method::DELETE, &format!("{collection}/{name}"), None).await;
    }
}

/// Creates two claims and one volume that suits both.
async fn compete_for_volume(context: &Context, number: u16) {
    let mut spec = claim_spec("ReadWriteOnce");
    spec["storageClassName"] = json!(STATIC_CLASS);
    for suffix in ["a", "b"] {
        let claim = json!({"metadata": {"name": format!("claim-{number}-{suffix}")}, "spec": spec});
        send(context, Method::POST, CLAIMS, Some(claim)).await;
    }
    let volume = json!({
        "metadata": {"name": format!("volume-{number}")},
        "spec": {
            "storageClassName": STATIC_CLASS,
            "accessModes": ["ReadWriteOnce"],
            "capacity": {"storage": "1Mi"},
            "nfs": {"server": "nfs.invalid", "path": "/"},
        },
    });
    send(context, Method::POST, VOLUMES, Some(volume)).await;
}

/// Starts a Job and disturbs it at once.
async fn run_job(context: &Context, random: &mut Rng) {
    let name = format!("job-{}", random.u16(..));
    send(context, Method::POST, JOBS, Some(job(&name, 100))).await;
    sleep(Duration::from_millis(random.u64(..1000))).await;
    if random.bool() {
        if random.bool() {
            // By default, this orphans the pods.
            send(context, Method::DELETE, &format!("{JOBS}/{name}"), None).await;
        }
        delete_pods(context, &name).await;
    } else {
        send(context, Method::PATCH, &format!("{JOBS}/{name}"), Some(json!({"spec": {"parallelism": 1}})))
            .await;
    }
}

/// Returns the status of the response, if one arrives.
pub(super) async fn send(context: &Context, method: Method, path: &str, body: Option<Value>) -> Option<u16> {
    let response = context.api().request(method.clone(), path, body.as_ref(), REQUEST_TIMEOUT).await;
    let status = response.map(|(status, _)| status);
    tracing::info!(%method, path, status, "sent a change");
    assert!(!matches!(status, Some(400 | 422)), "invariant: {method} {path} is a valid request");
    status
}

fn workload(name: &str, replicas: Option<u8>) -> Value {
    let mut spec = json!({"selector": {"matchLabels": {"app": name}}, "template": template(name)});
    if let Some(replicas) = replicas {
        spec["replicas"] = json!(replicas);
    }
    json!({"metadata": {"name": name}, "spec": spec})
}

fn job(name: &str, backoff_limit: u32) -> Value {
    let mut template = template(name);
    template["spec"]["restartPolicy"] = json!("OnFailure");
    json!({
        "metadata": {"name": name},
        "spec": {
            "completions": 2,
            "parallelism": 2,
            "backoffLimit": backoff_limit,
            "podReplacementPolicy": "Failed",
            "template": template,
        },
    })
}

fn template(app: &str) -> Value {
    // With the default of five minutes, no pod would be evicted within a run.
    let toleration = json!({"key": "node.kubernetes.io/unreachable", "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 5});
    json!({
        "metadata": {"labels": {"app": app}},
        "spec": {
            "containers": [{"name": "main", "image": "xebec.invalid/busybox:1"}],
            "terminationGracePeriodSeconds": 3,
            "tolerations": [toleration],
        },
    })
}

fn with_volume(mut workload: Value, volume: Value) -> Value {
    let pod = &mut workload["spec"]["template"]["spec"];
    pod["containers"][0]["volumeMounts"] = json!([{"name": volume["name"], "mountPath": "/data"}]);
    pod["volumes"] = Value::Array(vec![volume]);
    workload
}

fn claim_spec(access_mode: &str) -> Value {
    json!({"accessModes": [access_mode], "resources": {"requests": {"storage": "1Mi"}}})
}

fn service(name: &str) -> Value {
    json!({"metadata": {"name": name}, "spec": {"type": "NodePort", "selector": {"app": "web"}, "ports": [{"port": 80}]}})
}
