//! The text of a description, and the parts that all kinds share.

use jiff::Timestamp;
use kinds::table::human_duration;
use serde_json::Value;

use crate::api::{fields, text};
use crate::printers::diff::LAST_APPLIED;
use crate::printers::go_text;
use crate::printers::table::align_tabs;

/// The width from which an annotation gets lines of its own, and to which those are cut.
const ANNOTATION_WIDTH: usize = 140;
/// Metadata that the heading shows, or that nobody reads.
const OMITTED: [&str; 5] = ["name", "namespace", "labels", "annotations", "managedFields"];

/// Lines whose cells end in tabs.
#[derive(Default)]
pub(super) struct Page {
    aligned: String,
    pending: String,
}

impl Page {
    pub(super) fn line(&mut self, level: usize, text: impl std::fmt::Display) {
        self.pending += &format!("{}{text}\n", "  ".repeat(level));
    }

    pub(super) fn field(&mut self, level: usize, label: &str, value: impl std::fmt::Display) {
        self.line(level, format_args!("{label}:\t{value}"));
    }

    /// Adds a field unless it is absent.
    pub(super) fn optional(&mut self, level: usize, label: &str, value: &Value) {
        if !value.is_null() {
            self.field(level, label, go_text(value));
        }
    }

    /// Adds a field with one value on each line.
    pub(super) fn list(&mut self, level: usize, label: &str, values: impl Iterator<Item = String>) {
        let values: Vec<String> = values.collect();
        self.field(level, label, if values.is_empty() { "<none>".to_owned() } else { values.join("\n\t") });
    }

    pub(super) fn labels(&mut self, level: usize, label: &str, labels: &Value) {
        self.list(level, label, fields(labels).map(|(key, value)| format!("{key}={}", text(value))));
    }

    pub(super) fn labels_and_annotations(&mut self, metadata: &Value) {
        self.labels(0, "Labels", &metadata["labels"]);
        let annotation = |(key, value): (&String, &Value)| {
            let value = text(value).strip_suffix('\n').unwrap_or(text(value));
            if key.len() + value.len() + 2 <= ANNOTATION_WIDTH && !value.contains('\n') {
                return format!("{key}: {value}");
            }
            let cut = |line: &str| match line.char_indices().nth(ANNOTATION_WIDTH - 2) {
                Some((end, _)) => format!("\n\t  {}...", &line[..end]),
                None => format!("\n\t  {line}"),
            };
            format!("{key}:{}", value.split('\n').map(cut).collect::<String>())
        };
        self.list(
            0,
            "Annotations",
            fields(&metadata["annotations"]).filter(|(key, _)| *key != LAST_APPLIED).map(annotation),
        );
    }

    pub(super) fn heading(&mut self, metadata: &Value) {
        self.field(0, "Name", text(&metadata["name"]));
        self.field(0, "Namespace", text(&metadata["namespace"]));
    }

    /// Adds all fields of an object as a tree.
    pub(super) fn generic(&mut self, object: &Value) {
        self.heading(&object["metadata"]);
        self.labels_and_annotations(&object["metadata"]);
        let mut rest = object.clone();
        for field in OMITTED {
            crate::api::remove(&mut rest, &format!("/metadata/{field}"));
        }
        self.tree(0, &rest);
    }

    pub(super) fn tree(&mut self, level: usize, value: &Value) {
        match value {
            Value::Object(fields) => {
                for (name, field) in fields {
                    if field.is_object() || field.is_array() {
                        self.line(level, format_args!("{}:", label(name)));
                        self.tree(level + 1, field);
                    } else {
                        self.field(level, &label(name), go_text(field));
                    }
                }
            }
            Value::Array(items) => items.iter().for_each(|item| self.tree(level, item)),
            scalar => self.line(level, go_text(scalar)),
        }
    }

    pub(super) fn events(&mut self, events: &[Value], now: Timestamp) {
        if events.is_empty() {
            return self.field(0, "Events", "<none>");
        }
        self.aligned += &align_tabs(&std::mem::take(&mut self.pending));
        self.line(0, "Events:\n  Type\tReason\tAge\tFrom\tMessage\n  ----\t------\t----\t----\t-------");
        let time = |event: &Value, pointers: &[&str]| {
            pointers.iter().find_map(|pointer| event.pointer(pointer)?.as_str()?.parse::<Timestamp>().ok())
        };
        let last = |event: &Value| time(event, &["/series/lastObservedTime", "/lastTimestamp", "/eventTime"]);
        let age = |time: Option<Timestamp>| {
            time.map_or_else(
                || "<unknown>".to_owned(),
                |time| human_duration(now.duration_since(time).as_secs()),
            )
        };
        let mut events: Vec<&Value> = events.iter().collect();
        events.sort_by_key(|event| last(event));
        for event in events {
            let first = age(time(event, &["/eventTime", "/firstTimestamp"]));
            let age = match event["series"]["count"].as_u64().or(event["count"].as_u64()) {
                Some(count @ 2..) => format!("{} (x{count} over {first})", age(last(event))),
                _ => first,
            };
            let source = event["source"]["component"].as_str().unwrap_or(text(&event["reportingComponent"]));
            let part = event["involvedObject"]["fieldPath"]
                .as_str()
                .map(|path| format!("{path}: "))
                .unwrap_or_default();
            let [kind, reason, message] =
                ["type", "reason", "message"].map(|field| text(&event[field]).trim());
            self.line(1, format_args!("{kind}\t{reason}\t{age}\t{source}\t{part}{message}"));
        }
    }

    pub(super) fn finish(self) -> String {
        self.aligned + &align_tabs(&self.pending)
    }
}

/// Turns a field name such as `apiVersion` into `API Version`. Keys such as `app.kubernetes.io/name` stay.
pub(super) fn label(name: &str) -> String {
    if !name.chars().all(|it| it.is_alphabetic() || it == '-') {
        return name.to_owned();
    }
    let mut words: Vec<String> = Vec::new();
    let mut previous = ' ';
    for character in name.chars() {
        let starts_word = previous == ' '
            || previous == '-'
            || character == '-'
            || (character.is_uppercase() && previous.is_lowercase());
        match words.last_mut().filter(|_| !starts_word) {
            Some(word) => word.push(character),
            None => words.push(character.to_uppercase().collect()),
        }
        previous = character;
    }
    let is_acronym = |word: &str| matches!(word, "Api" | "Url" | "Uid" | "Guid");
    words
        .iter()
        .map(|word| if is_acronym(word) { word.to_uppercase() } else { word.clone() })
        .collect::<Vec<_>>()
        .join(" ")
}
