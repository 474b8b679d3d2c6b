//! YAML serialization whose size is linear in that of the JSON form. Block style indents every line, which
//! enlarges deeply nested data a hundredfold, so such data is written in flow style.

use serde_json::Value;

/// Levels of indentation for each byte of content above which a value is written in flow style.
const DEPTH_PER_BYTE_MAX: usize = 4;
/// Levels of indentation that are always acceptable.
const INDENTATION_ALLOWED: usize = 16 * 1024;

/// Serializes a value as a YAML document.
pub(crate) fn yaml(value: &Value) -> String {
    if fits_block_style(value) { block(value) } else { flow(value) }
}

/// Serializes a value as one item of a YAML sequence.
pub(crate) fn yaml_item(value: Value) -> String {
    if fits_block_style(&value) { block(&Value::Array(vec![value])) } else { format!("- {}", flow(&value)) }
}

fn block(value: &Value) -> String {
    yaml_serde::to_string(value).expect("invariant: a JSON value is valid YAML")
}

/// JSON is flow style, except that YAML forbids some characters and takes others for line breaks.
fn flow(value: &Value) -> String {
    let mut text = String::new();
    for character in value.to_string().chars() {
        match character {
            '\u{7f}'..='\u{9f}' | '\u{2028}' | '\u{2029}' | '\u{feff}' | '\u{fffe}' | '\u{ffff}' => {
                text.push_str(&format!("\\u{:04x}", u32::from(character)));
            }
            _ => text.push(character),
        }
    }
    text + "\n"
}

fn fits_block_style(value: &Value) -> bool {
    let (mut bytes, mut indentation, mut pending) = (0, 0, vec![(value, 0)]);
    let mut count = |text: &str, depth: usize| {
        bytes += text.len() + 1;
        indentation += depth * (1 + text.matches(['\n', '\u{85}', '\u{2028}', '\u{2029}']).count());
    };
    while let Some((value, depth)) = pending.pop() {
        count(value.as_str().unwrap_or_default(), depth);
        pending.extend(value.as_array().into_iter().flatten().map(|item| (item, depth + 1)));
        for (key, field) in value.as_object().into_iter().flatten() {
            count(key, depth);
            pending.push((field, depth + 1));
        }
    }
    indentation <= INDENTATION_ALLOWED + DEPTH_PER_BYTE_MAX * bytes
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn nesting_does_not_amplify() {
        for leaf in [json!(vec![0; 5000]), json!("a\n".repeat(5000)), json!(["\u{85}\u{7f}", vec![0; 5000]])]
        {
            let value = (0..90).fold(leaf, |inner, _| json!({"a": inner}));
            let (document, item) = (yaml(&value), yaml_item(value.clone()));
            assert!(document.len().max(item.len()) < 2 * value.to_string().len());
            assert!(yaml_serde::from_str::<Value>(&document).expect("YAML") == value);
            assert!(yaml_serde::from_str::<Value>(&item).expect("YAML")[0] == value);
        }
        assert_eq!(yaml(&json!({"a": {"b": 1}})), "a:\n  b: 1\n");
    }
}
