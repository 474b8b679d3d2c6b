//! ComponentStatuses, which are computed for each request. The upstream counterpart is
//! `pkg/registry/core/componentstatus`.

use apimachinery::{ApiError, object};
use axum::body::Body;
use http::{Request, StatusCode};
use registry::StoredObject;
use serde_json::{Value, json};
use store_api::Revision;

use crate::handlers::get::selectors;
use crate::handlers::scope::ResourceRequest;
use crate::response::HandlerResult;
use crate::response::encode::Encoder;
use crate::response::items::Items;
use crate::state::ServerState;

/// Serves `get` and `list`.
pub(super) async fn read(resource: &ResourceRequest<'_>, _: Request<Body>) -> HandlerResult {
    let encoder = Encoder::new(resource.call, resource.kind)?;
    let mut statuses = statuses(resource.server).await;
    if resource.call.info.verb == "get" {
        let found = statuses.iter().find(|status| object::name(status) == resource.name());
        let found =
            found.ok_or_else(|| ApiError::not_found(&resource.kind.group_resource(), resource.name()))?;
        return encoder.object(StatusCode::OK, &StoredObject::new(found, Revision(0))).await;
    }
    let (labels, fields) = selectors(&resource.call.query)?;
    statuses.retain(|status| {
        labels.matches_object(status)
            && fields.matches(|field| (field == "metadata.name").then(|| object::name(status)))
    });
    let items = statuses.iter().map(|status| StoredObject::new(status, Revision(0))).collect();
    encoder.list(json!({}), Items::held(items)).await
}

/// Returns the components under upstream's names. The scheduler and the controllers run under the leader lease.
async fn statuses(server: &ServerState) -> Vec<Value> {
    let store = server.readiness.quorum().await.err().map(|error| error.to_string());
    let lease = match server.store.leader_lease() {
        // Without a quorum, the lease cannot be renewed.
        Some(_) => store.as_deref(),
        None => Some("no master holds the leader lease"),
    };
    vec![status("controller-manager", lease), status("etcd-0", store.as_deref()), status("scheduler", lease)]
}

fn status(name: &str, problem: Option<&str>) -> Value {
    let condition = match problem {
        None => json!({"type": "Healthy", "status": "True", "message": "ok"}),
        Some(problem) => {
            json!({"type": "Healthy", "status": "False", "message": format!("{problem}; run `xebec status`")})
        }
    };
    json!({"metadata": {"name": name}, "conditions": [condition]})
}
