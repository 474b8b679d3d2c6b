//! A read-only Kubernetes API client configured from a kubeconfig, with resource discovery. The upstream
//! counterparts are client-go's `tools/clientcmd` and `restmapper`.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use client::tls::{ClientTls, Trust};
use client::transport::{get, request_once};
use http::header::{ACCEPT, HeaderValue};
use http::{StatusCode, Uri};
use serde_json::Value;

use crate::files;

const RESPONSE_BYTES_MAX: usize = 64 << 20;
const TIMEOUT: Duration = Duration::from_secs(15);
const DISCOVERY: &str = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";

/// A client for one API server.
pub(crate) struct ApiClient {
    server: Uri,
    tls: ClientTls,
    token: Option<String>,
    /// The default namespace of the kubeconfig context.
    pub(crate) namespace: String,
}

/// An error response from the API server, decoded from its `Status` body.
#[derive(Debug, thiserror::Error)]
#[error("Error from server{}: {message}", if .reason.is_empty() { String::new() } else { format!(" ({reason})") })]
pub(crate) struct StatusError {
    /// The HTTP status code.
    pub(crate) code: StatusCode,
    reason: String,
    message: String,
}

/// A resource type from API discovery.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ApiResource {
    group: String,
    version: String,
    /// The plural resource name.
    pub(crate) resource: String,
    namespaced: bool,
}

impl ApiResource {
    /// Returns the URL path of an object.
    pub(crate) fn path(&self, namespace: &str, name: &str) -> String {
        let root = if self.group.is_empty() { "/api".to_owned() } else { format!("/apis/{}", self.group) };
        let namespace = if self.namespaced { format!("/namespaces/{namespace}") } else { String::new() };
        format!("{root}/{}{namespace}/{}/{name}", self.version, self.resource)
    }
}

/// Looks up an entry by name in one of the kubeconfig's lists.
fn find_named<'a>(config: &'a Value, list: &str, name: &str, field: &str) -> Result<&'a Value> {
    let found = config[list].as_array().into_iter().flatten().find(|entry| entry["name"] == name);
    Ok(&found.with_context(|| format!("{field} {name:?} not found"))?[field])
}

/// Creates a client from the text of a kubeconfig. Relative file paths are resolved against `base_dir`.
pub(crate) fn load_kubeconfig(text: &str, base_dir: &Path, context: Option<&str>) -> Result<ApiClient> {
    let config: Value = yaml_serde::from_str(text).context("invalid YAML")?;
    let name = context.or(config["current-context"].as_str()).context("current-context is not set")?;
    let context = find_named(&config, "contexts", name, "context")?;
    let cluster =
        find_named(&config, "clusters", context["cluster"].as_str().unwrap_or_default(), "cluster")?;
    let user = find_named(&config, "users", context["user"].as_str().unwrap_or_default(), "user")?;
    let pem = |entry: &Value, field: &str| -> Result<Option<String>> {
        if let Some(data) = entry[format!("{field}-data")].as_str() {
            let bytes = STANDARD.decode(data).with_context(|| format!("{field}-data is not base64"))?;
            return Ok(Some(String::from_utf8(bytes)?));
        }
        entry[field].as_str().map(|file| files::read_to_string(&base_dir.join(file))).transpose()
    };
    let ca = pem(cluster, "certificate-authority")?.context("the cluster has no certificate authority")?;
    let identity = pem(user, "client-certificate")?.zip(pem(user, "client-key")?);
    let token = match (&user["token"], &user["tokenFile"]) {
        (Value::String(token), _) => Some(token.clone()),
        (_, Value::String(file)) => Some(files::read_to_string(&base_dir.join(file))?.trim().to_owned()),
        _ => None,
    };
    Ok(ApiClient {
        server: cluster["server"].as_str().context("the cluster has no server")?.parse()?,
        tls: ClientTls { trust: Trust::Ca(ca), identity },
        token,
        namespace: context["namespace"].as_str().unwrap_or("default").to_owned(),
    })
}

impl ApiClient {
    /// Sends a GET request with the given `Accept` header. A non-2xx response is returned as [`StatusError`].
    pub(crate) async fn get(&self, path: &str, accept: &'static str) -> Result<Value> {
        let mut request = get(&self.server, path)?;
        request.headers_mut().insert(ACCEPT, HeaderValue::from_static(accept));
        let pending = request_once(&self.tls, self.token.as_deref(), request, RESPONSE_BYTES_MAX);
        let response = tokio::time::timeout(TIMEOUT, pending).await;
        let response = response.with_context(|| format!("request to {} timed out", self.server))?;
        let (code, body): (StatusCode, Bytes) =
            response.map_err(|error| anyhow!("request to {} failed: {error}", self.server))?;
        let value = serde_json::from_slice::<Value>(&body);
        if code.is_success() {
            return value.with_context(|| format!("invalid JSON in the response from {}", self.server));
        }
        let value = value.unwrap_or_default();
        let message = value["message"].as_str().map(str::to_owned);
        let message = message.unwrap_or_else(|| String::from_utf8_lossy(&body).into_owned());
        let reason = value["reason"].as_str().unwrap_or_default().to_owned();
        bail!(StatusError { code, reason, message })
    }

    /// Sends a request to the server, whatever the host in its URI, and returns any response. There is no timeout.
    pub(crate) async fn exchange(&self, mut request: http::Request<Bytes>) -> Result<(StatusCode, Bytes)> {
        *request.uri_mut() = get(&self.server, request.uri().path())?.uri().clone();
        let response = request_once(&self.tls, self.token.as_deref(), request, u32::MAX as usize).await;
        response.map_err(|error| anyhow!("request to {} failed: {error}", self.server))
    }

    /// Resolves a resource type from any form that kubectl accepts: `pods`, `pod`, `po`, `Pod`,
    /// `deployments.apps` or `deployments.v1.apps`.
    pub(crate) async fn resource(&self, kind: &str) -> Result<ApiResource> {
        for path in ["/api", "/apis"] {
            let discovery = self.get(path, DISCOVERY).await?;
            if let Some(resource) = find_resource(&discovery, kind) {
                return Ok(resource);
            }
        }
        bail!(
            "the server has no resource type {kind:?}; run `kubectl api-resources` to list the available types"
        )
    }
}

/// Finds a resource in an aggregated discovery document. The first version of a group is the preferred one.
fn find_resource(discovery: &Value, kind: &str) -> Option<ApiResource> {
    let (wanted, rest) = kind.split_once('.').unwrap_or((kind, ""));
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    for item in discovery["items"].as_array()? {
        let group = text(&item["metadata"]["name"]);
        for version in item["versions"].as_array().into_iter().flatten() {
            let name = text(&version["version"]);
            if !rest.is_empty() && rest != group && rest != format!("{name}.{group}") {
                continue;
            }
            let resources = version["resources"].as_array().into_iter().flatten();
            let matches_name = |resource: &&Value| {
                let names = [&resource["resource"], &resource["singularResource"]];
                let shorts = resource["shortNames"].as_array().into_iter().flatten();
                let known = names.into_iter().chain(shorts).filter_map(Value::as_str);
                let kind = resource["responseKind"]["kind"].as_str();
                known.chain(kind).any(|known| known.eq_ignore_ascii_case(wanted))
            };
            if let Some(resource) = resources.into_iter().find(matches_name) {
                return Some(ApiResource {
                    group,
                    version: name,
                    resource: text(&resource["resource"]),
                    namespaced: resource["scope"] == "Namespaced",
                });
            }
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn resource_is_found_by_any_of_its_names() {
        let deployments = json!({
            "resource": "deployments", "singularResource": "deployment", "shortNames": ["deploy"],
            "scope": "Namespaced", "responseKind": {"kind": "Deployment"},
        });
        let discovery = json!({"items": [{
            "metadata": {"name": "apps"},
            "versions": [{"version": "v1", "resources": [deployments]}],
        }]});
        for kind in
            ["deployments", "deployment", "deploy", "Deployment", "deploy.apps", "deployments.v1.apps"]
        {
            let found = find_resource(&discovery, kind).map(|resource| resource.path("one", "web"));
            assert_eq!(found.as_deref(), Some("/apis/apps/v1/namespaces/one/deployments/web"), "{kind}");
        }
        for kind in ["pods", "deployments.extensions", "deployments.v2.apps"] {
            assert_eq!(find_resource(&discovery, kind), None, "{kind}");
        }
    }

    #[test]
    fn kubeconfig_provides_server_and_credentials() {
        let ca = STANDARD.encode("test CA");
        let text = format!(
            "current-context: a\n\
             contexts: [{{name: a, context: {{cluster: c, user: u, namespace: one}}}}]\n\
             clusters: [{{name: c, cluster: {{server: 'https://127.0.0.1:6443', certificate-authority-data: {ca}}}}}]\n\
             users: [{{name: u, user: {{token: secret}}}}]\n"
        );
        let client = load_kubeconfig(&text, Path::new("."), None).expect("valid kubeconfig");
        assert_eq!((client.namespace.as_str(), client.token.as_deref()), ("one", Some("secret")));
        assert_eq!(client.server.to_string(), "https://127.0.0.1:6443/");
        assert!(load_kubeconfig(&text, Path::new("."), Some("b")).is_err(), "context b does not exist");
    }
}
