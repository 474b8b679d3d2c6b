//! How a policy that was written for Kubernetes applies to Xebec's own endpoints (ADR 32). Such a policy selects
//! resources and verbs like `create`, whereas these requests have only a URL and the verb `get` or `post`.

use crate::request::info::RequestInfo;

/// The endpoints to which masters, workers and `xebec status` post all the time.
const POLLED: [&str; 3] = ["/xebec/v1/backup-status", "/xebec/v1/fencing", "/xebec/v1/succession"];

/// Response extension with the collections whose objects the response reveals. Each is audited as a `list`.
#[derive(Clone, Debug, Default)]
pub(crate) struct Disclosure {
    pub(super) lists: Vec<RequestInfo>,
}

impl Disclosure {
    /// Returns the disclosure of the Secrets of all namespaces.
    pub(crate) fn all_secrets() -> Disclosure {
        Disclosure { lists: vec![resource_request("list", "", "secrets")] }
    }

    /// Adds a collection, which must not have been added before.
    pub(crate) fn add(&mut self, group: &str, version: &str, resource: &str, namespace: &str) {
        let (version, namespace) = (version.to_owned(), namespace.to_owned());
        self.lists.push(RequestInfo { version, namespace, ..resource_request("list", group, resource) });
    }
}

/// Returns whether a request may hand out credentials, or change the cluster's keys or members.
pub(super) fn is_administrative(info: &RequestInfo) -> bool {
    info.verb == "post"
        && info.path.starts_with(auth::own_endpoints::PREFIX)
        && !POLLED.contains(&info.path.as_str())
}

/// Returns requests that are no more sensitive than an administrative one. A policy that records any of them records
/// administrative requests too. The last one matches only the rules that cover the creation of every resource.
pub(super) fn comparable_requests() -> [RequestInfo; 4] {
    [
        resource_request("get", "", "secrets"),
        resource_request("list", "", "secrets"),
        resource_request("create", "", "secrets"),
        resource_request("create", "*", "*"),
    ]
}

fn resource_request(verb: &str, group: &str, resource: &str) -> RequestInfo {
    RequestInfo {
        is_resource: true,
        verb: verb.to_owned(),
        group: group.to_owned(),
        version: "v1".to_owned(),
        resource: resource.to_owned(),
        ..RequestInfo::default()
    }
}
