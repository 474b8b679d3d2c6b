//! Conversion webhooks. The upstream counterpart is `k8s.io/apiextensions-apiserver/pkg/apiserver/conversion`.

use std::sync::Arc;
use std::time::Duration;

use apimachinery::{GroupVersionKind, object};
use async_trait::async_trait;
use kinds::{ConversionError, Converter};
use registry::{Environment, SystemEnvironment};
use serde_json::{Value, json};

use crate::webhook_client::{WebhookClient, WebhookConfig};

const TIMEOUT: Duration = Duration::from_secs(30);

/// Returns the converter for a CRD's `spec.conversion`, unless its strategy is `None`.
pub(super) fn webhook(client: &Arc<WebhookClient>, conversion: &Value) -> Option<Arc<dyn Converter>> {
    if conversion["strategy"] != "Webhook" {
        return None;
    }
    let versions = conversion["webhook"]["conversionReviewVersions"].as_array().into_iter().flatten();
    let version = versions.filter_map(Value::as_str).find(|version| matches!(*version, "v1" | "v1beta1"));
    Some(Arc::new(WebhookConverter {
        client: Arc::clone(client),
        config: WebhookConfig::from_client_config(&conversion["webhook"]["clientConfig"]),
        review_version: format!("apiextensions.k8s.io/{}", version.unwrap_or("v1")),
    }))
}

struct WebhookConverter {
    client: Arc<WebhookClient>,
    config: WebhookConfig,
    review_version: String,
}

#[async_trait]
impl Converter for WebhookConverter {
    async fn convert(
        &self,
        objects: Vec<Value>,
        target: &GroupVersionKind,
    ) -> Result<Vec<Value>, ConversionError> {
        let source = objects.first().map(object::api_version).unwrap_or_default().to_owned();
        self.review(objects, target).await.map_err(|reason| {
            ConversionError::Failed(format!(
                "conversion webhook for {source}, Kind={} failed: {reason}",
                target.kind
            ))
        })
    }
}

impl WebhookConverter {
    async fn review(&self, objects: Vec<Value>, target: &GroupVersionKind) -> Result<Vec<Value>, String> {
        let (uid, desired) = (SystemEnvironment.new_uid(), target.group_version().to_string());
        let mut review = json!({
            "apiVersion": self.review_version,
            "kind": "ConversionReview",
            "request": {"uid": uid, "desiredAPIVersion": desired},
        });
        review["request"]["objects"] = Value::Array(objects);
        let body = review.to_string().into_bytes();
        let reply =
            self.client.post_json(&self.config, body, TIMEOUT).await.map_err(|error| error.to_string())?;
        let (mut reply, _) = apimachinery::decode::from_slice(&reply).map_err(|error| error.to_string())?;
        // Only v1 requires the response to identify its request.
        if self.review_version.ends_with("/v1") {
            expect("apiVersion", &reply["apiVersion"], &self.review_version)?;
            expect("kind", &reply["kind"], "ConversionReview")?;
            expect("response.uid", &reply["response"]["uid"], &uid)?;
        }
        let result = &reply["response"]["result"];
        if let Some(message) = result["message"].as_str().filter(|_| result["status"] != "Success") {
            return Err(message.to_owned());
        }
        expect("response.result.status", &result["status"], "Success")?;
        let Some(Value::Array(converted)) = reply.pointer_mut("/response/convertedObjects").map(Value::take)
        else {
            return Err("response.convertedObjects is not a list".to_owned());
        };
        for object in &converted {
            expect("apiVersion of a converted object", &object["apiVersion"], &desired)?;
            expect("kind of a converted object", &object["kind"], &target.kind)?;
        }
        Ok(converted)
    }
}

fn expect(field: &str, found: &Value, wanted: &str) -> Result<(), String> {
    if found == wanted { Ok(()) } else { Err(format!("expected {field} to be {wanted:?}, got {found}")) }
}
