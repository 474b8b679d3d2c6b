//! Serves `/openapi/v2`. The upstream counterpart is `k8s.io/kube-openapi/pkg/handler`.
//!
//! The document describes every kind, including those of extension API servers, so it is encoded once per version of
//! its sources and format, and by one request at a time.

use std::sync::Arc;

use apimachinery::{ApiError, GroupVersion};
use axum::body::Body;
use bytes::Bytes;
use http::header::ACCEPT;
use http::{HeaderMap, Response};
use kinds::{Catalog, openapi};
use tokio::sync::Mutex;

use crate::response::document::Document;

const PROTOBUF_TYPE: &str = "application/com.github.proto-openapi.spec.v2.v1.0+protobuf";

/// The JSON documents of the extension API servers.
type Extensions = Vec<(GroupVersion, Bytes)>;

/// An encoded document, with the generation of its catalog and its other sources.
type Cached = Option<(u64, Extensions, Document)>;

/// The latest documents: JSON, then protobuf.
#[derive(Default)]
pub(crate) struct OpenApiV2(Arc<Mutex<[Cached; 2]>>);

impl OpenApiV2 {
    pub(crate) async fn serve(
        &self,
        catalog: Arc<Catalog>,
        extensions: Extensions,
        headers: &HeaderMap,
    ) -> Result<Response<Body>, ApiError> {
        let accepted = headers.get(ACCEPT).and_then(|value| value.to_str().ok()).unwrap_or_default();
        let is_protobuf =
            accepted.split(',').next().is_some_and(|first| first.contains("proto-openapi.spec.v2"));
        // The blocking task holds the lock, so a client that gives up cannot start a second one.
        let mut cached = Arc::clone(&self.0).lock_owned().await;
        let document = tokio::task::spawn_blocking(move || {
            let slot = &mut cached[usize::from(is_protobuf)];
            slot.take_if(|(generation, merged, _)| {
                *generation < catalog.generation() || *merged != extensions
            });
            let build =
                || (catalog.generation(), extensions.clone(), encode(&catalog, &extensions, is_protobuf));
            slot.get_or_insert_with(build).2.clone()
        });
        Ok(document.await.map_err(ApiError::internal)?.respond(headers))
    }
}

fn encode(catalog: &Catalog, extensions: &Extensions, is_protobuf: bool) -> Document {
    let mut document = openapi::v2(catalog);
    for (version, json) in extensions {
        let other = apimachinery::decode::from_slice(json);
        if !other.is_ok_and(|(other, _)| openapi::merge_v2(&mut document, version, other)) {
            tracing::warn!(%version, "ignoring invalid OpenAPI v2 document of extension API server");
        }
    }
    if is_protobuf {
        Document::new(PROTOBUF_TYPE, openapi::v2_protobuf(&document))
    } else {
        Document::json(&document)
    }
}
