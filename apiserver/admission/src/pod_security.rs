//! PodSecurity: the Pod Security Standards, as the labels of a Namespace ask for them. Pods that violate what is
//! enforced are refused; of others, and of templates of pods, the client is warned and the audit log told.
//!
//! Reading order: `policy` (the labels), `checks` (the standards), then [`validate`].
//!
//! Deliberately absent: defaults and exemptions of a configuration file; user namespaces relax nothing, since no
//! node has them.

mod checks;
mod policy;

use std::collections::BTreeMap;

use apimachinery::{ApiError, GroupKind, object};
use serde_json::Value;

use crate::remarks::Diagnostics;
use crate::request::{AdmissionRequest, Operation, items, text};
use crate::view::View;
use checks::{details, reasons, violations};
use policy::{Level, Standard, policy};

/// Pods of a namespace that are looked at when its labels change, as upstream.
const PODS_MAX: usize = 3000;
/// Subresources that change nothing which is checked.
const IGNORED: [&str; 8] = ["exec", "attach", "binding", "eviction", "log", "portforward", "proxy", "status"];

pub(crate) async fn validate(
    request: &AdmissionRequest,
    view: &dyn View,
    remarks: &mut Diagnostics,
) -> Result<(), ApiError> {
    if !matches!(request.operation, Operation::Create | Operation::Update) {
        return Ok(());
    }
    let Some(object) = &request.object else { return Ok(()) };
    if request.is_resource("", "namespaces") {
        return if request.subresource.is_empty() {
            namespace(request, object, view, remarks).await
        } else {
            Ok(())
        };
    }
    let is_pod = request.is_resource("", "pods");
    let template = if is_pod { Some(object) } else { template(request, object) };
    let Some(template) = template else { return Ok(()) };
    let is_ignored = IGNORED.contains(&request.subresource.as_str());
    if is_ignored || (!is_pod && !request.subresource.is_empty()) {
        return Ok(());
    }
    if let (true, Operation::Update, Some(old)) = (is_pod, request.operation, &request.old_object)
        && !is_significant(object, old)
    {
        return Ok(());
    }
    // NamespaceLifecycle has found it a moment ago.
    let Some(namespace) = view.get("", "namespaces", "", &request.namespace).await? else { return Ok(()) };
    let (policy, errors) = policy(&namespace);
    if policy.is_open() {
        return Ok(());
    }
    if !errors.is_empty() {
        remarks.note("error", format!("Failed to parse policy: {errors}"));
    }
    let found = violations(policy.audit, template);
    if !found.is_empty() {
        remarks.note(
            "audit-violations",
            format!("would violate PodSecurity \"{}\": {}", policy.audit, details(&found)),
        );
    }
    if is_pod {
        remarks.note("enforce-policy", policy.enforce.to_string());
        let found = violations(policy.enforce, template);
        if !found.is_empty() {
            let why = format!("violates PodSecurity \"{}\": {}", policy.enforce, details(&found));
            return Err(request.forbidden(why));
        }
    }
    let found = violations(policy.warn, template);
    if !found.is_empty() {
        remarks.warn(format!("would violate PodSecurity \"{}\": {}", policy.warn, details(&found)));
    }
    Ok(())
}

/// The template of the pods that an object makes.
fn template<'a>(request: &AdmissionRequest, object: &'a Value) -> Option<&'a Value> {
    let template = match (request.gvr.group.as_str(), request.gvr.resource.as_str()) {
        ("", "podtemplates") => &object["template"],
        ("", "replicationcontrollers")
        | ("apps", "replicasets" | "deployments" | "statefulsets" | "daemonsets")
        | ("batch", "jobs") => &object["spec"]["template"],
        ("batch", "cronjobs") => &object["spec"]["jobTemplate"]["spec"]["template"],
        _ => return None,
    };
    (!template.is_null()).then_some(template)
}

/// Whether an update of a pod can change what the checks say of it.
fn is_significant(pod: &Value, old: &Value) -> bool {
    let containers = |pod: &Value, list: &str| -> BTreeMap<String, String> {
        let all = items(&pod["spec"][list]).iter();
        all.map(|container| (text(&container["name"]).to_owned(), text(&container["image"]).to_owned()))
            .collect()
    };
    let lists = ["containers", "initContainers", "ephemeralContainers"];
    lists.iter().any(|list| containers(pod, list) != containers(old, list))
}

/// The labels of a Namespace have to make sense; of pods that would not be let in any more is warned.
async fn namespace(
    request: &AdmissionRequest,
    object: &Value,
    view: &dyn View,
    remarks: &mut Diagnostics,
) -> Result<(), ApiError> {
    let (new, errors) = policy(object);
    let before = request.old_object.as_deref().map(policy);
    let were_wrong = before.as_ref().is_some_and(|(_, old)| old.to_string() == errors.to_string());
    if !errors.is_empty() && !were_wrong {
        return Err(ApiError::invalid(&GroupKind::new("", "Namespace"), object::name(object), &errors));
    }
    let Some((old, _)) = before else { return Ok(()) };
    let (new, old) = (new.enforce, old.enforce);
    let is_laxer = new.version == old.version && new.level <= old.level;
    if new == old || new.level == Level::Privileged || is_laxer {
        return Ok(());
    }
    let pods = view.list("", "pods", &request.namespace).await?;
    warn_of_pods(&request.namespace, new, pods.iter().map(AsRef::as_ref), remarks);
    Ok(())
}

fn warn_of_pods<'a>(
    namespace: &str,
    standard: Standard,
    pods: impl ExactSizeIterator<Item = &'a Value>,
    remarks: &mut Diagnostics,
) {
    let total = pods.len();
    let mut by_reason: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for pod in pods.take(PODS_MAX) {
        let found = violations(standard, pod);
        if !found.is_empty() {
            by_reason.entry(reasons(&found)).or_default().push(object::name(pod).to_owned());
        }
    }
    if total > PODS_MAX {
        remarks.warn(format!(
            "new PodSecurity enforce level only checked against the first {PODS_MAX} of {total} existing pods"
        ));
    }
    if !by_reason.is_empty() {
        remarks.warn(format!(
            "existing pods in namespace \"{namespace}\" violate the new PodSecurity enforce level \"{standard}\""
        ));
    }
    let mut told: Vec<String> = by_reason
        .into_iter()
        .map(|(reason, mut names)| {
            names.sort();
            let others = match names.len() - 1 {
                0 => String::new(),
                1 => " (and 1 other pod)".to_owned(),
                count => format!(" (and {count} other pods)"),
            };
            format!("{}{others}: {reason}", names[0])
        })
        .collect();
    told.sort();
    told.into_iter().for_each(|warning| remarks.warn(warning));
}
