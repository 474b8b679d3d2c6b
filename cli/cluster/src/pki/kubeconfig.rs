//! Kubeconfig generation. The upstream counterpart is kubeadm's `kubeconfig` phase.

use anyhow::Result;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use crate::pki::x509::CertKeyPair;

/// Renders a kubeconfig for one user with one context per master. The first context is the current one.
///
/// `masters` holds (name, URL) pairs.
pub fn render(ca: &str, user: &str, pair: &CertKeyPair, masters: &[(String, String)]) -> Result<String> {
    let encode = |pem: &str| STANDARD.encode(pem);
    let clusters: Vec<Value> = masters
        .iter()
        .map(|(name, url)| {
            json!({"name": name, "cluster": {"server": url, "certificate-authority-data": encode(ca)}})
        })
        .collect();
    let contexts: Vec<Value> = masters
        .iter()
        .map(|(name, _)| json!({"name": name, "context": {"cluster": name, "user": user}}))
        .collect();
    let users = json!([{
        "name": user,
        "user": {"client-certificate-data": encode(&pair.cert), "client-key-data": rest::client_key_data(&pair.key)?},
    }]);
    let config = json!({
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": clusters,
        "contexts": contexts,
        "users": users,
        "current-context": masters.first().map(|(name, _)| name),
        "preferences": {},
    });
    Ok(yaml_serde::to_string(&config)?)
}
