//! The `create` verb: POST to a collection.

use admission::Operation;
use apimachinery::object;
use axum::body::Body;
use http::StatusCode;
use registry::StoredObject;

use crate::audit::CreatedName;
use crate::handlers::admit::RequestAdmission;
use crate::handlers::decode;
use crate::handlers::scope::ResourceRequest;
use crate::response::HandlerResult;
use crate::response::encode::Encoder;

pub(crate) async fn create(resource: &ResourceRequest<'_>, body: Body) -> HandlerResult {
    let (server, kind) = (resource.server, resource.kind);
    let encoder = Encoder::new(resource.call, kind)?;
    let context = resource.context();
    let object = decode::body(resource, &kind.gvk, body).await?;
    decode::check_namespace(resource, &object)?;
    let admission_hook = RequestAdmission::new(resource, Operation::Create, None);
    let requested_name = object::name(&object).to_owned();
    let stored =
        server.registry.create(&context, kind, resource.namespace(), object, &admission_hook).await?;
    let mut response = encoder.object(StatusCode::CREATED, &stored).await?;
    if server.audit.is_some() {
        let name = if requested_name.is_empty() { generated_name(&stored) } else { requested_name };
        response.extensions_mut().insert(CreatedName(name));
    }
    Ok(response)
}

fn generated_name(stored: &StoredObject) -> String {
    stored.to_untyped_value().map(|object| object::name(&object).to_owned()).unwrap_or_default()
}
