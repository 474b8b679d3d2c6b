//! The documents under `/openapi/v3`. The upstream counterpart is `k8s.io/kube-openapi/pkg/handler3`.
//!
//! Building a document takes megabytes, and every user may ask for one. So they are built one at a time, and kept
//! until the catalog changes.

use std::sync::Arc;

use apimachinery::{ApiError, GroupVersion};
use component_base::{Cache, Keep};
use kinds::{Catalog, openapi};
use serde_json::Value;
use tokio::sync::Mutex;

use crate::response::document::Document;

/// The total size of the cached documents.
const CACHED_BYTES_MAX: usize = 16 << 20;

/// The encoded documents.
pub(crate) struct OpenApiV3 {
    /// By path, with the generation of the catalog that they describe.
    documents: Arc<Cache<String, (u64, Document)>>,
    building: Arc<Mutex<()>>,
}

impl Default for OpenApiV3 {
    fn default() -> OpenApiV3 {
        OpenApiV3 {
            documents: Arc::new(Cache::new(CACHED_BYTES_MAX, Keep::Reused)),
            building: Arc::default(),
        }
    }
}

impl OpenApiV3 {
    /// Returns the document at a path such as `apis/apps/v1`, or fails with 404.
    pub(crate) async fn get(&self, catalog: Arc<Catalog>, path: String) -> Result<Document, ApiError> {
        let building = Arc::clone(&self.building).lock_owned().await;
        if let Some((generation, document)) = self.documents.get(&path)
            && generation >= catalog.generation()
        {
            return Ok(document);
        }
        let documents = Arc::clone(&self.documents);
        // The blocking task holds the lock, so a client that gives up cannot start a second one.
        let built = tokio::task::spawn_blocking(move || {
            let _building = building;
            let document = Document::json(&build(&catalog, &path)?);
            documents.insert(path, (catalog.generation(), document.clone()), document.bytes());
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
