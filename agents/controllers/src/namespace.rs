//! Namespace controller: deletes the content of a terminating namespace and then finalizes it. The upstream
//! counterpart is `pkg/controller/namespace`.
//!
//! The kinds to delete come from API discovery. A namespace is not finalized while any group fails discovery.

use std::collections::BTreeMap;
use std::time::Duration;

use client::k8s_openapi::api::core::v1::{Namespace, NamespaceCondition};
use client::k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use client::{Informer, Informers, ObjectKey};
use jiff::Timestamp;
use parking_lot::Mutex;
use serde_json::json;

use crate::framework::action::{Action, ActionResult, ContentReport, Response, Target};
use crate::framework::builder::Builder;
use crate::framework::controller::{Controller, Plan, Runnable};
use crate::util::lookup;

/// The entry in `spec.finalizers` that this controller removes.
const FINALIZER: &str = "kubernetes";
/// The requeue delay while content remains, such as pods in their grace period.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

struct NamespaceController {
    namespaces: Informer<Namespace>,
    /// The result of the last deletion attempt, by namespace name.
    reports: Mutex<BTreeMap<String, ContentReport>>,
}

/// Creates the namespace controller.
pub fn controller(informers: &Informers) -> Runnable {
    let mut builder = Builder::new("namespace-controller", informers);
    let namespaces = builder.cache::<Namespace>();
    builder.start_with(&namespaces, |namespaces| lookup::keys_where(namespaces, is_terminating));
    builder.enqueue_if(&namespaces, is_terminating);
    builder.build(NamespaceController { namespaces, reports: Mutex::default() })
}

impl Controller for NamespaceController {
    fn reset(&self) {
        self.reports.lock().clear();
    }

    fn plan(&self, key: &ObjectKey, now: Timestamp) -> Plan {
        // Use each report only once, because the content may have changed by the next sync.
        let report = self.reports.lock().remove(&key.name);
        match self.namespaces.get(key) {
            Some(namespace) => plan(&namespace, report.as_ref(), now),
            None => Plan::default(),
        }
    }

    fn on_result(&self, key: &ObjectKey, _: &Action, result: ActionResult<'_>) -> Option<Action> {
        if let Ok(Response::NamespaceContent(report)) = result {
            self.reports.lock().insert(key.name.clone(), report.clone());
        }
        None
    }
}

fn is_terminating(namespace: &Namespace) -> bool {
    namespace.metadata.deletion_timestamp.is_some()
}

/// Returns the actions that sync a namespace. `report` is the result of the preceding deletion attempt.
pub fn plan(namespace: &Namespace, report: Option<&ContentReport>, now: Timestamp) -> Plan {
    let finalizers =
        namespace.spec.as_ref().and_then(|spec| spec.finalizers.as_deref()).unwrap_or_default().to_vec();
    if !is_terminating(namespace) || finalizers.is_empty() {
        return Plan::default();
    }
    let name = namespace.metadata.name.clone().unwrap_or_default();
    let target = Target::of(namespace);
    let Some(report) = report else {
        // The cache may not have seen a new namespace of the same name.
        let actions = vec![Action::verify_unchanged(namespace), Action::DeleteNamespaceContent { name }];
        return Plan { actions, requeue_after: Some(Duration::ZERO) };
    };
    if report.is_empty() {
        let mut finished = namespace.clone();
        let rest = finalizers.into_iter().filter(|finalizer| finalizer != FINALIZER).collect();
        finished.spec.get_or_insert_default().finalizers = Some(rest);
        return vec![Action::Update { target, subresource: "finalize", object: json!(finished) }].into();
    }
    let status = namespace.status.clone().unwrap_or_default();
    let old = status.conditions.unwrap_or_default();
    let new = conditions(&old, report, now);
    let mut actions = Vec::new();
    if new != old || status.phase.as_deref() != Some("Terminating") {
        let patch = json!({"status": {"phase": "Terminating", "conditions": new}});
        actions.push(Action::patch_version(namespace, "status", patch));
    }
    Plan { actions, requeue_after: Some(RETRY_INTERVAL) }
}

fn conditions(old: &[NamespaceCondition], report: &ContentReport, now: Timestamp) -> Vec<NamespaceCondition> {
    let listed = |counts: &BTreeMap<String, usize>, verb: &str| {
        counts
            .iter()
            .map(|(name, count)| format!("{name} {verb} {count} resource instances"))
            .collect::<Vec<_>>()
    };
    // A condition is true if there are `problems`. `healthy` and `failed` are pairs of a reason and a message.
    let condition = |type_: &str, problems: &[String], healthy: (&str, &str), failed: (&str, &str)| {
        let (status, reason, message) = match problems {
            [] => ("False", healthy.0, healthy.1.to_owned()),
            _ => ("True", failed.0, format!("{}: {}", failed.1, problems.join(", "))),
        };
        let unchanged =
            old.iter().find(|before| before.type_ == type_).filter(|before| before.status == status);
        let since = unchanged.and_then(|before| before.last_transition_time.clone());
        NamespaceCondition {
            type_: type_.to_owned(),
            status: status.to_owned(),
            reason: Some(reason.to_owned()),
            message: Some(message),
            last_transition_time: since.or(Some(Time(now))),
        }
    };
    let (discovery, deletion) = (&report.discovery_failures, &report.deletion_failures);
    let undeleted = format!("Failed to delete all resource types, {} remaining", deletion.len());
    vec![
        condition(
            "NamespaceDeletionDiscoveryFailure",
            discovery,
            ("ResourcesDiscovered", "All resources successfully discovered"),
            ("DiscoveryFailed", &format!("Discovery failed for some groups, {} failing", discovery.len())),
        ),
        condition(
            "NamespaceDeletionGroupVersionParsingFailure",
            &[],
            ("ParsedGroupVersions", "All legacy kube types successfully parsed"),
            ("GroupVersionParsingFailed", ""),
        ),
        condition(
            "NamespaceDeletionContentFailure",
            deletion,
            ("ContentDeleted", "All content successfully deleted, may be waiting on finalization"),
            ("ContentDeletionFailed", &undeleted),
        ),
        condition(
            "NamespaceContentRemaining",
            &listed(&report.remaining, "has"),
            ("ContentRemoved", "All content successfully removed"),
            ("SomeResourcesRemain", "Some resources are remaining"),
        ),
        condition(
            "NamespaceFinalizersRemaining",
            &listed(&report.finalizers, "in"),
            ("ContentHasNoFinalizers", "All content-preserving finalizers finished"),
            ("SomeFinalizersRemain", "Some content in the namespace has finalizers remaining"),
        ),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_support::{deleted_at, typed};

    fn namespace(terminating: bool, finalizers: &[&str]) -> Namespace {
        typed(json!({
            "apiVersion": "v1", "kind": "Namespace",
            "metadata": {"name": "ns", "resourceVersion": "5",
                         "deletionTimestamp": deleted_at(terminating)}, "spec": {"finalizers": finalizers},
        }))
    }

    fn remaining(pods: usize) -> ContentReport {
        ContentReport {
            remaining: (pods > 0).then(|| ("pods.".to_owned(), pods)).into_iter().collect(),
            ..ContentReport::default()
        }
    }

    #[test]
    fn active_or_finalized_namespace_is_ignored() {
        assert_eq!(plan(&namespace(false, &["kubernetes"]), None, Timestamp::UNIX_EPOCH), Plan::default());
        assert_eq!(plan(&namespace(true, &[]), None, Timestamp::UNIX_EPOCH), Plan::default());
    }

    #[test]
    fn content_is_deleted_before_the_finalizer_is_removed() {
        let terminating = namespace(true, &["kubernetes", "mine"]);
        let first = plan(&terminating, None, Timestamp::UNIX_EPOCH);
        assert_eq!(first.actions[1..], [Action::DeleteNamespaceContent { name: "ns".to_owned() }]);
        let last = plan(&terminating, Some(&remaining(0)), Timestamp::UNIX_EPOCH);
        let [Action::Update { subresource: "finalize", object, .. }] = &last.actions[..] else {
            panic!("expected a finalize call, got {last:?}")
        };
        assert_eq!(object["spec"]["finalizers"], json!(["mine"]));
    }

    #[test]
    fn remaining_content_is_reported_and_requeued() {
        let planned = plan(&namespace(true, &["kubernetes"]), Some(&remaining(2)), Timestamp::UNIX_EPOCH);
        let [Action::Patch { patch, .. }] = &planned.actions[..] else {
            panic!("expected a patch, got {planned:?}")
        };
        assert_eq!(
            patch["status"]["conditions"][3]["message"],
            "Some resources are remaining: pods. has 2 resource instances"
        );
        assert_eq!(planned.requeue_after, Some(RETRY_INTERVAL));
    }
}
