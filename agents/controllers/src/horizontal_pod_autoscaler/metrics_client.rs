//! The requests for an autoscaler's metrics, to the resource, custom and external metrics APIs. The upstream
//! counterpart is `pkg/controller/podautoscaler/metrics`.

use std::collections::BTreeMap;
use std::sync::Arc;

use client::discovery::ApiResource;
use client::k8s_openapi::api::autoscaling::v2::MetricSpec;
use client::k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use client::kube::core::Selector;
use client::path_segment;
use serde_json::Value;

use crate::framework::controller_ref::api_group;

/// The most metrics of one autoscaler that are fetched. Each costs a request per sync, and its response is held
/// until all have arrived.
pub(super) const METRICS_MAX: usize = 32;

const CUSTOM_GROUP: &str = "/apis/custom.metrics.k8s.io";

/// The response to a GET.
pub type Fetched = Result<Arc<Value>, FetchError>;

/// Why there is no response for a metric.
#[derive(Clone, Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum FetchError {
    #[error("{0} has not been requested yet")]
    Pending(String),
    #[error("{0}")]
    Request(String),
    #[error("no custom metrics API (custom.metrics.k8s.io) registered")]
    NoCustomApi,
    #[error("no matches for kind {kind:?} in group {group:?}")]
    UnknownKind { group: String, kind: String },
    #[error("invalid label selector: {0}")]
    Selector(String),
    #[error("an autoscaler may have at most {METRICS_MAX} metrics")]
    TooMany,
}

/// Finds the response for each metric among those that have been fetched.
pub(super) struct MetricsClient<'a> {
    pub(super) namespace: &'a str,
    /// The selector of the target's pods.
    pub(super) pods: &'a LabelSelector,
    /// The responses so far, by path.
    pub(super) responses: &'a BTreeMap<String, Fetched>,
    /// Looks up a group and a kind.
    pub(super) resource_of: &'a dyn Fn(&str, &str) -> Option<ApiResource>,
}

impl MetricsClient<'_> {
    /// Returns the list of values for a metric, or [`FetchError::Pending`] with the path to request next.
    pub(super) fn values(&self, metric: &MetricSpec) -> Fetched {
        let namespace = self.namespace;
        if let Some(source) = &metric.external {
            let name = path_segment(&source.metric.name);
            let selector = query_value(source.metric.selector.as_ref())?;
            return self.get(format!(
                "/apis/external.metrics.k8s.io/v1beta1/namespaces/{namespace}/{name}?labelSelector={selector}"
            ));
        }
        let (objects, metric, pods) = if let Some(source) = &metric.pods {
            ("pods/*".to_owned(), &source.metric, Some(self.pods))
        } else if let Some(source) = &metric.object {
            let object = &source.described_object;
            let group = object.api_version.as_deref().map_or("", api_group);
            (self.object_path(group, &object.kind, &object.name)?, &source.metric, None)
        } else {
            return self.get(format!("/apis/metrics.k8s.io/v1beta1/namespaces/{namespace}/pods"));
        };
        self.get(format!(
            "{CUSTOM_GROUP}/{}/namespaces/{namespace}/{objects}/{}?labelSelector={}&metricLabelSelector={}",
            self.custom_version()?,
            path_segment(&metric.name),
            query_value(pods)?,
            query_value(metric.selector.as_ref())?,
        ))
    }

    fn object_path(&self, group: &str, kind: &str, name: &str) -> Result<String, FetchError> {
        // An autoscaler sees only its own namespace, whichever it names.
        if group.is_empty() && kind == "Namespace" {
            return Ok("metrics".to_owned());
        }
        let Some(resource) = (self.resource_of)(group, kind) else {
            return Err(FetchError::UnknownKind { group: group.to_owned(), kind: kind.to_owned() });
        };
        Ok(format!("{}/{}", resource.group_resource(), path_segment(name)))
    }

    /// Returns the adapter's version. `v1beta1` and `v1beta2` agree in the fields that are read.
    fn custom_version(&self) -> Result<String, FetchError> {
        let group = match self.get(CUSTOM_GROUP.to_owned()) {
            Err(FetchError::Request(_)) => return Err(FetchError::NoCustomApi),
            group => group?,
        };
        group["preferredVersion"]["version"].as_str().map(str::to_owned).ok_or(FetchError::NoCustomApi)
    }

    fn get(&self, path: String) -> Fetched {
        self.responses.get(&path).cloned().unwrap_or(Err(FetchError::Pending(path)))
    }
}

fn query_value(selector: Option<&LabelSelector>) -> Result<String, FetchError> {
    let selector = Selector::try_from(selector.cloned().unwrap_or_default())
        .map_err(|error| FetchError::Selector(error.to_string()))?;
    Ok(path_segment(&selector.to_string()).into_owned())
}
