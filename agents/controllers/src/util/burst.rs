//! Limits the actions that one sync plans for one workload. The upstream counterpart is `BurstReplicas` in
//! `pkg/controller/replicaset`.
//!
//! A spec asks for any number of copies of a template of any size, so both the number of actions and the memory
//! they hold are limited. Later syncs plan the rest.

use serde_json::Value;

use crate::framework::action::Action;
use crate::util::pod::BURST_REPLICAS;

/// The estimated memory at which a burst is full. [`BURST_REPLICAS`] typical pods fit.
const BYTES_MAX: usize = 8 << 20;
/// The smallest allocation of a non-empty JSON object, which dominates the size of most specs.
const OBJECT_BYTES: usize = 640;

/// A bounded list of actions. It always accepts the first action, so every sync makes progress.
#[derive(Debug, Default)]
pub struct Burst {
    actions: Vec<Action>,
    bytes: usize,
}

impl Burst {
    /// Returns as many of `actions` as fit in one burst. The others are never built.
    pub fn of(actions: impl IntoIterator<Item = Action>) -> Vec<Action> {
        let mut burst = Burst::default();
        burst.extend(actions);
        burst.into_actions()
    }

    /// Returns whether further actions are left to a later sync.
    pub fn is_full(&self) -> bool {
        self.actions.len() >= BURST_REPLICAS || self.bytes >= BYTES_MAX
    }

    /// Returns whether there are no actions.
    pub fn is_empty(&self) -> bool {
        self.actions.is_empty()
    }

    /// Builds and adds an action, unless the burst is full.
    pub fn push(&mut self, action: impl FnOnce() -> Action) {
        self.extend(std::iter::once_with(action));
    }

    /// Takes actions from `actions` until the burst is full.
    pub fn extend(&mut self, actions: impl IntoIterator<Item = Action>) {
        let mut actions = actions.into_iter();
        while !self.is_full()
            && let Some(action) = actions.next()
        {
            if let Action::Create { object, .. }
            | Action::CreateNew { object, .. }
            | Action::Update { object, .. }
            | Action::Patch { patch: object, .. } = &action
            {
                self.bytes += footprint(object);
            }
            self.actions.push(action);
        }
    }

    /// Returns the actions in the order in which they were added.
    pub fn into_actions(self) -> Vec<Action> {
        self.actions
    }
}

/// Estimates the memory that a value holds. The depth is bounded by the schema of the object.
fn footprint(value: &Value) -> usize {
    size_of::<Value>()
        + match value {
            Value::String(text) => text.len(),
            Value::Array(items) => items.iter().map(footprint).sum(),
            Value::Object(fields) => {
                let field =
                    |(name, value): (&String, &Value)| size_of::<String>() + name.len() + footprint(value);
                OBJECT_BYTES + fields.iter().map(field).sum::<usize>()
            }
            Value::Null | Value::Bool(_) | Value::Number(_) => 0,
        }
}
