//! Removes credentials from text. Xebec logs none, but other programs and operators' mistakes may.

use crate::MASK;

/// The beginnings of join tokens, recovery keys, JSON Web Tokens and AWS access key IDs.
const PREFIXES: [&str; 6] = ["xebec1.", "AGE-SECRET-KEY-", "xebec-recovery-", "eyJ", "AKIA", "ASIA"];
/// Parts of a name that announce a credential as its value.
const SECRET_NAMES: [&str; 10] = [
    "token",
    "secret",
    "passw",
    "credential",
    "signature",
    "authorization",
    "api_key",
    "api-key",
    "key-data",
    "recovery-key",
];
/// After these, runc quotes a container's variable and the kubelet a hook's output. Either may come from a Secret.
const QUOTATIONS: [&str; 2] = ["invalid environment variable", "hook_error"];
/// Marks an audit event, which names users and objects and can hold a whole Secret.
const AUDIT_EVENT: &str = "\"audit.k8s.io/v1\"";
/// A run of this many Base64 characters may be a key, also one whose PEM header is cut off.
const ENCODED_CHARS_MIN: usize = 40;

/// Masks what looks like a credential.
pub fn text(text: &str) -> String {
    let mut result = String::with_capacity(text.len());
    let mut is_in_key = false;
    for line in text.lines() {
        let has_marker = line.contains("PRIVATE KEY-----");
        if is_in_key || has_marker {
            is_in_key = !line.contains("-----END");
            result.push_str(MASK);
        } else if line.contains(AUDIT_EVENT) {
            result.push_str(MASK);
        } else {
            let quoted = QUOTATIONS.iter().filter_map(|marker| Some(line.find(marker)? + marker.len()));
            let start = quoted.chain(secret_value_start(line)).min();
            let (before, value) = line.split_at(start.unwrap_or(line.len()));
            result.extend(before.split_inclusive(is_separator).map(word));
            // There is no telling where the value ends.
            result.push_str(if value.is_empty() { "" } else { MASK });
        }
        result.push('\n');
    }
    if !text.ends_with('\n') {
        result.pop();
    }
    result
}

/// Returns whether a setting with this name is likely to hold a credential.
pub fn is_secret_name(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    SECRET_NAMES.iter().any(|secret| name.contains(secret))
}

fn is_name_char(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '-' || c == '_'
}

/// Returns the offset of the first value that follows `NAME=`, `NAME:`, `"NAME":`, `--NAME ` or `Bearer `.
fn secret_value_start(line: &str) -> Option<usize> {
    let mut start = 0;
    for (end, after) in line.match_indices(|c| !is_name_char(c)) {
        let (name, rest) = (&line[start..end], line[end..].trim_start_matches(['\\', '"', '\'', ' ']));
        start = end + after.len();
        let is_flag = after == " " && name.starts_with("--");
        // A module path such as `master::secrets_encryption:` is not a name.
        let is_assigned = rest.starts_with(['=', ':']) && !rest.starts_with("::");
        let is_module = line[..end - name.len()].ends_with("::");
        if name.eq_ignore_ascii_case("bearer")
            || (!is_module && (is_flag || is_assigned) && is_secret_name(name))
        {
            return Some(if is_assigned { line.len() - rest.len() + 1 } else { start });
        }
    }
    None
}

fn is_separator(c: char) -> bool {
    c.is_whitespace() || matches!(c, '"' | '\'' | '`')
}

/// Masks a word, which may end in a separator.
fn word(with_separator: &str) -> String {
    let word = with_separator.trim_end_matches(is_separator);
    let separator = &with_separator[word.len()..];
    if let Some((scheme, rest)) = word.split_once("://")
        && let Some((_, host)) = rest.rsplit_once('@')
    {
        return format!("{scheme}://{MASK}@{host}{separator}");
    }
    let has_prefix = PREFIXES.iter().any(|prefix| word.contains(prefix));
    let mut parts = word.split(|c: char| !c.is_ascii_alphanumeric() && c != '.');
    let mut runs = word.split(|c: char| !c.is_ascii_alphanumeric() && c != '+' && c != '/');
    if has_prefix || parts.any(is_bootstrap_token) || runs.any(is_encoded) {
        return format!("{MASK}{separator}");
    }
    with_separator.to_owned()
}

/// Recognizes `[a-z0-9]{6}.[a-z0-9]{16}`.
fn is_bootstrap_token(text: &str) -> bool {
    !text.contains(char::is_uppercase)
        && text
            .trim_end_matches('.')
            .split_once('.')
            .is_some_and(|(id, secret)| id.len() == 6 && secret.len() == 16 && !secret.contains('.'))
}

/// Tells Base64 from paths and hexadecimal IDs by its mix of characters.
fn is_encoded(run: &str) -> bool {
    let capitals = run.bytes().filter(u8::is_ascii_uppercase).count();
    run.len() >= ENCODED_CHARS_MIN && capitals >= run.len() / 5
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_are_masked() {
        for line in [
            "joining with xebec1.5d41c592.k3x9qa.hunter2",
            "unknown abcdef.hunter2hunter200.",
            "AGE-SECRET-KEY-1hunter2",
            "header eyJhbGciOi.hunter2.c2ln",
            "Authorization: Basic hunter2",
            "sent Bearer hunter2",
            "proxy=http://user:hunter2@proxy:3128 failed",
            "xebec worker --token hunter2 --name a",
            "AWS_SECRET_ACCESS_KEY=hunter2",
            r#"msg="{\"password\": \"a hunter2\"}""#,
            r#"runc create failed: invalid environment variable "DB=hunter2\x00""#,
            r#"{"apiVersion":"audit.k8s.io/v1","requestObject":{"data":{"db":"hunter2"}}}"#,
            r#"preStop hook failed pod=a/b hook_error="exit code 1: hunter2""#,
            "password = 'hunter2'",
            "https://bucket/object?X-Amz-Signature=hunter2",
            "-----BEGIN EC PRIVATE KEY-----\nhunter2\n-----END EC PRIVATE KEY-----",
            "MIGHAgEAMBMGByqGSM49AgEGCCqGSM49AwEHBG0wawIBAQQghunter2",
        ] {
            let redacted = text(&format!("{line}\nnext\n"));
            assert!(!redacted.contains("hunter2") && redacted.ends_with("\nnext\n"), "{redacted}");
        }
    }

    #[test]
    fn ordinary_lines_are_kept() {
        for line in [
            "INFO master::secrets_encryption: keys loaded count=2\n",
            "the join token has expired; create one with `xebec token create`\n",
            "sandbox=0f3c5a7e9b1d2f4a6c8e0b2d4f6a8c0e1a3b5c7d9e0f2a4b6c8d0e2f4a6b8c0d path=/var/lib/xebec/worker/pods\n",
            "ip saddr 10.244.0.0/16 accept comment \"größe\" https://10.0.0.1:6443/readyz\n",
        ] {
            assert_eq!(text(line), line);
        }
    }
}
