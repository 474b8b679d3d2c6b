//! Masks the values of known Secrets, whatever they look like.

use std::collections::BTreeSet;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;

use crate::MASK;

/// Shorter values, such as `true` or `5432`, occur in too much unrelated text.
const VALUE_BYTES_MIN: usize = 6;
/// Reports cut long values short, so this much of the start of a value is masked even without the rest.
const START_BYTES: usize = 24;

/// The values of Secrets, in the forms in which programs print them.
#[derive(Clone, Default)]
pub struct SecretValues {
    forms: BTreeSet<String>,
}

impl SecretValues {
    /// Remembers the `data` of a Secret.
    pub fn add_secret(&mut self, secret: &Value) {
        let Some(data) = secret["data"].as_object() else { return };
        for encoded in data.values().filter_map(Value::as_str) {
            self.add_value(&STANDARD.decode(encoded).unwrap_or_default());
        }
    }

    /// Remembers a value in Base64, as a quoted string, and line by line.
    pub fn add_value(&mut self, value: &[u8]) {
        let text = String::from_utf8_lossy(value);
        let quoted = Value::from(text.as_ref()).to_string();
        let mut forms = vec![STANDARD.encode(value), quoted.trim_matches('"').to_owned()];
        forms.extend(text.lines().map(|line| line.trim().to_owned()));
        self.forms.extend(forms.into_iter().filter(|form| form.len() >= VALUE_BYTES_MIN));
    }

    /// Replaces every known value in `text`.
    pub fn mask(&self, text: &mut String) {
        // All values are found before any is replaced, because one may contain another.
        let mut found = Vec::new();
        for form in &self.forms {
            for (start, _) in text.match_indices(&form[..form.ceil_char_boundary(START_BYTES)]) {
                let common = text[start..].bytes().zip(form.bytes()).take_while(|(a, b)| a == b).count();
                found.push((start, text.floor_char_boundary(start + common)));
            }
        }
        found.sort_unstable();
        let (mut masked, mut position) = (String::new(), 0);
        for (start, end) in found {
            if start >= position {
                masked.push_str(&text[position..start]);
                masked.push_str(MASK);
            }
            position = position.max(end);
        }
        *text = masked + &text[position..];
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_masked_when_encoded_quoted_nested_or_cut() {
        let mut secrets = SecretValues::default();
        for value in
            ["hunter2", "a hunter2 b", "say \"größe\"\nsecond line", "abcdefghijklmnopqrstuvwxyz0123", "true"]
        {
            secrets.add_secret(&serde_json::json!({"data": {"key": STANDARD.encode(value)}}));
        }
        for form in [
            "aHVudGVyMg==",
            "a hunter2 b",
            r#"say \"größe\"\nsecond line"#,
            "second line",
            "abcdefghijklmnopqrstuvwxyz",
        ] {
            let mut text = format!("true: {form}…");
            secrets.mask(&mut text);
            assert_eq!(text, "true: REDACTED…");
        }
    }
}
