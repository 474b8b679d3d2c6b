//! What plugins say beside yes and no.

use std::collections::BTreeMap;

/// Warnings for the client and notes for the audit log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Diagnostics {
    /// In the order of the plugins.
    pub warnings: Vec<String>,
    /// Annotations of the audit event.
    pub audit: BTreeMap<String, String>,
}

impl Diagnostics {
    pub(crate) fn warn(&mut self, text: String) {
        self.warnings.push(text);
    }

    /// Notes something of PodSecurity's, whose annotations upstream keeps under one prefix.
    pub(crate) fn note(&mut self, name: &str, text: String) {
        self.audit.insert(format!("pod-security.kubernetes.io/{name}"), text);
    }
}
