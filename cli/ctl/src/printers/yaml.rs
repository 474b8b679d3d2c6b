//! YAML in kubectl's layout. Kubernetes reads YAML 1.1, in which `yes` is a boolean, so a YAML 1.2 library would
//! leave strings unquoted that do not survive `get -o yaml | apply -f -`.

use serde_json::Value;

/// The column after which kubectl breaks a line at the next space.
const FOLD_COLUMN: usize = 80;

/// Formats a value as a YAML document.
pub fn to_string(value: &Value) -> String {
    let mut text = String::new();
    write(value, 0, usize::MAX, &mut text);
    text
}

/// Formats a value as a YAML document in which long strings are folded as kubectl folds them.
pub(crate) fn folded(value: &Value) -> String {
    let mut text = String::new();
    write(value, 0, FOLD_COLUMN, &mut text);
    text
}

/// Writes a scalar. Beyond `width`, a single space becomes a line break, which is read as a space again.
fn write_folded(scalar: &str, indent: usize, width: usize, out: &mut String) {
    let mut column = out.chars().rev().take_while(|it| *it != '\n').count();
    let quote = usize::from(scalar.starts_with(['"', '\'']));
    for (at, character) in scalar.char_indices() {
        let is_inner_space = character == ' ' && at > quote && at + 1 + quote < scalar.len();
        if is_inner_space
            && column > width
            && !scalar[..at].ends_with(' ')
            && !scalar[at + 1..].starts_with(' ')
        {
            *out += &format!("\n{}", " ".repeat(indent));
            column = indent;
        } else {
            out.push(character);
            column += 1;
        }
    }
    out.push('\n');
}

/// Returns what keys are sorted by: punctuation comes first, then numbers by size, then letters.
fn key_order(key: &str) -> Vec<(bool, usize, &[u8])> {
    let runs = key.as_bytes().chunk_by(|a, b| a.is_ascii_digit() && b.is_ascii_digit());
    runs.map(|run| (run[0].is_ascii_alphabetic(), if run[0].is_ascii_digit() { run.len() } else { 0 }, run))
        .collect()
}

/// Writes a value whose first line has already been indented by `indent`.
fn write(value: &Value, indent: usize, width: usize, out: &mut String) {
    let margin = |at: usize| " ".repeat(if at == 0 { 0 } else { indent });
    match value {
        Value::Object(fields) if !fields.is_empty() => {
            let mut fields = Vec::from_iter(fields);
            fields.sort_by_cached_key(|(name, _)| key_order(name));
            for (at, (name, field)) in fields.into_iter().enumerate() {
                *out += &format!("{}{}:", margin(at), scalar(name));
                let (is_block, inner) = match field {
                    Value::Object(fields) => (!fields.is_empty(), indent + 2),
                    Value::Array(items) => (!items.is_empty(), indent),
                    _ => (false, indent + 2),
                };
                *out += &if is_block { format!("\n{}", " ".repeat(inner)) } else { " ".to_owned() };
                write(field, inner, width, out);
            }
        }
        Value::Array(items) if !items.is_empty() => {
            for (at, item) in items.iter().enumerate() {
                *out += &(margin(at) + "- ");
                write(item, indent + 2, width, out);
            }
        }
        Value::String(text) if indent > 0 && fits_literal_block(text) => {
            *out += if text.ends_with('\n') { "|\n" } else { "|-\n" };
            for line in text.lines() {
                *out += &format!("{}{line}\n", margin(line.len()));
            }
        }
        Value::String(text) => write_folded(&scalar(text), indent, width, out),
        _ => *out += &format!("{value}\n"),
    }
}

fn needs_escape(character: char) -> bool {
    character.is_control()
        || crate::terminal::is_unsafe(character)
        || matches!(character, '\u{2028}' | '\u{2029}' | '\u{feff}' | '\u{fffe}' | '\u{ffff}')
}

fn fits_literal_block(text: &str) -> bool {
    text.contains('\n')
        && !text.starts_with(char::is_whitespace)
        && !text.ends_with("\n\n")
        && !text.lines().any(|line| line.ends_with(' '))
        && !text.contains(|character| character != '\n' && needs_escape(character))
}

fn scalar(text: &str) -> String {
    if text.contains(needs_escape) {
        let escape =
            |it: char| if needs_escape(it) { format!("\\u{:04X}", it as u32) } else { it.to_string() };
        return Value::from(text).to_string().chars().map(escape).collect();
    }
    let is_indicator = |it: char| "#,[]{}&*!|>'\"%@` ".contains(it);
    let has_syntax = text.starts_with(is_indicator)
        || ["- ", "? ", "---", "..."].iter().any(|prefix| text.starts_with(prefix))
        || text.ends_with([':', ' '])
        || text.contains(": ")
        || text.contains(" #")
        || matches!(text, "-" | "?");
    let is_date = text.get(..10).is_some_and(|date| date.parse::<jiff::civil::Date>().is_ok());
    let is_base_60 = text.contains(':')
        && text.starts_with(|it: char| it.is_ascii_digit())
        && text.chars().all(|it| it.is_ascii_digit() || it == ':')
        && text
            .split(':')
            .skip(1)
            .all(|digit| digit.len() <= 2 && digit.parse::<u8>().is_ok_and(|it| it < 60));
    let is_special = matches!(&*text.to_lowercase(), "<<" | ".inf" | "-.inf" | "+.inf" | ".nan");
    if has_syntax {
        format!("'{}'", text.replace('\'', "''"))
    } else if is_date || is_base_60 || is_special || !apimachinery::yaml::is_plain_string(text) {
        // It would be read as another type.
        Value::from(text).to_string()
    } else {
        text.to_owned()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn every_string_survives_a_round_trip() {
        let pieces =
            ["", "yes", "1", "0x1", "a", " ", "\n", "\t", "'", "\"", ": ", " #", "-", "\u{85}", "\x1b", "<<"];
        for (first, second) in pieces.iter().flat_map(|first| pieces.map(|second| (first, second))) {
            for text in pieces.map(|third| format!("{first}{second}{third}")) {
                let value = json!({"a": [text, [text], {&text: text}], "b": {}, "c": {"d": text}, "e": format!("{} {text} x", "x".repeat(80))});
                let yaml = folded(&value);
                assert_eq!(apimachinery::yaml::parse(yaml.as_bytes()), Ok(value), "{yaml}");
            }
        }
        assert_eq!(
            to_string(&json!(["2", "", "yes", "2024-01-02T03:04:05Z", "*", "a: b", "-", "1.2.3"])),
            "- \"2\"\n- \"\"\n- \"yes\"\n- \"2024-01-02T03:04:05Z\"\n- '*'\n- 'a: b'\n- '-'\n- 1.2.3\n"
        );
        assert_eq!(
            to_string(&json!({"a": [{"b": "x\ny\n", "c": []}]})),
            "a:\n- b: |\n    x\n    y\n  c: []\n"
        );
    }
}
