//! The `extension-apiserver-authentication` ConfigMap, from which extension API servers learn whom to trust. The
//! upstream counterpart is `pkg/controlplane/controller/clusterauthenticationtrust`.

use apimachinery::ApiError;
use registry::{Registry, UpdatePart};
use serde_json::{Value, json};

use crate::writer::Writer;

const NAMESPACE: &str = "kube-system";
const NAME: &str = "extension-apiserver-authentication";

/// The credentials with which the API server passes a user's identity to extension API servers. All are PEM.
#[derive(Clone)]
pub struct FrontProxy {
    /// The CA of users' client certificates (`--client-ca-file`).
    pub client_ca: String,
    /// The CA that signed `certificate` and must sign nothing else (`--requestheader-client-ca-file`).
    pub ca: String,
    /// The common name of `certificate` (`--requestheader-allowed-names`).
    pub common_name: String,
    /// The client certificate (`--proxy-client-cert-file`).
    pub certificate: String,
    /// Its private key (`--proxy-client-key-file`).
    pub key: String,
}

impl FrontProxy {
    pub(super) fn client_certificate(&self) -> (String, String) {
        (self.certificate.clone(), self.key.clone())
    }
}

/// Creates the ConfigMap, or adds this master's settings to those that it has.
pub(super) async fn publish(registry: &Registry, front_proxy: &FrontProxy) -> Result<(), ApiError> {
    let writer = Writer::new(registry, ("", "configmaps"))?;
    if let Some(known) = writer.get(NAMESPACE, NAME).await? {
        return writer.update(&known, UpdatePart::Main, |config_map| merge(config_map, front_proxy)).await;
    }
    let mut config_map = json!({"metadata": {"namespace": NAMESPACE, "name": NAME}});
    merge(&mut config_map, front_proxy);
    writer.create(config_map).await
}

fn merge(config_map: &mut Value, front_proxy: &FrontProxy) {
    let data = &mut config_map["data"];
    for (key, ca) in
        [("client-ca-file", &front_proxy.client_ca), ("requestheader-client-ca-file", &front_proxy.ca)]
    {
        let bundle = data[key].as_str().unwrap_or_default();
        if !bundle.contains(ca.trim()) {
            data[key] = json!(format!("{}\n{ca}", bundle.trim_end()).trim_start());
        }
    }
    for (key, item) in [
        ("requestheader-allowed-names", front_proxy.common_name.as_str()),
        ("requestheader-username-headers", "X-Remote-User"),
        ("requestheader-uid-headers", "X-Remote-Uid"),
        ("requestheader-group-headers", "X-Remote-Group"),
        ("requestheader-extra-headers-prefix", "X-Remote-Extra-"),
    ] {
        let mut items: Vec<String> =
            serde_json::from_str(data[key].as_str().unwrap_or("")).unwrap_or_default();
        if !items.iter().any(|known| known == item) {
            items.push(item.to_owned());
            data[key] = json!(json!(items).to_string());
        }
    }
}
