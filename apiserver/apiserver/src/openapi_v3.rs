//! The documents under `/openapi/v3`. The upstream counterpart is `k8s.io/kube-openapi/pkg/handler3`.
//!
//! Building a document takes megabytes, and every user may ask for one. So they are built one at a time, and kept
//! until the catalog changes.

use std::collections::HashMap;
use std::sync::Arc;

use apimachinery::{ApiError, GroupVersion};
use kinds::{Catalog, openapi};
use serde_json::Value;
use tokio::sync::Mutex;

use crate::discovery::Document;

/// The size of the cached documents above which they are dropped.
const CACHED_BYTES_MAX: usize = 16 << 20;

/// The encoded documents of the latest catalog.
#[derive(Default)]
pub(crate) struct OpenApiV3(Arc<Mutex<Cached>>);

#[derive(Default)]
struct Cached {
    generation: u64,
    by_path: HashMap<String, Document>,
}

impl OpenApiV3 {
    /// Returns the document at a path such as `apis/apps/v1`, or fails with 404.
    pub(crate) async fn get(&self, catalog: Arc<Catalog>, path: String) -> Result<Document, ApiError> {
        let mut cached = Arc::clone(&self.0).lock_owned().await;
        if cached.generation < catalog.generation() {
            *cached = Cached { generation: catalog.generation(), by_path: HashMap::new() };
        }
        if let Some(document) = cached.by_path.get(&path) {
            return Ok(document.clone());
        }
        // The blocking task holds the lock, so a client that gives up cannot start a second one.
        let built = tokio::task::spawn_blocking(move || {
            let document = Document::json(&build(&catalog, &path)?);
            if cached.by_path.values().map(Document::bytes).sum::<usize>() > CACHED_BYTES_MAX {
                cached.by_path.clear();
            }
            if cached.generation == catalog.generation() {
                cached.by_path.insert(path, document.clone());
            }
            Some(document)
        });
        built.await.map_err(ApiError::internal)?.ok_or_else(ApiError::no_such_path)
    }
}

fn build(catalog: &Catalog, path: &str) -> Option<Value> {
    match path.split('/').collect::<Vec<_>>()[..] {
        ["api", version] => openapi::v3(catalog, &GroupVersion::new("", version)),
        ["apis", group, version] => openapi::v3(catalog, &GroupVersion::new(group, version)),
        _ => openapi::v3_of_endpoint(path),
    }
}

#[cfg(test)]
mod tests {
    use http::HeaderMap;
    use http_body_util::BodyExt;

    use super::*;

    #[tokio::test]
    async fn concurrent_requests_share_one_document() {
        let (cache, catalog) = (OpenApiV3::default(), Catalog::builtin());
        let get = async || {
            let path = "apis/coordination.k8s.io/v1".to_owned();
            let document = cache.get(Arc::clone(&catalog), path).await.expect("a served group-version");
            let frame = document.respond(&HeaderMap::new()).into_body().frame().await.expect("a frame");
            frame.expect("no error").into_data().expect("data")
        };
        let (first, second) = tokio::join!(get(), get());
        assert_eq!(first.as_ptr(), second.as_ptr());
    }
}
