//! The configuration file as a bundle has it.

use std::collections::BTreeMap;

use redact::{MASK, is_secret_name};
use serde_json::Value;

/// Returns the settings of a configuration file, without comments and credentials.
pub(super) fn redacted(yaml: &str) -> String {
    // The error could quote the file.
    let Ok(settings) = yaml_serde::from_str::<Option<BTreeMap<String, Value>>>(yaml) else {
        return "# The file is not valid YAML.\n".to_owned();
    };
    let line = |(name, value): (String, Value)| {
        let value = value.to_string();
        // A value may be a flag of another command.
        let is_secret = is_secret_name(&name) || is_secret_name(&value) || name.contains("key");
        format!("{name}: {}\n", if is_secret { MASK } else { &value })
    };
    settings.into_iter().flatten().map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_lose_credentials_and_comments() {
        let yaml = "#token: hunter2\ntoken: >\n  hunter2\nname: a\nworker-arg: [--token, hunter2]\n";
        assert_eq!(redacted(yaml), "name: \"a\"\ntoken: REDACTED\nworker-arg: REDACTED\n");
        assert!(!redacted("token: [hunter2").contains("hunter2"));
    }
}
