//! ServiceAccount: ensures that a pod's service account exists, and mounts the account's token, the cluster
//! CA and the namespace into its containers. The upstream counterpart is
//! `plugin/pkg/admission/serviceaccount`.

use apimachinery::{ApiError, GroupResource, names};
use async_trait::async_trait;
use resources::json::{items, items_mut, text};
use serde_json::{Value, json};

use crate::json::{array_mut, is_mirror};
use crate::plugin::Plugin;
use crate::request::{AdmissionRequest, Operation};
use crate::view::View;

/// The service account that a controller creates in every namespace, shortly after the namespace itself.
const DEFAULT: &str = "default";
const VOLUME_PREFIX: &str = "kube-api-access-";
const MOUNT_PATH: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
/// Lifetime of the projected token. The token signer recognizes this exact value as an automounted token.
const TOKEN_SECONDS: i64 = 3607;

pub(super) struct ServiceAccount;

#[async_trait]
impl Plugin for ServiceAccount {
    fn handles(&self, request: &AdmissionRequest) -> bool {
        request.operation == Operation::Create && request.is("", "pods")
    }

    async fn mutate(&self, request: &mut AdmissionRequest, view: &dyn View) -> Result<(), ApiError> {
        if request.object.as_ref().is_some_and(is_mirror) {
            return Ok(());
        }
        if let Some(pod) = request.object.as_mut()
            && text(&pod["spec"]["serviceAccountName"]).is_empty()
        {
            // `serviceAccount` is a deprecated alias that clients still read.
            pod["spec"]["serviceAccountName"] = json!(DEFAULT);
            pod["spec"]["serviceAccount"] = json!(DEFAULT);
        }
        let account = account_of(request, view).await?;
        let suffix = request.random_suffix.chars().take(5).collect::<String>();
        let Some(pod) = request.object.as_mut() else { return Ok(()) };
        if automounts(&account, pod) {
            mount_token(pod, &format!("{VOLUME_PREFIX}{suffix}"));
        }
        let spec = &mut pod["spec"];
        if items(&spec["imagePullSecrets"]).is_empty() && !items(&account["imagePullSecrets"]).is_empty() {
            spec["imagePullSecrets"] = account["imagePullSecrets"].clone();
        }
        Ok(())
    }

    async fn validate(&self, request: &AdmissionRequest, view: &dyn View) -> Result<(), ApiError> {
        let Some(pod) = &request.object else { return Ok(()) };
        if !is_mirror(pod) {
            return account_of(request, view).await.map(|_| ());
        }
        if !text(&pod["spec"]["serviceAccountName"]).is_empty() {
            return Err(request.forbidden("a mirror pod may not reference service accounts"));
        }
        if auth::referenced_resources(pod).contains("secrets") {
            return Err(request.forbidden("a mirror pod may not reference secrets"));
        }
        for volume in items(&pod["spec"]["volumes"]) {
            let sources = items(&volume["projected"]["sources"]);
            if sources.iter().any(|s| s["serviceAccountToken"].is_object()) {
                let message = "a mirror pod may not use ServiceAccountToken volume projections";
                return Err(request.forbidden(message));
            }
        }
        Ok(())
    }
}

async fn account_of(request: &AdmissionRequest, view: &dyn View) -> Result<std::sync::Arc<Value>, ApiError> {
    let name =
        request.object.as_ref().map(|pod| text(&pod["spec"]["serviceAccountName"])).unwrap_or_default();
    let namespace = request.namespace.as_str();
    let found = match name {
        // Manifests often create a namespace and a pod in it before the default account exists.
        DEFAULT => view.get_or_wait("", "serviceaccounts", namespace, name).await?,
        _ => view.get("", "serviceaccounts", namespace, name).await?,
    };
    found.ok_or_else(|| {
        let missing = ApiError::not_found(&GroupResource::new("", "serviceaccount"), name);
        request.forbidden(format_args!(
            "error looking up service account {namespace}/{name}: {}",
            missing.message
        ))
    })
}

/// Returns whether to mount the token. The pod's setting overrides the account's, and the default is true.
fn automounts(account: &Value, pod: &Value) -> bool {
    pod["spec"]["automountServiceAccountToken"]
        .as_bool()
        .or(account["automountServiceAccountToken"].as_bool())
        .unwrap_or(true)
}

fn mount_token(pod: &mut Value, new_volume: &str) {
    let spec = &mut pod["spec"];
    let existing = items(&spec["volumes"])
        .iter()
        .map(|volume| text(&volume["name"]))
        // The name is copied into every container, and has not been validated yet.
        .find(|name| name.starts_with(VOLUME_PREFIX) && names::dns1123_label(name).is_empty())
        .map(str::to_owned);
    let volume = existing.clone().unwrap_or_else(|| new_volume.to_owned());
    let mut mounted = false;
    for kind in ["initContainers", "containers"] {
        for container in items_mut(spec, &[kind]) {
            // An existing mount at this path takes precedence.
            if items(&container["volumeMounts"]).iter().any(|mount| mount["mountPath"] == MOUNT_PATH) {
                continue;
            }
            let mount = json!({"name": volume, "readOnly": true, "mountPath": MOUNT_PATH});
            array_mut(container, "volumeMounts").push(mount);
            mounted = true;
        }
    }
    if mounted && existing.is_none() {
        array_mut(spec, "volumes").push(json!({
            "name": volume,
            "projected": {
                "defaultMode": 0o644,
                "sources": [
                    {"serviceAccountToken": {"expirationSeconds": TOKEN_SECONDS, "path": "token"}},
                    {"configMap": {
                        "name": "kube-root-ca.crt",
                        "items": [{"key": "ca.crt", "path": "ca.crt"}],
                    }},
                    {"downwardAPI": {"items": [{
                        "path": "namespace",
                        "fieldRef": {"apiVersion": "v1", "fieldPath": "metadata.namespace"},
                    }]}},
                ],
            },
        }));
    }
}
