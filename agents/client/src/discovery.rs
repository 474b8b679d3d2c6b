//! API discovery client. Reads the aggregated discovery documents (KEP-3352); the client-go counterpart is
//! `discovery.ServerPreferredResources`.

use std::time::Duration;

use http::Request;
use http::header::ACCEPT;
use kube::Client;
use serde::Deserialize;

const AGGREGATED: &str = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// A resource that the API server serves, in one version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ApiResource {
    /// The API group; empty for the core group.
    pub group: String,
    /// The version, such as `v1`.
    pub version: String,
    /// The kind, such as `Deployment`.
    pub kind: String,
    /// The plural resource name, such as `deployments`.
    pub plural: String,
    /// Whether objects are namespaced.
    pub is_namespaced: bool,
    /// The supported verbs.
    pub verbs: Vec<String>,
}

impl ApiResource {
    /// Returns the `apiVersion`, such as `v1` or `apps/v1`.
    pub fn api_version(&self) -> String {
        api_version(&self.group, &self.version)
    }

    /// Returns the group-qualified resource name, such as `pods` or `deployments.apps`.
    pub fn group_resource(&self) -> String {
        if self.group.is_empty() { self.plural.clone() } else { format!("{}.{}", self.plural, self.group) }
    }

    /// Returns the URL path of the collection across all namespaces.
    pub fn collection_path(&self) -> String {
        let root = if self.group.is_empty() { "api" } else { "apis" };
        format!("/{root}/{}/{}", self.api_version(), self.plural)
    }

    /// Returns whether the resource supports all of `verbs`.
    pub fn supports(&self, verbs: &[&str]) -> bool {
        verbs.iter().all(|verb| self.verbs.iter().any(|supported| supported == verb))
    }
}

fn api_version(group: &str, version: &str) -> String {
    if group.is_empty() { version.to_owned() } else { format!("{group}/{version}") }
}

/// A part of the API whose resources could not be discovered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DiscoveryFailure {
    /// The affected group; `None` for all groups except the core group.
    pub group: Option<String>,
    /// The group version, or `/apis` if the group list itself was unavailable.
    pub name: String,
    /// The error message.
    pub error: String,
}

/// The possibly partial result of discovery.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Discovery {
    /// Each resource once, in the most preferred version that serves it. Subresources are omitted.
    pub resources: Vec<ApiResource>,
    /// The parts of the API that are missing from `resources`.
    pub failures: Vec<DiscoveryFailure>,
}

impl Discovery {
    /// Returns whether `group` may have resources that are missing from this result.
    pub fn is_incomplete(&self, group: &str) -> bool {
        self.failures.iter().any(|failure| match &failure.group {
            Some(failed) => failed == group,
            None => !group.is_empty(),
        })
    }

    fn extend(&mut self, groups: Vec<Group>) {
        for Group { metadata: GroupMetadata { name: group }, versions } in groups {
            let group_start = self.resources.len();
            for Version { version, resources, freshness } in versions {
                if freshness == "Stale" {
                    self.failures.push(DiscoveryFailure {
                        group: Some(group.clone()),
                        name: api_version(&group, &version),
                        error: "discovery information is stale".to_owned(),
                    });
                    continue;
                }
                for Resource { resource: plural, response_kind, scope, verbs } in resources {
                    // An entry without a kind exists only to hold subresources.
                    let Some(ResponseKind { kind }) = response_kind else { continue };
                    if self.resources[group_start..].iter().all(|known| known.plural != plural) {
                        self.resources.push(ApiResource {
                            group: group.clone(),
                            version: version.clone(),
                            kind,
                            plural,
                            is_namespaced: scope == "Namespaced",
                            verbs: verbs.unwrap_or_default(),
                        });
                    }
                }
            }
        }
    }
}

/// Discovers the served resources. Failures are reported in the result and do not affect other groups.
pub async fn discover(client: &Client) -> Discovery {
    let (core, named) = tokio::join!(fetch(client, "/api"), fetch(client, "/apis"));
    let mut discovery = Discovery::default();
    for (result, group, name, path) in
        [(core, Some(String::new()), "v1", "/api"), (named, None, "/apis", "/apis")]
    {
        match result {
            Ok(groups) => discovery.extend(groups),
            Err(error) => discovery.failures.push(DiscoveryFailure {
                group,
                name: name.to_owned(),
                error: format!("GET {path} {error}"),
            }),
        }
    }
    discovery
}

#[derive(Debug, thiserror::Error)]
enum FetchError {
    #[error("timed out")]
    Timeout(#[from] tokio::time::error::Elapsed),
    #[error("failed: {0}")]
    Request(#[source] Box<kube::Error>),
    #[error("returned an invalid aggregated discovery document: {0}")]
    Document(#[from] serde_json::Error),
}

async fn fetch(client: &Client, path: &'static str) -> Result<Vec<Group>, FetchError> {
    let request = Request::get(path).header(ACCEPT, AGGREGATED).body(Vec::new());
    let request = request.expect("invariant: the path and the header are constants");
    let body = tokio::time::timeout(REQUEST_TIMEOUT, client.request_text(request)).await?;
    let body = body.map_err(|error| FetchError::Request(Box::new(error)))?;
    Ok(serde_json::from_str::<GroupList>(&body)?.items)
}

#[derive(Deserialize)]
struct GroupList {
    /// Required, so that a document in another format is an error rather than an empty API.
    items: Vec<Group>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Group {
    metadata: GroupMetadata,
    /// In order of preference.
    versions: Vec<Version>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct GroupMetadata {
    name: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Version {
    version: String,
    resources: Vec<Resource>,
    freshness: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Resource {
    resource: String,
    response_kind: Option<ResponseKind>,
    scope: String,
    verbs: Option<Vec<String>>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ResponseKind {
    kind: String,
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn parse(groups: Value) -> Discovery {
        let mut discovery = Discovery::default();
        discovery.extend(serde_json::from_value(groups).expect("valid groups"));
        discovery
    }

    fn resource(plural: &str) -> Value {
        json!({"resource": plural, "responseKind": {"kind": "K"}, "scope": "Namespaced", "verbs": ["list"]})
    }

    #[test]
    fn each_resource_is_listed_in_its_most_preferred_version() {
        let discovery = parse(json!([
            {"metadata": {}, "versions": [{"version": "v1", "resources": [resource("jobs")]}]},
            {"metadata": {"name": "a.io"}, "versions": [
                {"version": "v2", "resources": [resource("jobs"), {"resource": "parents"}]},
                {"version": "v1", "resources": [resource("jobs"), resource("tasks")]},
            ]},
        ]));
        let paths: Vec<_> = discovery.resources.iter().map(ApiResource::collection_path).collect();
        assert_eq!(paths, ["/api/v1/jobs", "/apis/a.io/v2/jobs", "/apis/a.io/v1/tasks"]);
        assert_eq!(discovery.failures, []);
    }

    #[test]
    fn stale_version_fails_only_its_group() {
        let discovery = parse(json!([
            {"metadata": {"name": "a.io"}, "versions": [{"version": "v1", "freshness": "Stale"}]},
            {"metadata": {"name": "b.io"}, "versions": [{"version": "v1", "resources": [resource("jobs")]}]},
        ]));
        assert!(discovery.is_incomplete("a.io"));
        assert!(!discovery.is_incomplete("b.io"));
        assert_eq!(discovery.resources[0].group_resource(), "jobs.b.io");
    }
}
