//! An extension API server, and the proxy to it. The upstream counterpart is `proxyHandler` in
//! `k8s.io/kube-aggregator/pkg/apiserver`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use apimachinery::json::{items, text};
use apimachinery::{ApiError, GroupVersion, StatusReason};
use auth::UserInfo;
use axum::body::Body;
use bytes::Bytes;
use http::header::{ACCEPT_ENCODING, LOCATION};
use http::{HeaderMap, HeaderName, HeaderValue, Request};
use parking_lot::Mutex;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;
use transport::tls::{ClientTls, Trust};

use crate::node_proxy;
use crate::request::call::ApiCall;
use crate::response::{AUDIT_ID, HandlerResult};
use crate::tasks::Tasks;
use crate::webhook_client::{ServiceReference, WebhookClient, WebhookConfig, WebhookTarget};

const DIAL_TIMEOUT: Duration = Duration::from_secs(5);
/// Characters of an extra's key that are escaped in a header name.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_');

/// The extension API server of one group-version.
pub(crate) struct Remote {
    pub(crate) version: GroupVersion,
    /// The spec of the APIService.
    pub(super) spec: Value,
    pub(super) service: ServiceReference,
    tls: ClientTls,
    /// `None` while the server is unavailable.
    pub(super) documents: Mutex<Option<Arc<Documents>>>,
    /// The number of times that the server became unavailable, by reason.
    pub(crate) outages: Mutex<BTreeMap<&'static str, u64>>,
    /// Canceled when the spec changes, the APIService is deleted or the API server stops.
    pub(super) removed: CancellationToken,
}

impl Remote {
    pub(super) fn new(
        version: GroupVersion,
        spec: &Value,
        identity: Option<(String, String)>,
        removed: CancellationToken,
    ) -> Remote {
        let mut tls = ClientTls { identity, ..WebhookConfig::from_client_config(spec).tls };
        if spec["insecureSkipTLSVerify"] == true {
            tls.trust = Trust::Insecure;
        }
        let service = ServiceReference::from_value(&spec["service"]);
        Remote {
            version,
            spec: spec.clone(),
            service,
            tls,
            documents: Mutex::default(),
            outages: Mutex::default(),
            removed,
        }
    }

    /// Returns the path of the group-version.
    pub(crate) fn path(&self) -> String {
        format!("/apis/{}", self.version)
    }

    pub(super) fn config(&self, path: &str) -> WebhookConfig {
        WebhookConfig::new(WebhookTarget::Service(self.service.clone(), path.to_owned()), self.tls.clone())
    }

    /// Returns the entry of the version in aggregated discovery.
    pub(crate) fn discovery(&self) -> Value {
        let version = &self.version.version;
        match self.documents.lock().clone() {
            Some(documents) => {
                json!({"version": version, "resources": documents.resources, "freshness": "Current"})
            }
            None => json!({"version": version, "freshness": "Stale"}),
        }
    }

    /// Returns whether the server responded to the last probe.
    pub(crate) fn is_available(&self) -> bool {
        self.documents.lock().is_some()
    }

    /// Returns the URL of the OpenAPI v3 document, if the server has one.
    pub(crate) fn openapi_url(&self) -> Option<String> {
        self.documents.lock().as_ref()?.openapi_url.clone()
    }

    /// Returns the OpenAPI v2 document, if the server has one.
    pub(crate) fn openapi_v2(&self) -> Option<Bytes> {
        self.documents.lock().as_ref()?.openapi_v2.clone()
    }

    /// Proxies a request on behalf of its user.
    pub(crate) async fn proxy(
        &self,
        client: &WebhookClient,
        tasks: &Tasks,
        call: &ApiCall,
        mut request: Request<Body>,
    ) -> HandlerResult {
        let unreachable =
            |reason: &str| ApiError::service_unavailable(format!("error trying to reach service: {reason}"));
        set_identity(request.headers_mut(), &call.user)?;
        // The filter chain compresses responses.
        request.headers_mut().remove(ACCEPT_ENCODING);
        request
            .headers_mut()
            .insert(AUDIT_ID, HeaderValue::from_str(&call.audit_id).map_err(ApiError::internal)?);
        let connected = tokio::time::timeout(DIAL_TIMEOUT, client.connect(&self.config(""))).await;
        let stream =
            connected.map_err(|_| unreachable("timed out"))?.map_err(|error| unreachable(&error.0))?;
        let host = format!("{}:{}", self.service.host(), self.service.port);
        let target = format!("{}{}", request.uri().path(), node_proxy::raw_query(&request));
        let response = node_proxy::forward_over(stream, tasks, &host, &target, request).await;
        let response = response.map_err(|error| unreachable(&error.message))?;
        // A client would follow a redirect with its credentials.
        if response.status().is_redirection() && response.headers().contains_key(LOCATION) {
            let message = "the backend attempted to redirect this request, which is not permitted";
            return Err(ApiError::new(502, StatusReason::Unknown, message));
        }
        // A watch ends with its APIService, and does not delay a shutdown.
        let (removed, is_stream) = (self.removed.clone(), call.info.is_long_running());
        Ok(response.map(|body| {
            if !is_stream {
                return body;
            }
            Body::from_stream(futures::StreamExt::take_until(
                body.into_data_stream(),
                removed.cancelled_owned(),
            ))
        }))
    }
}

/// Replaces the `X-Remote-*` headers, which the extension server trusts, with those of `user`.
pub(super) fn set_identity(headers: &mut HeaderMap, user: &UserInfo) -> Result<(), ApiError> {
    let forged: Vec<_> =
        headers.keys().filter(|name| name.as_str().starts_with("x-remote-")).cloned().collect();
    for name in forged {
        headers.remove(name);
    }
    let mut fields = vec![("user".to_owned(), &user.name)];
    fields.extend((!user.uid.is_empty()).then(|| ("uid".to_owned(), &user.uid)));
    fields.extend(user.groups.iter().map(|group| ("group".to_owned(), group)));
    for (key, values) in &user.extra {
        fields.extend(
            values.iter().map(|value| (format!("extra-{}", utf8_percent_encode(key, ESCAPED)), value)),
        );
    }
    for (name, value) in fields {
        let name = HeaderName::try_from(format!("x-remote-{name}")).map_err(ApiError::internal)?;
        let value = HeaderValue::from_bytes(value.as_bytes()).map_err(ApiError::internal)?;
        headers.try_append(name, value).map_err(ApiError::internal)?;
    }
    Ok(())
}

/// What an available extension server has published.
pub(super) struct Documents {
    /// In the format of aggregated discovery.
    resources: Vec<Value>,
    openapi_url: Option<String>,
    openapi_v2: Option<Bytes>,
}

impl Documents {
    /// Converts the APIResourceList of `version` and the OpenAPI v3 index. Fields of the wrong type are dropped,
    /// because they would keep clients from decoding the discovery of all groups.
    pub(super) fn new(
        version: &GroupVersion,
        list: &Value,
        openapi_index: &Value,
        openapi_v2: Option<Bytes>,
    ) -> Documents {
        let texts = |list: &Value| -> Value { items(list).iter().map(text).collect() };
        let mut resources: BTreeMap<String, Value> = BTreeMap::new();
        for entry in items(&list["resources"]) {
            let name = text(&entry["name"]);
            let (name, subresource) = name.split_once('/').unwrap_or((name, ""));
            let kind = json!({
                "group": entry["group"].as_str().unwrap_or(&version.group),
                "version": entry["version"].as_str().unwrap_or(&version.version),
                "kind": text(&entry["kind"]),
            });
            let scope = if entry["namespaced"] == true { "Namespaced" } else { "Cluster" };
            // A subresource need not have a parent, as in the custom metrics API.
            let resource = resources.entry(name.to_owned()).or_insert_with(
                || json!({"resource": name, "scope": scope, "singularResource": "", "verbs": []}),
            );
            if subresource.is_empty() {
                resource["responseKind"] = kind;
                resource["singularResource"] = json!(text(&entry["singularName"]));
                for field in
                    ["verbs", "shortNames", "categories"].into_iter().filter(|field| entry[field].is_array())
                {
                    resource[field] = texts(&entry[field]);
                }
            } else {
                let entry = json!({"subresource": subresource, "responseKind": kind, "verbs": texts(&entry["verbs"])});
                match resource["subresources"].as_array_mut() {
                    Some(subresources) => subresources.push(entry),
                    None => resource["subresources"] = json!([entry]),
                }
            }
        }
        let path = format!("apis/{version}");
        let openapi_url = openapi_index["paths"][&path]["serverRelativeURL"].as_str().map(|url| {
            let query = url.find('?').map_or("", |start| &url[start..]);
            format!("/openapi/v3/{path}{query}")
        });
        Documents { resources: resources.into_values().collect(), openapi_url, openapi_v2 }
    }
}
