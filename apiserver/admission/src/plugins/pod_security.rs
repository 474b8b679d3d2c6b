//! PodSecurity: applies the Pod Security Standards selected by a namespace's labels. A pod that violates the
//! `enforce` level is rejected. Violations of the `warn` and `audit` levels, including those in pod
//! templates, produce warnings and audit annotations. The upstream counterpart is
//! `k8s.io/pod-security-admission` (KEP-2579).
//!
//! `policy` parses the labels, `config` holds the defaults and exemptions, and `checks` implements the standards.
//!
//! Not implemented: the relaxed checks for pods in user namespaces.

mod checks;
pub(crate) mod config;
mod policy;

use std::collections::BTreeMap;

use apimachinery::{ApiError, GroupKind, object};
use async_trait::async_trait;
use resources::json::{items, text};
use serde_json::Value;

use crate::diagnostics::Diagnostics;
use crate::plugin::Plugin;
use crate::request::{AdmissionRequest, Operation};
use crate::view::View;
use checks::{details, reasons, violations};
use config::PodSecurityConfig;
use policy::{Level, PREFIX, Policy, Standard, policy_with_defaults};

/// Maximum number of existing pods that are checked when a namespace's labels change. Matches upstream.
const PODS_MAX: usize = 3000;
/// Subresources that cannot change a checked field.
const IGNORED: [&str; 8] = ["exec", "attach", "binding", "eviction", "log", "portforward", "proxy", "status"];

#[derive(Default)]
pub(crate) struct PodSecurity(pub(crate) PodSecurityConfig);

#[async_trait]
impl Plugin for PodSecurity {
    fn handles(&self, request: &AdmissionRequest) -> bool {
        matches!(request.operation, Operation::Create | Operation::Update)
            && (request.is("", "namespaces")
                || request.is_resource("", "pods")
                || request.object.as_ref().is_some_and(|object| template(request, object).is_some()))
    }

    async fn validate_with_diagnostics(
        &self,
        request: &AdmissionRequest,
        view: &dyn View,
        diagnostics: &mut Diagnostics,
    ) -> Result<(), ApiError> {
        let Some(object) = &request.object else { return Ok(()) };
        if request.is("", "namespaces") {
            return validate_namespace(&self.0, request, object, view, diagnostics).await;
        }
        let is_pod = request.is_resource("", "pods");
        let template = if is_pod { Some(object) } else { template(request, object) };
        let Some(template) = template else { return Ok(()) };
        let is_ignored = IGNORED.contains(&request.subresource.as_str());
        if is_ignored || (!is_pod && !request.subresource.is_empty()) {
            return Ok(());
        }
        let exemptions = &self.0.exemptions;
        let exempt = [
            ("namespace", exemptions.namespaces.contains(&request.namespace)),
            ("user", exemptions.usernames.contains(&request.user.name)),
            ("runtimeClass", exemptions.covers_runtime_class(template)),
        ];
        if let Some((reason, _)) = exempt.iter().find(|(_, applies)| *applies) {
            annotate(diagnostics, "exempt", (*reason).to_owned());
            return Ok(());
        }
        if let (true, Operation::Update, Some(old)) = (is_pod, request.operation, &request.old_object)
            && !is_significant(object, old)
        {
            return Ok(());
        }
        // NamespaceLifecycle has already rejected requests for a missing namespace.
        let Some(namespace) = view.get("", "namespaces", "", &request.namespace).await? else {
            return Ok(());
        };
        let (policy, errors) = policy_with_defaults(&namespace, self.0.defaults);
        if policy.is_privileged() {
            return Ok(());
        }
        if !errors.is_empty() {
            annotate(diagnostics, "error", format!("Failed to parse policy: {errors}"));
        }
        let found = violations(policy.audit, template);
        if !found.is_empty() {
            annotate(
                diagnostics,
                "audit-violations",
                format!("would violate PodSecurity \"{}\": {}", policy.audit, details(&found)),
            );
        }
        if is_pod {
            annotate(diagnostics, "enforce-policy", policy.enforce.to_string());
            let found = violations(policy.enforce, template);
            if !found.is_empty() {
                let message = format!("violates PodSecurity \"{}\": {}", policy.enforce, details(&found));
                return Err(request.forbidden(message));
            }
        }
        let found = violations(policy.warn, template);
        if !found.is_empty() {
            diagnostics.warn(format!("would violate PodSecurity \"{}\": {}", policy.warn, details(&found)));
        }
        Ok(())
    }
}

fn annotate(diagnostics: &mut Diagnostics, name: &str, value: String) {
    diagnostics.audit.insert(format!("pod-security.kubernetes.io/{name}"), value);
}

/// Returns the pod template of a workload object.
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

/// Returns whether a pod update can change the result of the checks.
fn is_significant(pod: &Value, old: &Value) -> bool {
    let containers = |pod: &Value, list: &str| -> BTreeMap<String, String> {
        let all = items(&pod["spec"][list]).iter();
        all.map(|container| (text(&container["name"]).to_owned(), text(&container["image"]).to_owned()))
            .collect()
    };
    let lists = ["containers", "initContainers", "ephemeralContainers"];
    lists.iter().any(|list| containers(pod, list) != containers(old, list))
}

/// Validates a namespace's labels and warns about existing pods that violate a new `enforce` level.
async fn validate_namespace(
    config: &PodSecurityConfig,
    request: &AdmissionRequest,
    object: &Value,
    view: &dyn View,
    diagnostics: &mut Diagnostics,
) -> Result<(), ApiError> {
    let policy = |namespace: &Value| policy_with_defaults(namespace, config.defaults);
    let (new, errors) = policy(object);
    let before = request.old_object.as_deref().map(policy);
    let errors_unchanged = before.as_ref().is_some_and(|(_, old)| old.to_string() == errors.to_string());
    if !errors.is_empty() && !errors_unchanged {
        return Err(ApiError::invalid(&GroupKind::new("", "Namespace"), object::name(object), &errors));
    }
    if config.exemptions.namespaces.iter().any(|name| name == object::name(object)) {
        if new != config.defaults && before.is_none_or(|(old, _)| old != new) {
            warn_about_ignored_labels(object, new, diagnostics);
        }
        return Ok(());
    }
    let Some((old, _)) = before else { return Ok(()) };
    let (new, old) = (new.enforce, old.enforce);
    let is_relaxed = new.version == old.version && new.level <= old.level;
    if new == old || new.level == Level::Privileged || is_relaxed {
        return Ok(());
    }
    let mut pods = view.list("", "pods", &request.namespace).await?;
    pods.retain(|pod| !config.exemptions.covers_runtime_class(pod));
    warn_about_existing_pods(&request.namespace, new, pods.iter().map(AsRef::as_ref), diagnostics);
    Ok(())
}

fn warn_about_ignored_labels(namespace: &Value, policy: Policy, diagnostics: &mut Diagnostics) {
    let has_label = |name: &str| object::label(namespace, &format!("{PREFIX}{name}")).is_some();
    let ignored: Vec<String> = [("enforce", policy.enforce), ("audit", policy.audit), ("warn", policy.warn)]
        .iter()
        .filter(|(mode, standard)| {
            standard.level != Level::Privileged && (has_label(mode) || has_label(&format!("{mode}-version")))
        })
        .map(|(mode, standard)| format!("{mode}={standard}"))
        .collect();
    if !ignored.is_empty() {
        diagnostics.warn(format!(
            "namespace {:?} is exempt from Pod Security, and the policy ({}) will be ignored",
            object::name(namespace),
            ignored.join(", ")
        ));
    }
}

fn warn_about_existing_pods<'a>(
    namespace: &str,
    standard: Standard,
    pods: impl ExactSizeIterator<Item = &'a Value>,
    diagnostics: &mut Diagnostics,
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
        diagnostics.warn(format!(
            "new PodSecurity enforce level only checked against the first {PODS_MAX} of {total} existing pods"
        ));
    }
    if !by_reason.is_empty() {
        diagnostics.warn(format!(
            "existing pods in namespace \"{namespace}\" violate the new PodSecurity enforce level \"{standard}\""
        ));
    }
    let mut warnings: Vec<String> = by_reason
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
    warnings.sort();
    warnings.into_iter().for_each(|warning| diagnostics.warn(warning));
}
