//! Parsing of a request line into verb, resource and name. The upstream counterpart is `RequestInfo` in
//! `k8s.io/apiserver/pkg/endpoints/request`.

use apimachinery::selector::FieldSelector;
use auth::{ResourceTarget, Target};
use endpoints::leader::{LEADER_PATH, WATCH_QUERY};
use http::Method;

use crate::request::query::Query;
use ::resources::methods::{Methods, verb_of};

/// Subresources of a Namespace. Any other segment after `namespaces/<name>/` is a namespaced resource.
const NAMESPACE_SUBRESOURCES: [&str; 2] = ["status", "finalize"];

/// The verb and target of a request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RequestInfo {
    /// Whether the path names an API resource. If not, only `path` and `verb` are set.
    pub is_resource: bool,
    /// Full URL path.
    pub path: String,
    /// `get`, `list`, `watch`, `create`, `update`, `patch`, `delete` or `deletecollection`; for non-resource
    /// paths, the lower-case HTTP method.
    pub verb: String,
    /// The API group; empty for the core group.
    pub group: String,
    /// The API version.
    pub version: String,
    /// The namespace; empty for cluster-scoped resources and requests across namespaces.
    pub namespace: String,
    /// The plural resource name.
    pub resource: String,
    /// The subresource.
    pub subresource: String,
    /// The object name. For lists and watches, the name that the field selector requires, if any.
    pub name: String,
    /// The path after the subresource, used by `proxy`.
    pub rest: String,
    /// Whether the name came from the path.
    pub name_in_path: bool,
    /// Whether the request is for the stream of the leader endpoint, which is authorized as a `get`.
    pub is_leader_watch: bool,
}

impl RequestInfo {
    /// Returns the target of a resource request, for authorization.
    pub(crate) fn target<'a>(&'a self, field_selector: &'a str) -> Target<'a> {
        let RequestInfo { group, version, resource, subresource, namespace, name, .. } = self;
        let target =
            ResourceTarget { group, version, resource, subresource, namespace, name, field_selector };
        Target::Resource(target)
    }

    /// Parses a request line. `query` is the raw query.
    pub fn parse(method: &Method, path: &str, query: &str) -> RequestInfo {
        let mut info = RequestInfo {
            path: path.to_owned(),
            verb: method.as_str().to_ascii_lowercase(),
            is_leader_watch: method == Method::GET && path == LEADER_PATH && query == WATCH_QUERY,
            ..RequestInfo::default()
        };
        let decoded: Vec<String> = path.trim_matches('/').split('/').map(decode_segment).collect();
        let mut parts: &[String] = &decoded;
        if parts.len() < 3 {
            return info;
        }
        match parts[0].as_str() {
            "api" => parts = &parts[1..],
            "apis" if parts.len() >= 4 => {
                info.group.clone_from(&parts[1]);
                parts = &parts[2..];
            }
            _ => return info,
        }
        info.is_resource = true;
        info.version.clone_from(&parts[0]);
        parts = &parts[1..];
        info.verb = verb_of(method).to_owned();
        let mut watch_prefix = false;
        if parts[0] == "watch" && parts.len() >= 2 {
            watch_prefix = true;
            parts = &parts[1..];
        }
        if parts[0] == "namespaces" && parts.len() > 1 {
            let is_namespaced = parts.len() > 2 && !NAMESPACE_SUBRESOURCES.contains(&parts[2].as_str());
            // Only a core Namespace is authorized within itself. In other groups, `namespaces` is a plain resource.
            if is_namespaced || info.group.is_empty() {
                info.namespace.clone_from(&parts[1]);
            }
            if is_namespaced {
                parts = &parts[2..];
            }
        }
        info.resource.clone_from(&parts[0]);
        if let Some(name) = parts.get(1) {
            info.name.clone_from(name);
            info.name_in_path = !name.is_empty();
        }
        if let Some(subresource) = parts.get(2) {
            info.subresource.clone_from(subresource);
        }
        if parts.len() > 3 {
            // Keep the proxied path in its original percent-encoding.
            let skipped = decoded.len() - (parts.len() - 3);
            let raw: Vec<&str> = path.trim_start_matches('/').split('/').skip(skipped).collect();
            info.rest = raw.join("/");
        }
        // The `watch` prefix replaces the verb, so it must not apply to a method that is not a read.
        if watch_prefix && info.verb == "get" {
            info.verb = "watch".to_owned();
            if info.name_in_path {
                info.name_in_path = false;
            }
        } else if watch_prefix {
            info.verb.clear();
        } else if info.name.is_empty() {
            match info.verb.as_str() {
                "get" => {
                    let query = Query::parse(query);
                    info.verb = if query.flag("watch") { "watch" } else { "list" }.to_owned();
                    info.name = name_of_field_selector(query.get("fieldSelector").unwrap_or_default());
                }
                "delete" => info.verb = "deletecollection".to_owned(),
                _ => {}
            }
        }
        info
    }

    /// Returns whether the request can change anything.
    pub fn is_mutating(&self) -> bool {
        !matches!(self.verb.as_str(), "get" | "list" | "watch" | "head" | "options")
    }

    /// Returns whether the request is long-running, and so exempt from the timeout.
    pub fn is_long_running(&self) -> bool {
        self.verb == "watch" || self.is_leader_watch || Methods::of(&self.subresource).is_long_running
    }

    /// Returns `<plural>` or `<plural>/<subresource>`.
    pub fn resource_and_subresource(&self) -> String {
        if self.subresource.is_empty() {
            self.resource.clone()
        } else {
            format!("{}/{}", self.resource, self.subresource)
        }
    }
}

/// Returns the `metadata.name` that a field selector requires, or the empty string if there is no valid one.
fn name_of_field_selector(selector: &str) -> String {
    let selector = FieldSelector::parse(selector).unwrap_or_default();
    selector.exact("metadata.name").filter(|name| !name.contains('/')).unwrap_or_default().to_owned()
}

/// Percent-decodes a path segment. Invalid escapes are left unchanged.
fn decode_segment(segment: &str) -> String {
    percent_encoding::percent_decode_str(segment).decode_utf8_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(method: Method, url: &str, expect: &str) {
        let (path, query) = url.split_once('?').unwrap_or((url, ""));
        let info = RequestInfo::parse(&method, path, query);
        let found = if info.is_resource {
            format!(
                "{} {}/{} ns={} {} name={} rest={}",
                info.verb,
                info.group,
                info.version,
                info.namespace,
                info.resource_and_subresource(),
                info.name,
                info.rest
            )
        } else {
            format!("{} path", info.verb)
        };
        assert_eq!(found, expect, "{method} {url}");
    }

    #[test]
    fn request_lines_are_parsed_like_upstream() {
        check(Method::GET, "/api/v1", "get path");
        check(Method::GET, "/apis/apps/v1", "get path");
        check(Method::GET, "/healthz/a/b", "get path");
        check(Method::GET, "/api/v1/pods", "list /v1 ns= pods name= rest=");
        check(Method::GET, "/api/v1/pods?watch=true", "watch /v1 ns= pods name= rest=");
        check(Method::GET, "/api/v1/pods?watch=0", "list /v1 ns= pods name= rest=");
        check(Method::GET, "/api/v1/namespaces", "list /v1 ns= namespaces name= rest=");
        check(Method::GET, "/api/v1/namespaces/a", "get /v1 ns=a namespaces name=a rest=");
        check(
            Method::PUT,
            "/api/v1/namespaces/a/finalize",
            "update /v1 ns=a namespaces/finalize name=a rest=",
        );
        check(Method::GET, "/api/v1/namespaces/a/pods/p", "get /v1 ns=a pods name=p rest=");
        check(Method::GET, "/api/v1/namespaces/a/pods/p/log", "get /v1 ns=a pods/log name=p rest=");
        check(
            Method::DELETE,
            "/apis/apps/v1/namespaces/a/deployments",
            "deletecollection apps/v1 ns=a deployments name= rest=",
        );
        check(
            Method::PATCH,
            "/apis/apps/v1/namespaces/a/deployments/d",
            "patch apps/v1 ns=a deployments name=d rest=",
        );
        check(Method::GET, "/api/v1/watch/namespaces/a/pods/p", "watch /v1 ns=a pods name=p rest=");
        check(
            Method::GET,
            "/api/v1/nodes/n/proxy/metrics/x%20y",
            "get /v1 ns= nodes/proxy name=n rest=metrics/x%20y",
        );
        check(Method::GET, "/api/v1/pods?fieldSelector=metadata.name%3Dp", "list /v1 ns= pods name=p rest=");
        check(Method::GET, "/api/v1/pods?fieldSelector=metadata.name!%3Dp", "list /v1 ns= pods name= rest=");
    }

    #[test]
    fn percent_decoding_keeps_invalid_escapes() {
        assert_eq!(Query::parse("k=a%2").get("k"), Some("a%2"));
        assert_eq!(Query::parse("k=a%zz+b").get("k"), Some("a%zz b"));
        assert_eq!(decode_segment("%61+%2"), "a+%2");
    }
}
