//! Tests of authentication and authorization through the public interface.

mod credentials;
mod node;
mod rbac;
mod reviews;
mod tokens;

use auth::{Attributes, Authorizer, Decision, ResourceTarget, Target, UserInfo, bootstrap_policy};
use serde_json::Value;

/// Returns an authorizer with the default policy plus `objects`.
fn cluster(objects: &[(&str, &str, Value)]) -> Authorizer {
    let mut authorizer = Authorizer::new();
    for object in bootstrap_policy() {
        let kind = object["kind"].as_str().unwrap_or_default().to_ascii_lowercase();
        authorizer.upsert(auth::rbac::GROUP, &format!("{kind}s"), &object);
    }
    for (group, resource, object) in objects {
        authorizer.upsert(group, resource, object);
    }
    authorizer
}

/// Authorizes a request written as `verb group/resource[/subresource] [namespace/]name` or `verb /path`. The
/// core group is written `core`.
fn decide(authorizer: &Authorizer, user: &UserInfo, request: &str) -> Decision {
    let words: Vec<&str> = request.split(' ').collect();
    let verb = words[0];
    if words[1].starts_with('/') {
        return authorizer.authorize(&Attributes { user, verb, target: Target::Path(words[1]) });
    }
    let mut parts = words[1].split('/');
    let group = parts.next().filter(|g| *g != "core").unwrap_or_default();
    let resource = parts.next().unwrap_or_default();
    let subresource = parts.next().unwrap_or_default();
    let mut target = ResourceTarget { group, resource, subresource, version: "v1", ..Default::default() };
    for word in &words[2..] {
        if let Some(selector) = word.strip_prefix('?') {
            target.field_selector = selector;
        } else if let Some((namespace, name)) = word.split_once('/') {
            target.namespace = namespace;
            target.name = name;
        } else {
            target.name = word;
        }
    }
    authorizer.authorize(&Attributes { user, verb, target: Target::Resource(target) })
}

fn check(authorizer: &Authorizer, user: &UserInfo, request: &str, allowed: bool) {
    let decision = decide(authorizer, user, request);
    assert_eq!(decision.allowed(), allowed, "user {}, request {request}: {decision:?}", user.name);
}
