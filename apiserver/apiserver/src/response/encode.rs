//! Encoding of objects, lists and watch events in the negotiated format: full objects, `Table` or
//! `PartialObjectMetadata`. The upstream counterpart is
//! `k8s.io/apiserver/pkg/endpoints/handlers/response.go`.
//!
//! Plain JSON in the storage version is copied from the stored bytes. All other formats decode the object.

use std::sync::Arc;

use apimachinery::{ApiError, object};
use axum::body::Body;
use http::{Response, StatusCode};
use jiff::Timestamp;
use kinds::Kind;
use registry::{ListPage, StoredObject, WatchEvent};
use serde_json::{Value, json};
use store_api::Revision;
use tokio_util::task::AbortOnDropHandle;

use crate::flow_control::{Account, LARGE_BYTES, Pool, Reservation};
use crate::request::call::ApiCall;
use crate::request::negotiate::{Encoding, Format, View};
use crate::response::{self, HandlerResult};

/// Number and size of the list items decoded and converted in one batch. The task yields to the runtime between
/// batches.
const DECODE_BATCH: usize = 64;
const DECODE_BATCH_BYTES: usize = 128 * 1024;
/// How many times faster stored bytes are copied than decoded.
const COPY_SPEEDUP: usize = 256;
/// Approximate maximum size of a batch of watch events written as one chunk.
pub(crate) const CHUNK_BYTES: usize = 64 * 1024;

/// The `includeObject` parameter: how much of each object a Table row embeds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum IncludeObject {
    None,
    Metadata,
    Object,
}

/// Encoder for the response to one request.
#[derive(Clone, Debug)]
pub(crate) struct Encoder {
    kind: Arc<Kind>,
    account: Arc<Account>,
    format: Format,
    include: IncludeObject,
    now: Timestamp,
}

impl Encoder {
    pub(crate) fn new(call: &ApiCall, kind: &Arc<Kind>) -> Result<Encoder, ApiError> {
        let include = match call.query.get("includeObject").unwrap_or_default() {
            "" | "Metadata" => IncludeObject::Metadata,
            "None" => IncludeObject::None,
            "Object" => IncludeObject::Object,
            other => {
                return Err(ApiError::bad_request(format!("unrecognized includeObject value: {other:?}")));
            }
        };
        Ok(Encoder {
            kind: Arc::clone(kind),
            account: Arc::clone(&call.account),
            format: call.format()?,
            include,
            now: call.now,
        })
    }

    /// Sets the time relative to which Table cells show ages.
    pub(crate) fn set_now(&mut self, now: Timestamp) {
        self.now = now;
    }

    /// Returns whether stored bytes can be copied to the response without decoding.
    fn splices(&self) -> bool {
        self.format == Format::JSON && self.kind.gvk == self.kind.storage
    }

    /// Encodes a stored object.
    pub(crate) async fn object(&self, code: StatusCode, stored: &StoredObject) -> HandlerResult {
        if self.splices() {
            let mut out = Vec::with_capacity(stored.body().len() + 128);
            stored.write_json(&self.kind.api_version(), &self.kind.gvk.kind, &mut out);
            out.push(b'\n');
            return Ok(response::bytes(code, "application/json", out));
        }
        let value = registry::decode(&self.kind, stored).await?;
        Ok(self.value(code, value))
    }

    /// Encodes a decoded object.
    pub(crate) fn value(&self, code: StatusCode, value: Value) -> Response<Body> {
        let value = match self.format.view {
            View::Full => value,
            View::Metadata => partial(&value),
            View::Table => {
                let metadata = json!({"resourceVersion": object::resource_version(&value)});
                self.table(metadata, vec![self.row(value)], true)
            }
        };
        response::value(code, &value, self.format.encoding)
    }

    /// Encodes one page of a list.
    pub(crate) async fn list(&self, page: &ListPage) -> HandlerResult {
        let mut metadata = json!({"resourceVersion": page.revision.to_string()});
        if let Some(token) = &page.continue_token {
            metadata["continue"] = json!(token);
        }
        if let Some(remaining) = page.remaining {
            metadata["remainingItemCount"] = json!(remaining);
        }
        let bytes: usize = page.items.iter().map(|item| item.body().len()).sum();
        if self.splices() {
            return self
                .account
                .run(bytes / COPY_SPEEDUP, async { Ok(self.spliced_list(&metadata, &page.items)) })
                .await;
        }
        self.account.run(bytes, self.decoded_list(metadata, &page.items)).await
    }

    /// Encodes a list item by item, because decoded objects are many times larger than their bytes.
    async fn decoded_list(&self, metadata: Value, mut items: &[StoredObject]) -> HandlerResult {
        let (mut envelope, field) = match self.format.view {
            View::Table => (self.table(metadata, Vec::new(), true), "rows"),
            View::Metadata => (
                json!({"kind": "PartialObjectMetadataList", "apiVersion": "meta.k8s.io/v1", "metadata": metadata}),
                "items",
            ),
            View::Full => (
                json!({"kind": self.kind.list_kind, "apiVersion": self.kind.api_version(), "metadata": metadata}),
                "items",
            ),
        };
        if items.is_empty() {
            envelope[field] = json!([]);
            return Ok(response::value(StatusCode::OK, &envelope, self.format.encoding));
        }
        envelope.as_object_mut().map(|fields| fields.remove(field));
        let mut out = match self.format.encoding {
            Encoding::Json => {
                let mut out = envelope.to_string();
                out.pop();
                format!("{out},\"{field}\":[")
            }
            Encoding::Yaml => format!("{}{field}:\n", response::yaml(&envelope)),
        };
        while !items.is_empty() {
            let mut bytes = 0;
            let fitting = items.iter().take(DECODE_BATCH).take_while(|item| {
                bytes += item.body().len();
                bytes <= DECODE_BATCH_BYTES
            });
            let (batch, rest) = items.split_at(fitting.count().max(1));
            items = rest;
            for mut value in registry::decode_all(&self.kind, batch).await? {
                let item = match self.format.view {
                    View::Table => self.row(value),
                    View::Metadata => partial(&value),
                    View::Full => {
                        object::clear_type_meta(&mut value);
                        value
                    }
                };
                match self.format.encoding {
                    Encoding::Json => out.extend([item.to_string().as_str(), ","]),
                    Encoding::Yaml => out.push_str(&response::yaml(&Value::Array(vec![item]))),
                }
            }
            if !items.is_empty() {
                tokio::task::yield_now().await;
            }
        }
        Ok(match self.format.encoding {
            Encoding::Json => {
                out.pop();
                response::bytes(StatusCode::OK, "application/json", out + "]}\n")
            }
            Encoding::Yaml => response::bytes(StatusCode::OK, "application/yaml", out),
        })
    }

    /// Reserves memory for the response that lists `page`, or fails with 429.
    pub(crate) async fn reserve_list(&self, page: &ListPage) -> Result<(), ApiError> {
        let bytes: usize = page.items.iter().map(|item| item.body().len()).sum();
        self.account.reserve_response(bytes).await
    }

    /// Encodes a watch event as one line. The memory of a large one stays reserved until the returned
    /// reservation is dropped.
    pub(crate) async fn event(
        &self,
        event: &WatchEvent,
        first: bool,
    ) -> Result<(Vec<u8>, Reservation), ApiError> {
        let bytes = match event {
            WatchEvent::Added(stored) | WatchEvent::Modified(stored) | WatchEvent::Deleted(stored) => {
                stored.body().len()
            }
            WatchEvent::Bookmark { .. } => 0,
        };
        let reserved = if bytes < CHUNK_BYTES { 0 } else { bytes };
        let memory = self.account.reserve(Pool::Events, reserved).await?;
        let mut line = Vec::new();
        if self.splices() || bytes <= LARGE_BYTES {
            self.append_event(event, first, &mut line).await?;
            return Ok((line, memory));
        }
        // In a task, because the connection stops polling a watch that its client does not read.
        let (encoder, event) = (self.clone(), event.clone());
        let task = tokio::spawn(async move {
            encoder.account.run(bytes, encoder.append_event(&event, first, &mut line)).await?;
            Ok((line, memory))
        });
        AbortOnDropHandle::new(task).await.map_err(ApiError::internal)?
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

    /// Appends a watch event to `out` as one line. In a Table watch, the `first` event includes the column
    /// definitions.
    async fn append_event(&self, event: &WatchEvent, first: bool, out: &mut Vec<u8>) -> Result<(), ApiError> {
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
        if self.format.view == View::Full && self.kind.gvk == self.kind.storage {
            out.extend_from_slice(b"{\"type\":\"");
            out.extend_from_slice(name.as_bytes());
            out.extend_from_slice(b"\",\"object\":");
            stored.write_json(&self.kind.api_version(), &self.kind.gvk.kind, out);
            out.extend_from_slice(b"}\n");
            return Ok(());
        }
        let value = registry::decode(&self.kind, stored).await?;
        let value = match self.format.view {
            View::Full => value,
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
            View::Full => json!({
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
        // Assigned separately because `json!` would clone the rows.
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

/// Appends the `ERROR` event that terminates a watch.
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

/// Encodes a `Status` or another document that has no Table or metadata form.
pub(crate) fn plain(call: &ApiCall, code: StatusCode, value: &Value) -> Response<Body> {
    let encoding = call.format().map_or(Encoding::Json, |format| format.encoding);
    response::value(code, value, encoding)
}

/// Builds the 201 `Status` that a binding or an eviction returns.
pub(crate) fn created(call: &ApiCall) -> Response<Body> {
    let status =
        json!({"kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Success", "code": 201});
    plain(call, StatusCode::CREATED, &status)
}
