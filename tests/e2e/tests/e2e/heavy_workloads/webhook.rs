//! An operator whose own admission webhooks call the API with the operator's account.

use std::time::Duration;

use anyhow::{Result, ensure};
use e2e::rounds;
use http::Method;
use serde_json::{Value, json};
use tokio::runtime::Handle;

use super::CONFIG_MAPS;
use super::client::{Client, config_map, in_parallel, whole};
use crate::extensions::backend::Backend;

/// The validating webhook denies this object, which shows that it is in force.
const PROBE: usize = 999;

pub(super) fn start(operator: Client) -> Result<Backend> {
    Backend::start("127.0.0.1", "127.0.0.1", move |head, review| {
        let request = &review["request"];
        let outcome = if request["name"] == format!("hooked-{PROBE}") {
            if head.uri.path() == "/Validating" { Err("in force".to_owned()) } else { Ok(()) }
        } else {
            let called = tokio::task::block_in_place(|| Handle::current().block_on(call_back(&operator)));
            called.map_err(|error| format!("{error:#}"))
        };
        json!({
            "apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview",
            "response": {
                "uid": request["uid"], "allowed": outcome.is_ok(),
                "status": {"message": outcome.err().unwrap_or_default()},
            },
        })
    })
}

async fn call_back(operator: &Client) -> Result<()> {
    // The admissions of parallel writes overlap.
    tokio::time::sleep(Duration::from_millis(500)).await;
    let review = json!({"spec": {"resourceAttributes": {"verb": "get", "resource": "pods"}}});
    operator.post("/apis/authorization.k8s.io/v1/selfsubjectaccessreviews", &review).await?;
    operator.get(&format!("{CONFIG_MAPS}/small-0")).await?;
    operator.post(&format!("{CONFIG_MAPS}?dryRun=All"), &config_map("derived", 0, 100_000)).await.map(drop)
}

pub(super) async fn register(admin: &Client, backend: &Backend) -> Result<()> {
    for kind in ["Mutating", "Validating"] {
        let webhook = json!({
            "name": "operator.example.com", "admissionReviewVersions": ["v1"], "sideEffects": "None",
            "timeoutSeconds": 30,
            "objectSelector": {"matchLabels": {"workload": "hooked"}},
            "rules": [{"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE", "UPDATE"], "resources": ["configmaps"]}],
            "clientConfig": {"url": format!("https://127.0.0.1:{}/{kind}", backend.port), "caBundle": backend.ca_bundle()},
        });
        let path =
            format!("/apis/admissionregistration.k8s.io/v1/{}webhookconfigurations", kind.to_lowercase());
        admin.post(&path, &json!({"metadata": {"name": "operator"}, "webhooks": [webhook]})).await?;
    }
    Ok(())
}

pub(super) async fn expect_in_force(operator: &Client) -> Result<()> {
    let outcome = operator.post(&format!("{CONFIG_MAPS}?dryRun=All"), &config_map("hooked", PROBE, 0)).await;
    ensure!(outcome.as_ref().is_err_and(|error| error.to_string().contains("in force")), "{outcome:?}");
    Ok(())
}

pub(super) async fn updates(operator: &Client) -> Result<()> {
    let client = operator.multiplexed().await?;
    in_parallel(rounds(12, 40), async |number| {
        let bytes = [20_000, 20_000, 200_000, 900_000][number % 4];
        let mut object = config_map("hooked", number, bytes);
        // Only the update is selected.
        let labels = std::mem::replace(&mut object["metadata"]["labels"], Value::Null);
        client.post(CONFIG_MAPS, &object).await?;
        object["metadata"]["labels"] = labels;
        let path = format!("{CONFIG_MAPS}/hooked-{number}");
        client.send(Method::PUT, &path, whole(&object)).await?;
        client.delete(&path).await.map(drop)
    })
    .await
}
