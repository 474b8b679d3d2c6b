//! Response construction: serialization, `Status` errors, `Warning` headers, pretty-printing and compression.
//! The upstream counterpart is `k8s.io/apiserver/pkg/endpoints/handlers/responsewriters`.

pub(crate) mod delivery;
pub(crate) mod document;
pub(crate) mod encode;
pub(crate) mod encoding_cache;
pub(crate) mod items;
mod protobuf;
mod yaml;

use apimachinery::ApiError;
use axum::body::Body;
use bytes::Bytes;
use futures::{Stream, StreamExt};
use http::header::{
    ACCEPT_ENCODING, CACHE_CONTROL, CONTENT_LENGTH, CONTENT_TYPE, HeaderName, HeaderValue, RETRY_AFTER,
};
use http::{Request, Response, StatusCode};
use parking_lot::Mutex;
use serde_json::Value;
use tower::ServiceExt;
use tower_http::CompressionLevel;
use tower_http::compression::Compression;

pub(crate) use self::yaml::{yaml, yaml_item};
use crate::request::negotiate::{Encoding, Format};

/// The result of a request handler.
pub(crate) type HandlerResult = Result<Response<Body>, ApiError>;

/// Header that carries the request ID. The ID is echoed in the response and stored with each write.
pub(crate) const AUDIT_ID: HeaderName = HeaderName::from_static("audit-id");

/// Response extension that marks a list whose body is encoded as it is read. Its chunks end between items.
#[derive(Clone, Copy, Debug)]
struct StreamedList;

/// Builds the response for a list that is encoded as it is read.
fn streamed_list(
    content_type: &'static str,
    chunks: impl Stream<Item = Result<Vec<u8>, ApiError>> + Send + 'static,
) -> Response<Body> {
    let mut response = bytes(StatusCode::OK, content_type, Bytes::new());
    *response.body_mut() = Body::from_stream(chunks);
    response.extensions_mut().insert(StreamedList);
    response
}

/// Returns whether `response` is a list that is encoded as it is read.
pub(crate) fn is_streamed_list(response: &Response<Body>) -> bool {
    response.extensions().get::<StreamedList>().is_some()
}

/// Builds a response from a complete body.
pub(crate) fn bytes(code: StatusCode, content_type: &'static str, body: impl Into<Bytes>) -> Response<Body> {
    let mut response = Response::new(Body::from(body.into()));
    *response.status_mut() = code;
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-cache, private"));
    response
}

/// Returns the length of a response's body, or 0 if it is a stream of unknown length.
pub(crate) fn length(response: &Response<Body>) -> usize {
    http_body::Body::size_hint(response.body()).exact().and_then(|bytes| bytes.try_into().ok()).unwrap_or(0)
}

/// Builds a response by serializing `value`.
pub(crate) fn value(code: StatusCode, value: &Value, encoding: Encoding) -> Response<Body> {
    match encoding {
        Encoding::Json => {
            let mut body = serde_json::to_vec(value).expect("invariant: a JSON value serializes");
            body.push(b'\n');
            bytes(code, "application/json", body)
        }
        Encoding::Yaml => bytes(code, "application/yaml", yaml(value)),
    }
}

/// Builds a plain-text response.
pub(crate) fn text(code: StatusCode, body: impl Into<String>) -> Response<Body> {
    let mut response = bytes(code, "text/plain; charset=utf-8", body.into());
    response.headers_mut().insert("x-content-type-options", HeaderValue::from_static("nosniff"));
    response
}

/// Builds the `Status` response for an error.
pub(crate) fn error(error: &ApiError, format: Format) -> Response<Body> {
    let code = StatusCode::from_u16(error.code).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    let mut response = value(code, &error.to_status_value(), format.encoding);
    let seconds = error.details.as_ref().map_or(0, |details| details.retry_after_seconds);
    if seconds > 0 && matches!(error.code, 429 | 503) {
        response.headers_mut().insert(RETRY_AFTER, HeaderValue::from(seconds));
    }
    response
}

/// Minimum size of a compressed response, the same as upstream's. Compressing smaller ones adds more latency
/// than it saves.
const COMPRESSED_BYTES_MIN: u64 = 128 * 1024;

/// Limits on warnings, the same as upstream's. If the total exceeds the byte limit, each warning is truncated
/// and the excess is dropped, because clients reject very large headers.
const WARNINGS_BYTES_MAX: usize = 4096;
const WARNING_CHARS_MAX: usize = 256;

/// Adds a `Warning: 299 - "…"` header for each warning, escaping quotes and removing control characters.
pub(crate) fn add_warnings(response: &mut Response<Body>, warnings: &[String]) {
    let is_over_limit = warnings.iter().map(String::len).sum::<usize>() > WARNINGS_BYTES_MAX;
    let chars_max = if is_over_limit { WARNING_CHARS_MAX } else { usize::MAX };
    let mut bytes = 0;
    for text in warnings {
        let clean: String =
            text.chars().take(chars_max).map(|c| if c.is_control() { ' ' } else { c }).collect();
        bytes += clean.len();
        if bytes > WARNINGS_BYTES_MAX {
            break;
        }
        let clean = clean.replace('\\', "\\\\").replace('"', "\\\"");
        if let Ok(value) = HeaderValue::from_bytes(format!("299 - \"{clean}\"").as_bytes()) {
            response.headers_mut().append(http::header::WARNING, value);
        }
    }
}

/// Pretty-prints a JSON response. Streams other than lists, such as watches, are left unchanged.
pub(crate) async fn indented(response: Response<Body>) -> Response<Body> {
    let headers = response.headers();
    let is_json = headers.get(CONTENT_TYPE).is_some_and(|media_type| media_type == "application/json");
    let is_complete = http_body::Body::size_hint(response.body()).exact().is_some_and(|bytes| bytes > 0);
    if is_json && is_streamed_list(&response) {
        // After the first chunk, the position is inside the list object and its array.
        let indented = |(index, chunk): (usize, Result<Bytes, axum::Error>)| {
            chunk.map(|chunk| indent(&chunk, if index == 0 { 0 } else { 2 }))
        };
        return response.map(|body| Body::from_stream(body.into_data_stream().enumerate().map(indented)));
    }
    if !is_json || !is_complete {
        return response;
    }
    let (mut parts, body) = response.into_parts();
    parts.headers.remove(CONTENT_LENGTH);
    match axum::body::to_bytes(body, usize::MAX).await {
        Ok(json) => Response::from_parts(parts, Body::from(indent(&json, 0))),
        Err(failure) => error(&ApiError::internal(failure), Format::JSON),
    }
}

/// Maximum factor by which indentation may enlarge a response. Deep nesting could reach a hundred.
const INDENTED_GROWTH_MAX: usize = 8;

/// Indents valid, compact JSON without parsing it into a tree. JSON that would grow too much stays compact.
fn indent(json: &[u8], mut depth: usize) -> Vec<u8> {
    let mut out = Vec::with_capacity(json.len() * 2);
    let (mut in_text, mut is_escaped) = (false, false);
    let new_line = |out: &mut Vec<u8>, depth: usize| {
        out.push(b'\n');
        out.resize(out.len() + 2 * depth, b' ');
    };
    for (i, &byte) in json.iter().enumerate() {
        if out.len() > INDENTED_GROWTH_MAX * json.len().max(8) {
            return json.to_vec();
        }
        if in_text {
            in_text = is_escaped || byte != b'"';
            is_escaped = !is_escaped && byte == b'\\';
            out.push(byte);
            continue;
        }
        match byte {
            b'{' | b'[' => {
                out.push(byte);
                depth += 1;
                if !matches!(json.get(i + 1), Some(b'}' | b']')) {
                    new_line(&mut out, depth);
                }
            }
            b'}' | b']' => {
                depth = depth.saturating_sub(1);
                if !matches!(out.last(), Some(b'{' | b'[')) {
                    new_line(&mut out, depth);
                }
                out.push(byte);
            }
            b',' => {
                out.push(byte);
                new_line(&mut out, depth);
            }
            b':' => out.extend_from_slice(b": "),
            _ => {
                in_text = byte == b'"';
                out.push(byte);
            }
        }
    }
    out
}

/// Returns whether a response is worth compressing. Streams other than lists are not, because buffering would delay
/// their events.
pub(crate) fn is_compressible(response: &Response<Body>) -> bool {
    let exact = http_body::Body::size_hint(response.body()).exact();
    exact.is_some_and(|bytes| bytes >= COMPRESSED_BYTES_MIN) || is_streamed_list(response)
}

/// Compresses a response with gzip.
pub(crate) async fn compressed(response: Response<Body>) -> Response<Body> {
    let response = Mutex::new(response);
    let mut request = Request::new(());
    request.headers_mut().insert(ACCEPT_ENCODING, HeaderValue::from_static("gzip"));
    let service = tower::service_fn(move |_: Request<()>| {
        let response = std::mem::take(&mut *response.lock());
        std::future::ready(Ok::<_, !>(response))
    });
    let Ok(response) = Compression::new(service).quality(CompressionLevel::Fastest).oneshot(request).await;
    response.map(Body::new)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn indent_matches_serde_json_pretty_printing() {
        let object = json!({"a": {"b": [1, {"c": "x\\\" {[,: y"}], "d": {}, "e": []}, "f": null, "g": "\\"});
        let compact = object.to_string();
        let expected = serde_json::to_string_pretty(&object).expect("JSON");
        assert_eq!(String::from_utf8_lossy(&indent(compact.as_bytes(), 0)), expected);
    }
}
