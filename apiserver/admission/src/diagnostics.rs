//! Warnings and audit annotations produced during admission.

use std::collections::BTreeMap;

/// Warnings for the client and annotations for the audit log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Diagnostics {
    /// Warnings, in plugin order.
    pub warnings: Vec<String>,
    /// Annotations of the audit event.
    pub audit: BTreeMap<String, String>,
}

impl Diagnostics {
    /// Adds a warning for the client.
    pub fn warn(&mut self, text: String) {
        self.warnings.push(text);
    }
}
