//! Pod template hashing. The upstream counterpart is `ComputeHash` in `pkg/controller`.

use client::k8s_openapi::api::core::v1::PodTemplateSpec;
use serde_json::json;

/// Returns a label-safe hash of a template. A different `collisions` count yields a different hash.
///
/// The hash may change between releases, so controllers compare templates and never recompute it for a
/// lookup.
pub fn template_hash(template: &PodTemplateSpec, collisions: Option<i32>) -> String {
    let mut text = json!(template).to_string();
    if let Some(collisions) = collisions {
        text += &collisions.to_string();
    }
    hash(text.as_bytes())
}

/// Returns the 32-bit FNV-1a hash, encoded without vowels so that it cannot spell words.
pub fn hash(bytes: &[u8]) -> String {
    const LETTERS: &[u8; 27] = b"bcdfghjklmnpqrstvwxz2456789";
    let number =
        bytes.iter().fold(0x811c_9dc5_u32, |hash, byte| (hash ^ u32::from(*byte)).wrapping_mul(0x0100_0193));
    number.to_string().bytes().map(|digit| char::from(LETTERS[usize::from(digit) % LETTERS.len()])).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_support::typed;

    #[test]
    fn hashes_differ_by_template_and_by_collision() {
        let template =
            |name: &str| -> PodTemplateSpec { typed(json!({"metadata": {"labels": {"app": name}}})) };
        let one = template_hash(&template("a"), None);
        assert_eq!(one, template_hash(&template("a"), None));
        assert_ne!(one, template_hash(&template("b"), None));
        assert_ne!(one, template_hash(&template("a"), Some(1)));
    }
}
