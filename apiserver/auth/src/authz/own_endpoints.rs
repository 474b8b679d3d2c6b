//! Which of Xebec's own endpoints a URL wildcard grants (ADR 32). This has no upstream counterpart.
//!
//! In Kubernetes, no non-resource URL yields an object or a key, so roles and webhooks grant them freely. A
//! **restricted** endpoint therefore needs a rule that names its exact path, unless the user may do [`everything`].

use crate::authz::attributes::{Attributes, Decision, ResourceTarget, Target};
use crate::user::UserInfo;

/// The start of the path of every endpoint that Xebec adds to the API server.
pub const PREFIX: &str = "/xebec/";

/// The paths whose GET reveals no more than upstream's diagnostic URLs do, or that authorize each object themselves.
/// A new endpoint is restricted until it is listed here.
const HARMLESS_READS: [&str; 5] = [
    "/xebec/v1/certificates",
    "/xebec/v1/changes",
    "/xebec/v1/leader",
    "/xebec/v1/status",
    "/xebec/v1/succession",
];

/// Returns whether a URL wildcard is not enough for `verb` on `target`.
pub fn is_restricted(verb: &str, target: &Target<'_>) -> bool {
    let Target::Path(path) = target else { return false };
    let is_harmless = verb == "get" && HARMLESS_READS.contains(path);
    path.starts_with(PREFIX) && !is_harmless
}

/// Returns the question whether `user` has all verbs on all resources of the cluster.
pub fn everything(user: &UserInfo) -> Attributes<'_> {
    let target = ResourceTarget { group: "*", version: "*", resource: "*", ..ResourceTarget::default() };
    Attributes { user, verb: "*", target: Target::Resource(target) }
}

/// Returns the decision for a user to whom only a wildcard or a webhook grants a restricted endpoint.
pub fn refusal() -> Decision {
    let reason = "a URL wildcard or a webhook grants this endpoint only to cluster administrators; bind a \
        ClusterRole that has its exact path in nonResourceURLs";
    Decision::NoOpinion(reason.to_owned())
}
