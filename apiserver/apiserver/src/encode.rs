//! Objects, lists and events in the form that the client asked for.
//!
//! Plain JSON of a stored version copies the stored bytes; every other form decodes.

use apimachinery::{ApiError, object};
use axum::body::Body;
use http::{Response, StatusCode};
use jiff::Timestamp;
use kinds::Kind;
use registry::{ListPage, StoredObject, WatchEvent};
use serde_json::{Value, json};
use store_api::Revision;

use crate::call::Call;
use crate::negotiate::{Encoding, Format, View};
use crate::response::{self, Answer};

/// So many objects of a list are decoded before others get their turn: a few milliseconds.
const DECODED_MAX: usize = 64;

/// How much of each object a Table carries beside its cells.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum IncludeObject {
    None,
    Metadata,
    Object,
}

/// The form of one answer.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Encoder {
    kind: &'static Kind,
    format: Format,
    include: IncludeObject,
    now: Timestamp,
}

impl Encoder {
    pub(crate) fn new(call: &Call, kind: &'static Kind) -> Result<Encoder, ApiError> {
        let include = match call.query.get("includeObject").unwrap_or_default() {
            "" | "Metadata" => IncludeObject::Metadata,
            "None" => IncludeObject::None,
            "Object" => IncludeObject::Object,
            other => {
                return Err(ApiError::bad_request(format!("unrecognized includeObject value: {other:?}")));
            }
        };
        Ok(Encoder { kind, format: call.format()?, include, now: call.now })
    }

    /// The same form, with ages as of `now`.
    pub(crate) fn at(self, now: Timestamp) -> Encoder {
        Encoder { now, ..self }
    }

    /// Whether the stored bytes can be copied.
    fn splices(&self) -> bool {
        self.format == Format::JSON && self.kind.gvk == self.kind.storage
    }

    /// One object.
    pub(crate) fn object(&self, code: StatusCode, stored: &StoredObject) -> Answer {
        if self.splices() {
            let mut out = Vec::with_capacity(stored.body().len() + 128);
            stored.write_json(&self.kind.api_version(), &self.kind.gvk.kind, &mut out);
            out.push(b'\n');
            return Ok(response::bytes(code, "application/json", out));
        }
        let value = registry::decode(self.kind, stored)?;
        Ok(self.value(code, value))
    }

    /// One decoded object.
    pub(crate) fn value(&self, code: StatusCode, value: Value) -> Response<Body> {
        let value = match self.format.view {
            View::Whole => value,
            View::Metadata => partial(&value),
            View::Table => {
                let metadata = json!({"resourceVersion": object::resource_version(&value)});
                self.table(metadata, vec![self.row(value)], true)
            }
        };
        response::value(code, &value, self.format.encoding)
    }

    /// A page of a collection.
    pub(crate) async fn list(&self, page: &ListPage) -> Answer {
        let mut metadata = json!({"resourceVersion": page.revision.to_string()});
        if let Some(token) = &page.continue_token {
            metadata["continue"] = json!(token);
        }
        if let Some(remaining) = page.remaining {
            metadata["remainingItemCount"] = json!(remaining);
        }
        if self.splices() {
            return Ok(self.spliced_list(&metadata, &page.items));
        }
        let mut items = Vec::with_capacity(page.items.len());
        for (index, item) in page.items.iter().enumerate() {
            let mut value = registry::decode(self.kind, item)?;
            // Decoded objects take many times the room of their bytes: of each only what is shown is kept.
            items.push(match self.format.view {
                View::Table => self.row(value),
                View::Metadata => partial(&value),
                View::Whole => {
                    object::clear_type_meta(&mut value);
                    value
                }
            });
            if (index + 1).is_multiple_of(DECODED_MAX) {
                tokio::task::yield_now().await;
            }
        }
        let (kind, api_version) = match self.format.view {
            View::Table => {
                let table = self.table(metadata, items, true);
                return Ok(response::value(StatusCode::OK, &table, self.format.encoding));
            }
            View::Metadata => ("PartialObjectMetadataList", "meta.k8s.io/v1".to_owned()),
            View::Whole => (self.kind.list_kind.as_str(), self.kind.api_version()),
        };
        let mut list = json!({"kind": kind, "apiVersion": api_version, "metadata": metadata});
        list["items"] = Value::Array(items);
        Ok(response::value(StatusCode::OK, &list, self.format.encoding))
    }

    fn spliced_list(&self, metadata: &Value, items: &[StoredObject]) -> Response<Body> {
        let size: usize = items.iter().map(|item| item.body().len() + 64).sum();
        let mut out = Vec::with_capacity(size + 256);
        out.extend_from_slice(b"{\"kind\":\"");
        out.extend_from_slice(self.kind.list_kind.as_bytes());
        out.extend_from_slice(b"\",\"apiVersion\":\"");
        out.extend_from_slice(self.kind.api_version().as_bytes());
        out.extend_from_slice(b"\",\"metadata\":");
        out.extend_from_slice(&object::canonical_bytes(metadata));
        out.extend_from_slice(b",\"items\":[");
        for (index, item) in items.iter().enumerate() {
            if index > 0 {
                out.push(b',');
            }
            item.write_item_json(&mut out);
        }
        out.extend_from_slice(b"]}\n");
        response::bytes(StatusCode::OK, "application/json", out)
    }

    /// Appends a watch event as a line. The first one of a Table carries the columns.
    pub(crate) fn event(&self, event: &WatchEvent, first: bool, out: &mut Vec<u8>) -> Result<(), ApiError> {
        let (name, stored) = match event {
            WatchEvent::Added(stored) => ("ADDED", stored),
            WatchEvent::Modified(stored) => ("MODIFIED", stored),
            WatchEvent::Deleted(stored) => ("DELETED", stored),
            WatchEvent::Bookmark { revision, initial_events_end } => {
                let object = self.bookmark(*revision, *initial_events_end);
                write_event("BOOKMARK", &object, out);
                return Ok(());
            }
        };
        if self.format.view == View::Whole && self.kind.gvk == self.kind.storage {
            out.extend_from_slice(b"{\"type\":\"");
            out.extend_from_slice(name.as_bytes());
            out.extend_from_slice(b"\",\"object\":");
            stored.write_json(&self.kind.api_version(), &self.kind.gvk.kind, out);
            out.extend_from_slice(b"}\n");
            return Ok(());
        }
        let value = registry::decode(self.kind, stored)?;
        let value = match self.format.view {
            View::Whole => value,
            View::Metadata => partial(&value),
            View::Table => {
                let metadata = json!({"resourceVersion": object::resource_version(&value)});
                self.table(metadata, vec![self.row(value)], first)
            }
        };
        write_event(name, &value, out);
        Ok(())
    }

    fn bookmark(&self, revision: Revision, initial_events_end: bool) -> Value {
        let mut metadata = json!({"resourceVersion": revision.to_string(), "creationTimestamp": null});
        if initial_events_end {
            metadata["annotations"] = json!({"k8s.io/initial-events-end": "true"});
        }
        match self.format.view {
            View::Whole => json!({
                "kind": self.kind.gvk.kind, "apiVersion": self.kind.api_version(), "metadata": metadata,
            }),
            View::Metadata => partial(&json!({"metadata": metadata})),
            View::Table => {
                let row = json!({"cells": [], "object": partial(&json!({"metadata": metadata}))});
                self.table(json!({"resourceVersion": revision.to_string()}), vec![row], false)
            }
        }
    }

    fn table(&self, metadata: Value, rows: Vec<Value>, with_columns: bool) -> Value {
        let columns = if with_columns {
            self.kind
                .columns()
                .iter()
                .map(|column| {
                    json!({
                        "name": column.name,
                        "type": column.column_type,
                        "format": column.format,
                        "description": column.description,
                        "priority": column.priority,
                    })
                })
                .collect()
        } else {
            Value::Null
        };
        let mut table = json!({
            "kind": "Table",
            "apiVersion": "meta.k8s.io/v1",
            "metadata": metadata,
            "columnDefinitions": columns,
        });
        // Moved, not copied as the macro would.
        table["rows"] = Value::Array(rows);
        table
    }

    fn row(&self, value: Value) -> Value {
        let cells = self.kind.cells(&value, self.now);
        let condition = self.kind.row_condition(&value);
        let object = match self.include {
            IncludeObject::None => Value::Null,
            IncludeObject::Metadata => partial(&value),
            IncludeObject::Object => value,
        };
        let mut row = json!({"cells": cells});
        if let Some(condition) = condition {
            row["conditions"] = json!([condition]);
        }
        if !object.is_null() {
            row["object"] = object;
        }
        row
    }
}

/// The line of an error that ends a watch.
pub(crate) fn error_event(error: &ApiError, out: &mut Vec<u8>) {
    write_event("ERROR", &error.to_status_value(), out);
}

fn write_event(name: &str, object: &Value, out: &mut Vec<u8>) {
    out.extend_from_slice(b"{\"type\":\"");
    out.extend_from_slice(name.as_bytes());
    out.extend_from_slice(b"\",\"object\":");
    out.extend_from_slice(&object::canonical_bytes(object));
    out.extend_from_slice(b"}\n");
}

fn partial(value: &Value) -> Value {
    json!({
        "kind": "PartialObjectMetadata",
        "apiVersion": "meta.k8s.io/v1",
        "metadata": value.get("metadata").cloned().unwrap_or_else(|| json!({})),
    })
}

/// A Status or another document that has only one form.
pub(crate) fn plain(call: &Call, code: StatusCode, value: &Value) -> Response<Body> {
    let encoding = call.format().map_or(Encoding::Json, |format| format.encoding);
    response::value(code, value, encoding)
}
