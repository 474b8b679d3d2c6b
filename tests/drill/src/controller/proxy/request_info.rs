//! What a request means. The upstream counterpart is `k8s.io/apiserver/pkg/endpoints/request`.

use checker::controllers::{ObjectName, Request};
use http::{Method, Uri};

/// Returns the verb and target of a request, or `None` if it is not about stored objects.
pub(super) fn parse(method: &Method, uri: &Uri) -> Option<Request> {
    let parts: Vec<&str> = uri.path().trim_matches('/').split('/').collect();
    let (group, rest) = match &parts[..] {
        ["apis", "authentication.k8s.io" | "authorization.k8s.io", ..] => return None,
        ["apis", group, _, rest @ ..] => (format!(".{group}"), rest),
        ["api", _, rest @ ..] => (String::new(), rest),
        _ => return None,
    };
    let (is_watch, rest) = match rest {
        ["watch", rest @ ..] => (true, rest),
        _ => (flag(uri, "watch"), rest),
    };
    let (namespace, rest) = match rest {
        ["namespaces", _] | ["namespaces", _, "status" | "finalize"] => ("", rest),
        ["namespaces", namespace, rest @ ..] => (*namespace, rest),
        _ => ("", rest),
    };
    let [name, subresource] = [1, 2].map(|index| rest.get(index).copied().unwrap_or(""));
    if ["log", "exec", "attach", "portforward", "proxy"].contains(&subresource) {
        return None;
    }
    let verb = match (method.as_str(), name) {
        ("GET", _) if is_watch => "watch",
        ("GET", "") => "list",
        ("GET", _) => "get",
        ("POST", _) => "create",
        ("PUT", _) => "update",
        ("PATCH", _) => "patch",
        ("DELETE", "") => "deletecollection",
        ("DELETE", _) => "delete",
        _ => return None,
    };
    let resource = format!("{}{group}", rest.first()?);
    let target = ObjectName { resource, namespace: namespace.to_owned(), name: name.to_owned() };
    Some(Request { verb, target, subresource: subresource.to_owned(), ..Request::default() })
}

fn parameter<'a>(uri: &'a Uri, name: &str) -> Option<&'a str> {
    let mut pairs = uri.query()?.split('&').map(|pair| pair.split_once('=').unwrap_or((pair, "")));
    pairs.find(|(key, _)| *key == name).map(|(_, value)| value)
}

fn flag(uri: &Uri, name: &str) -> bool {
    parameter(uri, name).is_some_and(|value| value != "0" && !value.eq_ignore_ascii_case("false"))
}

/// Returns the revision after which a watch resumes, unless it starts with the current objects.
pub(super) fn resumes_after(uri: &Uri) -> Option<u64> {
    if flag(uri, "sendInitialEvents") {
        return None;
    }
    parameter(uri, "resourceVersion")?.parse().ok().filter(|revision| *revision > 0)
}

/// Returns the same read at `revision`, if the client accepts data of any age. No other read may go back in time.
pub(super) fn stale(verb: &str, uri: &Uri, revision: u64) -> Option<String> {
    if parameter(uri, "resourceVersion") != Some("0") || parameter(uri, "continue").is_some() {
        return None;
    }
    let at = match verb {
        "list" => format!("resourceVersion={revision}&resourceVersionMatch=Exact"),
        "get" => format!("asOf={revision}"),
        _ => return None,
    };
    let others = uri.query()?.split('&').filter(|pair| !pair.starts_with("resourceVersion"));
    Some(format!("{}?{}", uri.path(), others.chain([at.as_str()]).collect::<Vec<_>>().join("&")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_have_a_verb_and_a_target() {
        for (method, path, expected) in [
            (Method::GET, "/api/v1/pods?watch=True", Some("watch pods")),
            (Method::GET, "/api/v1/watch/namespaces/a/pods", Some("watch pods in a")),
            (Method::GET, "/api/v1/namespaces?watch=false", Some("list namespaces")),
            (Method::PUT, "/api/v1/namespaces/a/finalize", Some("update namespaces/a")),
            (
                Method::PATCH,
                "/apis/apps/v1/namespaces/a/deployments/b/scale",
                Some("patch deployments/b in a"),
            ),
            (Method::GET, "/apis/apps/v1", None),
        ] {
            let found =
                parse(&method, &Uri::from_static(path)).map(|it| format!("{} {}", it.verb, it.target));
            assert_eq!(found.as_deref(), expected, "{path}");
        }
    }

    #[test]
    fn only_what_a_real_server_may_do_is_stale_or_expired() {
        let list = |path| stale("list", &Uri::from_static(path), 7);
        let exact = "/p?limit=5&resourceVersion=7&resourceVersionMatch=Exact";
        assert_eq!(list("/p?resourceVersion=0&limit=5").as_deref(), Some(exact));
        assert_eq!(["/p", "/p?resourceVersion=", "/p?resourceVersion=9"].map(list), [None, None, None]);
        let watches =
            ["/p?resourceVersion=9", "/p?resourceVersion=0", "/p?resourceVersion=9&sendInitialEvents=true"];
        assert_eq!(watches.map(|path| resumes_after(&Uri::from_static(path))), [Some(9), None, None]);
    }
}
