//! Fields that field selectors can match, in addition to `metadata.name` and `metadata.namespace`.
//!
//! The upstream counterparts are the `GetAttrs` functions in `pkg/registry` and `selectableFields` of a
//! CustomResourceDefinition (KEP-4358).

use serde_json::Value;

/// A field selector label and the location of its value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SelectableField {
    label: String,
    path: String,
    fallback_path: Option<String>,
    default: String,
}

impl SelectableField {
    /// Creates a field whose label is its dotted path, such as `spec.nodeName`.
    pub fn new(label: &str) -> Self {
        Self { label: label.to_owned(), path: label.to_owned(), fallback_path: None, default: String::new() }
    }

    /// Reads the value from a dotted path that differs from the label.
    #[must_use]
    pub fn with_path(self, path: &str) -> Self {
        Self { path: path.to_owned(), ..self }
    }

    /// Reads the value from a second dotted path if the first is absent or empty.
    #[must_use]
    pub fn with_fallback_path(self, path: &str) -> Self {
        Self { fallback_path: Some(path.to_owned()), ..self }
    }

    /// Sets the value of an absent field, which is otherwise the empty string.
    #[must_use]
    pub fn with_default(self, default: &str) -> Self {
        Self { default: default.to_owned(), ..self }
    }

    /// Returns the label that selectors use.
    pub fn label(&self) -> &str {
        &self.label
    }

    /// Returns the field's value in `object` as a string.
    pub fn value(&self, object: &Value) -> String {
        let read = |path: &str| match path.split('.').try_fold(object, |value, name| value.get(name)) {
            Some(Value::String(text)) => text.clone(),
            Some(Value::Number(number)) => number.to_string(),
            Some(Value::Bool(flag)) => flag.to_string(),
            _ => self.default.clone(),
        };
        match (read(&self.path), &self.fallback_path) {
            (value, Some(fallback)) if value.is_empty() => read(fallback),
            (value, _) => value,
        }
    }
}
