//! Unified diffs of objects.

use std::time::Duration;

use serde_json::{Value, json};
use similar::TextDiff;

use crate::json_pointer::remove;
use crate::terminal::{Color, Text};

/// The annotation in which client-side apply records the manifest.
pub(crate) const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";
const CONTEXT_LINES: usize = 3;
/// The time after which a diff that is not minimal will do.
const TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the unified diff of two objects as YAML, or an empty string if they are equal. `null` is an absent one.
pub(crate) fn unified(titles: Option<[&str; 2]>, versions: [&Value; 2]) -> String {
    let [before, after] =
        versions.map(|it| if it.is_null() { String::new() } else { super::yaml::to_string(it) });
    let diff = TextDiff::configure().timeout(TIMEOUT).diff_lines(&before, &after);
    let mut unified = diff.unified_diff();
    if let Some([before, after]) = titles {
        unified.header(before, after);
    }
    unified.context_radius(CONTEXT_LINES).to_string()
}

/// Returns a diff for display without being asked for the content: it has no bookkeeping fields, and shows of a
/// Secret only which values differ.
pub(crate) fn preview(before: &Value, after: &Value) -> String {
    let [before, after] = masked(before, after).map(|mut own| {
        for field in
            ["managedFields", "resourceVersion", &format!("annotations/{}", LAST_APPLIED.replace('/', "~1"))]
        {
            remove(&mut own, &format!("/metadata/{field}"));
        }
        if own["metadata"]["annotations"] == json!({}) {
            remove(&mut own, "/metadata/annotations");
        }
        own
    });
    unified(None, [&before, &after])
}

/// Replaces the values of two versions of a Secret, so that they show only which differ. Other objects stay as they are.
pub(crate) fn masked(before: &Value, after: &Value) -> [Value; 2] {
    if ![before, after].iter().any(|it| it["apiVersion"] == "v1" && it["kind"] == "Secret") {
        return [before.clone(), after.clone()];
    }
    [(before, after, "before"), (after, before, "after")].map(|(own, other, when)| {
        let mut own = own.clone();
        remove(&mut own, &format!("/metadata/annotations/{}", LAST_APPLIED.replace('/', "~1")));
        for (key, value) in own.get_mut("data").and_then(Value::as_object_mut).into_iter().flatten() {
            *value = if other["data"][key] == *value { "***".into() } else { format!("*** ({when})").into() };
        }
        own
    })
}

/// Colors a unified diff if standard output is a terminal.
pub(crate) fn colored(diff: &str) -> Text {
    let color = |line: &str| match line.as_bytes().first() {
        Some(b'+') => Some(Color::Green),
        Some(b'-') => Some(Color::Red),
        Some(b'@') => Some(Color::Cyan),
        _ => None,
    };
    let mut text = Text::default();
    for line in diff.lines() {
        text.push(color(line), line);
        text.push(None, "\n");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn diff_is_unified_and_empty_for_equal_objects() {
        let (before, after) = (json!({"k": 1, "l": 2}), json!({"k": 1, "l": 3}));
        let diff = unified(Some(["a\tx", "a\ty"]), [&before, &after]);
        assert_eq!(diff, "--- a\tx\n+++ a\ty\n@@ -1,2 +1,2 @@\n k: 1\n-l: 2\n+l: 3\n");
        assert_eq!(unified(Some(["a", "b"]), [&before, &before]), "");
    }

    #[test]
    fn preview_hides_the_values_of_a_secret() {
        let secret = |value: &str| {
            let metadata = json!({"annotations": {LAST_APPLIED: value}});
            json!({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "data": {"k": value}})
        };
        for before in [Value::Null, secret("hidden1")] {
            let diff = preview(&before, &secret("hidden2"));
            assert!(diff.contains("+  k: '*** (after)'") && !diff.contains("hidden"), "{diff}");
        }
    }
}
