//! Fields of features whose gates are off in a default Kubernetes cluster. Upstream's strategies drop them in
//! their `dropDisabledFields` functions, unless the stored object already uses them.

use serde_json::Value;

/// The path of a disabled field. Lists along it are traversed item by item.
#[derive(Clone, Debug)]
pub(crate) struct DisabledField(Vec<&'static str>);

impl DisabledField {
    /// Creates the field at the dotted `path` below `parent`. A segment that ends in `?` names an object that
    /// is dropped too if the field was all it held.
    pub(crate) fn new(parent: &'static str, path: &'static str) -> Self {
        Self(parent.split('.').chain(path.split('.')).filter(|name| !name.is_empty()).collect())
    }

    /// Removes the field from `new`, unless `old` has it.
    pub(crate) fn drop_from(&self, new: &mut Value, old: Option<&Value>) {
        if is_present(new, &self.0) && !old.is_some_and(|old| is_present(old, &self.0)) {
            remove(new, &self.0);
        }
    }
}

fn is_present(value: &Value, path: &[&str]) -> bool {
    match (value, path) {
        (_, []) => !value.is_null(),
        (Value::Array(items), _) => items.iter().any(|item| is_present(item, path)),
        (_, [name, rest @ ..]) => {
            value.get(name.trim_end_matches('?')).is_some_and(|child| is_present(child, rest))
        }
    }
}

fn remove(value: &mut Value, path: &[&str]) {
    match (value, path) {
        (Value::Array(items), _) => items.iter_mut().for_each(|item| remove(item, path)),
        (Value::Object(fields), [segment, rest @ ..]) => {
            let name = segment.trim_end_matches('?');
            let Some(child) = fields.get_mut(name).filter(|child| is_present(child, rest)) else { return };
            remove(child, rest);
            if rest.is_empty() || (name != *segment && crate::json::is_zero(child)) {
                fields.remove(name);
            }
        }
        _ => {}
    }
}
