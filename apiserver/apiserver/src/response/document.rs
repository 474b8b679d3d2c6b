//! Responses that clients may cache: the discovery and OpenAPI documents.

use std::hash::{DefaultHasher, Hash, Hasher};

use axum::body::Body;
use http::header::{ETAG, HeaderValue, IF_NONE_MATCH, VARY};
use http::{HeaderMap, Response, StatusCode};
use serde_json::Value;

use crate::response;

/// An encoded document and its ETag.
#[derive(Clone)]
pub(crate) struct Document {
    content_type: &'static str,
    body: bytes::Bytes,
    etag: String,
}

impl Document {
    pub(crate) fn new(content_type: &'static str, body: Vec<u8>) -> Document {
        let mut hasher = DefaultHasher::new();
        body.hash(&mut hasher);
        Document { content_type, body: body.into(), etag: format!("\"{:016X}\"", hasher.finish()) }
    }

    pub(crate) fn json(value: &Value) -> Document {
        Document::new(
            "application/json",
            serde_json::to_vec(value).expect("invariant: a JSON value serializes"),
        )
    }

    pub(crate) fn bytes(&self) -> usize {
        self.body.len()
    }

    /// Returns the document, or 304 if the client has it.
    pub(crate) fn respond(self, headers: &HeaderMap) -> Response<Body> {
        let mut response = if headers.get(IF_NONE_MATCH).is_some_and(|known| *known == self.etag) {
            let mut response = Response::new(Body::empty());
            *response.status_mut() = StatusCode::NOT_MODIFIED;
            response
        } else {
            response::bytes(StatusCode::OK, self.content_type, self.body)
        };
        if let Ok(etag) = HeaderValue::from_str(&self.etag) {
            response.headers_mut().insert(ETAG, etag);
        }
        response.headers_mut().insert(VARY, HeaderValue::from_static("Accept"));
        response
    }
}
