//! Decoding, encoding and capping of `managedFields` entries.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::fieldset::FieldSet;
use crate::status::quote;

/// Maximum number of `Update` entries. Beyond it the oldest entries are merged.
const UPDATE_MANAGERS_MAX: usize = 10;
const ANCIENT_MANAGER: &str = "ancient-changes";

/// The operation by which a manager wrote its fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Operation {
    Apply,
    Update,
}

/// One entry of `managedFields`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ManagerEntry {
    pub(super) manager: String,
    pub(super) operation: Operation,
    pub(super) api_version: String,
    pub(super) subresource: String,
    pub(super) time: String,
    pub(super) fields: FieldSet,
}

impl ManagerEntry {
    /// Returns whether two entries belong to the same manager. An applier keeps its identity across API
    /// versions.
    pub(super) fn is_same_manager(&self, other: &Self) -> bool {
        self.manager == other.manager
            && self.operation == other.operation
            && self.subresource == other.subresource
            && (self.operation == Operation::Apply || self.api_version == other.api_version)
    }

    /// Describes the manager for a conflict message.
    pub(super) fn describe(&self) -> String {
        let mut text = quote(&self.manager);
        if !self.subresource.is_empty() {
            text.push_str(&format!(" with subresource {}", quote(&self.subresource)));
        }
        if self.operation == Operation::Update {
            text.push_str(&format!(" using {}", self.api_version));
        }
        text
    }

    fn from_value(entry: &Value) -> Option<Self> {
        let text = |name| entry.get(name).and_then(Value::as_str).unwrap_or_default().to_owned();
        let operation = match text("operation").as_str() {
            "Apply" => Operation::Apply,
            "Update" => Operation::Update,
            _ => return None,
        };
        let fields = match entry.get("fieldsV1") {
            None | Some(Value::Null) => FieldSet::new(),
            Some(fields) => FieldSet::from_fields_v1(fields)?,
        };
        Some(Self {
            manager: text("manager"),
            operation,
            api_version: text("apiVersion"),
            subresource: text("subresource"),
            time: text("time"),
            fields,
        })
    }

    fn to_value(&self) -> Value {
        let operation = match self.operation {
            Operation::Apply => "Apply",
            Operation::Update => "Update",
        };
        let mut entry = json!({
            "apiVersion": self.api_version,
            "fieldsType": "FieldsV1",
            "manager": self.manager,
            "operation": operation,
        });
        // Assigned separately because `json!` would copy the tree.
        entry["fieldsV1"] = self.fields.to_fields_v1();
        if !self.subresource.is_empty() {
            entry["subresource"] = json!(self.subresource);
        }
        if !self.time.is_empty() {
            entry["time"] = json!(self.time);
        }
        entry
    }
}

/// Decodes all entries. Returns `None` if any is malformed.
pub(super) fn decode(entries: &[Value]) -> Option<Vec<ManagerEntry>> {
    entries.iter().map(ManagerEntry::from_value).collect()
}

/// Encodes the nonempty entries, ordered by operation (`Apply` first) and then by time.
pub(super) fn encode(mut entries: Vec<ManagerEntry>) -> Vec<Value> {
    entries.retain(|entry| !entry.fields.is_empty());
    sort(&mut entries);
    entries.iter().map(ManagerEntry::to_value).collect()
}

/// Merges the oldest `Update` entries into one bucket per API version until the limit is met.
pub(super) fn cap(entries: &mut Vec<ManagerEntry>) {
    sort(entries);
    let mut updates = entries.iter().filter(|entry| entry.operation == Operation::Update).count();
    let bucket_of = |entry: &ManagerEntry| (entry.api_version.clone(), entry.subresource.clone());
    let ancient = entries.iter().enumerate().rev().filter(|(_, entry)| entry.manager == ANCIENT_MANAGER);
    let mut buckets: BTreeMap<_, usize> = ancient.map(|(at, entry)| (bucket_of(entry), at)).collect();
    for at in 0..entries.len() {
        if updates <= UPDATE_MANAGERS_MAX {
            break;
        }
        let entry = &mut entries[at];
        if entry.operation == Operation::Apply || entry.manager == ANCIENT_MANAGER {
            continue;
        }
        let bucket = *buckets.entry(bucket_of(entry)).or_insert(at);
        if bucket == at {
            entry.manager = ANCIENT_MANAGER.into();
            continue;
        }
        let (fields, time) = (std::mem::take(&mut entry.fields), entry.time.clone());
        entries[bucket].fields.add(&fields);
        entries[bucket].time = time;
        updates -= 1;
    }
    entries.retain(|entry| !entry.fields.is_empty());
}

fn sort(entries: &mut [ManagerEntry]) {
    entries.sort_by(|a, b| {
        (a.operation, &a.time, &a.manager, &a.api_version, &a.subresource).cmp(&(
            b.operation,
            &b.time,
            &b.manager,
            &b.api_version,
            &b.subresource,
        ))
    });
}
