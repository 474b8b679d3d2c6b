//! The state of a node's fence, which is an annotation of its Lease and so changes atomically with each renewal.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

/// The annotation whose value is a [`Record`] in JSON.
pub const ANNOTATION: &str = "xebec.io/fence";
/// The namespace of the nodes' Leases.
pub const LEASE_NAMESPACE: &str = "kube-node-lease";

/// The phases of a fence, in their order. The worker's next renewal follows the last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Phase {
    /// The worker has committed that the pods are killed unless it renews.
    Armed,
    /// The leader has found that they are dead. The worker must keep this record, and its renewals permit nothing.
    Fenced,
    /// The controller has deleted them.
    Released,
}

/// The state of a node's fence.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Record {
    /// The phase.
    pub phase: Phase,
    /// The UIDs of the pods.
    pub pods: BTreeSet<String>,
    /// The member IDs of the masters whose promises the worker counts.
    pub witnesses: BTreeSet<u64>,
    /// The `spec.renewTime` of the renewal that wrote the record, in microseconds. It is only an identifier.
    pub renewal: i64,
}

impl Record {
    /// Returns the record in `annotation`, if it is valid and applies to a Lease with this `spec.renewTime`.
    pub fn parse(annotation: &str, renewal: i64) -> Option<Record> {
        let record: Record = serde_json::from_str(annotation).ok()?;
        record.applies_to(renewal).then_some(record)
    }

    /// Returns false for a record that a kubelet without fencing has merely carried over into its own renewal.
    pub fn applies_to(&self, renewal: i64) -> bool {
        self.phase == Phase::Fenced || self.renewal == renewal
    }

    /// Returns the value of the annotation.
    pub fn encode(&self) -> String {
        serde_json::to_string(self).expect("invariant: a record has only strings and numbers")
    }

    /// Returns the merge patch that moves the record to `phase`, unless its Lease has changed.
    pub fn advance(&self, phase: Phase, resource_version: &str) -> serde_json::Value {
        let next = Record { phase, ..self.clone() }.encode();
        serde_json::json!({"metadata": {"resourceVersion": resource_version, "annotations": {ANNOTATION: next}}})
    }
}
