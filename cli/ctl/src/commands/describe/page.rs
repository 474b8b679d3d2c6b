//! The text of a description, and the parts that all kinds share.

use apimachinery::json::{fields, go_text, items, text};
use jiff::Timestamp;
use serde_json::Value;

use crate::printers::diff::LAST_APPLIED;
use crate::printers::event::{age, interval, last_seen};
use crate::printers::table::align_tabs;
use crate::selection::controller;

/// The width from which an annotation gets lines of its own, and to which those are cut.
const ANNOTATION_WIDTH: usize = 140;
/// Metadata that the heading shows, or that nobody reads.
const OMITTED: [&str; 5] = ["name", "namespace", "labels", "annotations", "managedFields"];

/// Lines whose cells end in tabs.
pub(super) struct Page {
    aligned: String,
    pending: String,
    /// The time from which ages are counted.
    pub(super) now: Timestamp,
}

impl Page {
    pub(super) fn new(now: Timestamp) -> Page {
        Page { aligned: String::new(), pending: String::new(), now }
    }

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
        self.annotations(0, metadata);
    }

    pub(super) fn annotations(&mut self, level: usize, metadata: &Value) {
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
        let shown = fields(&metadata["annotations"]).filter(|(key, _)| *key != LAST_APPLIED);
        self.list(level, "Annotations", shown.map(annotation));
    }

    pub(super) fn heading(&mut self, metadata: &Value) {
        self.field(0, "Name", text(&metadata["name"]));
        self.field(0, "Namespace", text(&metadata["namespace"]));
    }

    /// Adds the name, the namespace if there is one, the labels and the annotations.
    pub(super) fn metadata(&mut self, object: &Value) {
        self.optional(0, "Name", &object["metadata"]["name"]);
        self.optional(0, "Namespace", &object["metadata"]["namespace"]);
        self.labels_and_annotations(&object["metadata"]);
    }

    pub(super) fn field_or(&mut self, level: usize, label: &str, value: &Value, absent: &str) {
        self.field(level, label, if value.is_null() { absent.to_owned() } else { go_text(value) });
    }

    pub(super) fn boolean(&mut self, level: usize, label: &str, value: &Value) {
        let word = value.as_bool().map(|is_set| if is_set { "True" } else { "False" });
        self.field(level, label, word.unwrap_or("<unset>"));
    }

    /// Adds a time unless it is absent.
    pub(super) fn time(&mut self, level: usize, label: &str, value: &Value) {
        if let Some(time) = time(value) {
            self.field(level, label, time);
        }
    }

    /// Adds the entries of a map under a label, unless it is absent.
    pub(super) fn map(&mut self, level: usize, label: &str, map: &Value) {
        if map.is_object() {
            self.line(level, format_args!("{label}:"));
            fields(map).for_each(|(key, value)| self.optional(level + 1, key, value));
        }
    }

    /// Adds the underlined header of a table.
    pub(super) fn columns(&mut self, level: usize, names: &[&str]) {
        self.line(level, names.join("\t"));
        // kubectl gives this column of a claim the same underline as its counterpart in a Node.
        let width = |name: &str| if name == "LastProbeTime" { "LastHeartbeatTime".len() } else { name.len() };
        self.line(level, joined(names.iter().map(|name| "-".repeat(width(name))), "\t"));
    }

    /// Adds a table of the object's conditions, if it has any. Each column is named after a field. As in kubectl,
    /// the values of the first `padded` columns end with a space, and a missing time is shown as Go's zero time.
    pub(super) fn conditions(&mut self, object: &Value, columns: &[&str], padded: usize) {
        let conditions = items(&object["status"]["conditions"]);
        if !conditions.is_empty() {
            self.line(0, "Conditions:");
            self.columns(1, columns);
        }
        for condition in conditions {
            let cells = columns.iter().enumerate().map(|(index, column)| {
                let value = &condition[column[..1].to_lowercase() + &column[1..]];
                let cell = if column.ends_with("Time") {
                    time(value).unwrap_or_else(|| "Mon, 01 Jan 0001 00:00:00 +0000".to_owned())
                } else {
                    text(value).to_owned()
                };
                if index < padded { cell + " " } else { cell }
            });
            self.line(1, joined(cells, "\t"));
        }
    }

    pub(super) fn phase(&mut self, object: &Value) {
        match text(&object["metadata"]["deletionTimestamp"]).parse() {
            Ok(due) => self.field(0, "Status", format!("Terminating (lasts {})", age(Some(due), self.now))),
            Err(_) => self.field(0, "Status", text(&object["status"]["phase"])),
        }
    }

    pub(super) fn controller(&mut self, object: &Value) {
        if let Some(owner) = controller(object) {
            self.field(0, "Controlled By", format_args!("{}/{}", text(&owner["kind"]), text(&owner["name"])));
        }
    }

    /// Adds all fields of an object as a tree.
    pub(super) fn generic(&mut self, object: &Value) {
        self.heading(&object["metadata"]);
        self.labels_and_annotations(&object["metadata"]);
        let mut rest = object.clone();
        for field in OMITTED {
            crate::json_pointer::remove(&mut rest, &format!("/metadata/{field}"));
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

    pub(super) fn events(&mut self, events: &[Value]) {
        if events.is_empty() {
            return self.field(0, "Events", "<none>");
        }
        self.aligned += &align_tabs(&std::mem::take(&mut self.pending));
        self.line(0, "Events:\n  Type\tReason\tAge\tFrom\tMessage\n  ----\t------\t----\t----\t-------");
        let mut events: Vec<&Value> = events.iter().collect();
        events.sort_by_key(|event| last_seen(event));
        for event in events {
            let age = interval(event, self.now);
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

    /// Returns the text with its tabs.
    pub(super) fn unaligned(self) -> String {
        self.aligned + &self.pending
    }

    pub(super) fn finish(self) -> String {
        self.aligned + &align_tabs(&self.pending)
    }
}

pub(super) fn or_none(text: String) -> String {
    if text.is_empty() { "<none>".to_owned() } else { text }
}

pub(super) fn joined(values: impl Iterator<Item = String>, separator: &str) -> String {
    or_none(values.collect::<Vec<_>>().join(separator))
}

pub(super) fn commas(list: &Value) -> String {
    joined(items(list).iter().map(go_text), ",")
}

/// Formats an RFC 3339 timestamp in the local time zone.
pub(super) fn time(value: &Value) -> Option<String> {
    let time: Timestamp = text(value).parse().ok()?;
    Some(time.to_zoned(jiff::tz::TimeZone::system()).strftime("%a, %d %b %Y %H:%M:%S %z").to_string())
}

/// Turns a field name such as `apiVersion` into `API Version`. Keys such as `app.kubernetes.io/name` stay.
pub(super) fn label(name: &str) -> String {
    if !name.chars().all(|it| it.is_alphabetic() || it == '-') {
        return name.to_owned();
    }
    let characters: Vec<char> = name.chars().collect();
    let is_boundary = |a: char, b: char| a == '-' || b == '-' || (a.is_lowercase() && b.is_uppercase());
    let mut words = Vec::new();
    for word in characters.chunk_by(|a, b| !is_boundary(*a, *b)) {
        let word: String = word[0].to_uppercase().chain(word[1..].iter().copied()).collect();
        let is_acronym = matches!(word.as_str(), "Api" | "Url" | "Uid" | "Guid");
        words.push(if is_acronym { word.to_uppercase() } else { word });
    }
    words.join(" ")
}
