//! Serves `/openapi/v2`. The upstream counterpart is `k8s.io/kube-openapi/pkg/handler`.
//!
//! The document describes every kind, so it is encoded once per catalog and format, and by one request at a time.

use std::sync::Arc;

use apimachinery::ApiError;
use axum::body::Body;
use http::header::ACCEPT;
use http::{HeaderMap, Response};
use kinds::{Catalog, openapi};
use tokio::sync::Mutex;

use crate::discovery::Document;

const PROTOBUF_TYPE: &str = "application/com.github.proto-openapi.spec.v2.v1.0+protobuf";

/// An encoded document and the generation of its catalog.
type Cached = Option<(u64, Document)>;

/// The latest documents: JSON, then protobuf.
#[derive(Default)]
pub(crate) struct OpenApiV2(Arc<Mutex<[Cached; 2]>>);

impl OpenApiV2 {
    pub(crate) async fn serve(
        &self,
        catalog: Arc<Catalog>,
        headers: &HeaderMap,
    ) -> Result<Response<Body>, ApiError> {
        let accepted = headers.get(ACCEPT).and_then(|value| value.to_str().ok()).unwrap_or_default();
        let is_protobuf =
            accepted.split(',').next().is_some_and(|first| first.contains("proto-openapi.spec.v2"));
        // The blocking task holds the lock, so a client that gives up cannot start a second one.
        let mut cached = Arc::clone(&self.0).lock_owned().await;
        let document = tokio::task::spawn_blocking(move || {
            let slot = &mut cached[usize::from(is_protobuf)];
            slot.take_if(|(generation, _)| *generation < catalog.generation());
            slot.get_or_insert_with(|| (catalog.generation(), encode(&catalog, is_protobuf))).1.clone()
        });
        Ok(document.await.map_err(ApiError::internal)?.respond(headers))
    }
}

fn encode(catalog: &Catalog, is_protobuf: bool) -> Document {
    let document = openapi::v2(catalog);
    if is_protobuf {
        Document::new(PROTOBUF_TYPE, openapi::v2_protobuf(&document))
    } else {
        Document::json(&document)
    }
}
