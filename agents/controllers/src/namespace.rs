//! A namespace that is being deleted loses its content, then its finalizer, and with it its life.

pub mod content;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use client::k8s_openapi::api::core::v1::{Namespace, NamespaceCondition};
use client::k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use client::{Informer, Informers, ObjectKey, Workqueue};
use jiff::Timestamp;
use serde_json::{Value, json};

use crate::action::{Action, ActionError, Answer, Target};
use crate::reconcile::{Cached, Controller, Planned};
use content::ContentReport;

/// The finalizer in a namespace's spec that this controller takes off.
const FINALIZER: &str = "kubernetes";
/// How soon a namespace with content left is looked at again: pods take their grace.
const AGAIN: Duration = Duration::from_secs(1);

/// See the module.
pub struct NamespaceController {
    namespaces: Informer<Namespace>,
    /// What the last emptying of a namespace left, by the namespace's name.
    reports: Mutex<BTreeMap<String, ContentReport>>,
}

impl NamespaceController {
    /// Over the shared caches.
    pub fn new(informers: &Informers) -> NamespaceController {
        NamespaceController { namespaces: informers.of(), reports: Mutex::default() }
    }
}

impl Controller for NamespaceController {
    fn name(&self) -> &'static str {
        "namespace-controller"
    }

    fn caches(&self) -> Vec<Cached> {
        vec![Cached::new(&self.namespaces)]
    }

    fn watch(&self, queue: &Arc<Workqueue<ObjectKey>>) {
        let queue = queue.clone();
        self.namespaces.on_change(move |change| {
            if let Some(namespace) = change.new.as_ref().filter(|namespace| is_ending(namespace)) {
                queue.add(ObjectKey::of(namespace.as_ref()));
            }
        });
    }

    fn keys(&self) -> Vec<ObjectKey> {
        self.namespaces
            .list()
            .iter()
            .filter(|ns| is_ending(ns))
            .map(|ns| ObjectKey::of(ns.as_ref()))
            .collect()
    }

    fn take_over(&self) {
        self.reports.lock().unwrap_or_else(PoisonError::into_inner).clear();
    }

    fn plan(&self, key: &ObjectKey, now: Timestamp) -> Planned {
        // A report counts once: between two looks at it, content may have come or gone.
        let report = self.reports.lock().unwrap_or_else(PoisonError::into_inner).remove(&key.name);
        match self.namespaces.get(key) {
            Some(namespace) => plan(&namespace, report.as_ref(), now),
            None => Planned::default(),
        }
    }

    fn answered(&self, key: &ObjectKey, _: &Action, answer: Result<&Answer, &ActionError>) -> Option<Action> {
        if let Ok(Answer::Content(report)) = answer {
            let mut reports = self.reports.lock().unwrap_or_else(PoisonError::into_inner);
            reports.insert(key.name.clone(), report.clone());
        }
        None
    }
}

fn is_ending(namespace: &Namespace) -> bool {
    namespace.metadata.deletion_timestamp.is_some()
}

/// What to do about a namespace, knowing what the emptying just before left in it.
pub fn plan(namespace: &Namespace, report: Option<&ContentReport>, now: Timestamp) -> Planned {
    let finalizers =
        namespace.spec.as_ref().and_then(|spec| spec.finalizers.as_deref()).unwrap_or_default().to_vec();
    if !is_ending(namespace) || finalizers.is_empty() {
        return Planned::default();
    }
    let name = namespace.metadata.name.clone().unwrap_or_default();
    let at = Target::of(namespace);
    let empty = Action::EmptyNamespace { name };
    let Some(report) = report else {
        return Planned { actions: vec![empty], again_after: Some(Duration::ZERO) };
    };
    if report.is_empty() {
        let mut finished = namespace.clone();
        let rest = finalizers.into_iter().filter(|finalizer| finalizer != FINALIZER).collect();
        finished.spec.get_or_insert_default().finalizers = Some(rest);
        return vec![Action::Update { at, subresource: "finalize", object: json!(finished) }].into();
    }
    let status = namespace.status.clone().unwrap_or_default();
    let old = status.conditions.unwrap_or_default();
    let new = conditions(&old, report, now);
    let mut actions = Vec::new();
    if new != old || status.phase.as_deref() != Some("Terminating") {
        let patch: Value = json!({
            "metadata": {"resourceVersion": namespace.metadata.resource_version},
            "status": {"phase": "Terminating", "conditions": new},
        });
        actions.push(Action::Patch { at, subresource: "status", patch });
    }
    Planned { actions, again_after: Some(AGAIN) }
}

fn conditions(old: &[NamespaceCondition], report: &ContentReport, now: Timestamp) -> Vec<NamespaceCondition> {
    let listed = |counts: &BTreeMap<String, usize>, words: &str| {
        counts
            .iter()
            .map(|(name, count)| format!("{name} {words} {count} resource instances"))
            .collect::<Vec<_>>()
    };
    let verdict = |failures: &[String], fine: (&str, &str), failed: (&str, String)| {
        if failures.is_empty() {
            ("False", fine.0.to_owned(), fine.1.to_owned())
        } else {
            ("True", failed.0.to_owned(), failed.1)
        }
    };
    let discovery = &report.discovery_failures;
    let deletion = &report.deletion_failures;
    let remaining = listed(&report.remaining, "has");
    let finalizers = listed(&report.finalizers, "in");
    let wanted = [
        (
            "NamespaceDeletionDiscoveryFailure",
            verdict(
                discovery,
                ("ResourcesDiscovered", "All resources successfully discovered"),
                (
                    "DiscoveryFailed",
                    format!(
                        "Discovery failed for some groups, {} failing: {}",
                        discovery.len(),
                        discovery.join(", ")
                    ),
                ),
            ),
        ),
        (
            "NamespaceDeletionGroupVersionParsingFailure",
            verdict(
                &[],
                ("ParsedGroupVersions", "All legacy kube types successfully parsed"),
                ("GroupVersionParsingFailed", String::new()),
            ),
        ),
        (
            "NamespaceDeletionContentFailure",
            verdict(
                deletion,
                ("ContentDeleted", "All content successfully deleted, may be waiting on finalization"),
                (
                    "ContentDeletionFailed",
                    format!(
                        "Failed to delete all resource types, {} remaining: {}",
                        deletion.len(),
                        deletion.join(", ")
                    ),
                ),
            ),
        ),
        (
            "NamespaceContentRemaining",
            verdict(
                &remaining,
                ("ContentRemoved", "All content successfully removed"),
                ("SomeResourcesRemain", format!("Some resources are remaining: {}", remaining.join(", "))),
            ),
        ),
        (
            "NamespaceFinalizersRemaining",
            verdict(
                &finalizers,
                ("ContentHasNoFinalizers", "All content-preserving finalizers finished"),
                (
                    "SomeFinalizersRemain",
                    format!(
                        "Some content in the namespace has finalizers remaining: {}",
                        finalizers.join(", ")
                    ),
                ),
            ),
        ),
    ];
    wanted
        .into_iter()
        .map(|(type_, (status, reason, message))| {
            let before = old.iter().find(|condition| condition.type_ == type_);
            let since = before
                .filter(|before| before.status == status)
                .and_then(|before| before.last_transition_time.clone())
                .unwrap_or(Time(now));
            NamespaceCondition {
                type_: type_.to_owned(),
                status: status.to_owned(),
                reason: Some(reason),
                message: Some(message),
                last_transition_time: Some(since),
            }
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn namespace(ending: bool, finalizers: &[&str]) -> Namespace {
        let mut object = json!({
            "apiVersion": "v1", "kind": "Namespace",
            "metadata": {"name": "ns", "resourceVersion": "5"}, "spec": {"finalizers": finalizers},
        });
        if ending {
            object["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
        }
        serde_json::from_value(object).expect("a namespace")
    }

    fn remaining(pods: usize) -> ContentReport {
        ContentReport {
            remaining: (pods > 0).then(|| ("pods.".to_owned(), pods)).into_iter().collect(),
            ..ContentReport::default()
        }
    }

    #[test]
    fn a_live_or_finished_namespace_is_left_alone() {
        assert_eq!(plan(&namespace(false, &["kubernetes"]), None, Timestamp::UNIX_EPOCH), Planned::default());
        assert_eq!(plan(&namespace(true, &[]), None, Timestamp::UNIX_EPOCH), Planned::default());
    }

    #[test]
    fn content_goes_first_then_the_finalizer() {
        let ending = namespace(true, &["kubernetes", "mine"]);
        let first = plan(&ending, None, Timestamp::UNIX_EPOCH);
        assert_eq!(first.actions, [Action::EmptyNamespace { name: "ns".to_owned() }]);
        let last = plan(&ending, Some(&remaining(0)), Timestamp::UNIX_EPOCH);
        let [Action::Update { subresource: "finalize", object, .. }] = &last.actions[..] else {
            panic!("not finalized: {last:?}")
        };
        assert_eq!(object["spec"]["finalizers"], json!(["mine"]));
    }

    #[test]
    fn what_is_left_is_told_and_looked_at_again() {
        let planned = plan(&namespace(true, &["kubernetes"]), Some(&remaining(2)), Timestamp::UNIX_EPOCH);
        let [Action::Patch { patch, .. }] = &planned.actions[..] else { panic!("no patch: {planned:?}") };
        assert_eq!(
            patch["status"]["conditions"][3]["message"],
            "Some resources are remaining: pods. has 2 resource instances"
        );
        assert_eq!(planned.again_after, Some(AGAIN));
    }
}
