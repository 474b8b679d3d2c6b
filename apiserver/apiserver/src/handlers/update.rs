//! The `update` verb: PUT of an object or subresource.

use admission::Operation;
use apimachinery::ApiError;
use axum::body::Body;
use http::StatusCode;
use registry::{Update, UpdatePart};
use serde_json::Value;

use crate::handlers::admit::RequestAdmission;
use crate::handlers::decode;
use crate::handlers::scope::ResourceRequest;
use crate::response::HandlerResult;
use crate::response::encode::Encoder;

pub(crate) async fn update(resource: &ResourceRequest<'_>, part: UpdatePart, body: Body) -> HandlerResult {
    let (server, kind) = (resource.server, resource.kind);
    let encoder = Encoder::new(resource.call, kind)?;
    let context = resource.context();
    let object = decode::body(resource, &kind.gvk, body).await?;
    decode::check_namespace(resource, &object)?;
    decode::check_name(resource, &object)?;
    let change = |_: &Value| -> Result<Value, ApiError> { Ok(object.clone()) };
    let update = Update {
        namespace: resource.namespace(),
        name: resource.name(),
        subresource: &resource.call.info.subresource,
        part,
        change: &change,
    };
    let admission_hook = RequestAdmission::new(resource, Operation::Update, None);
    match server.registry.update(&context, kind, &update, &admission_hook).await {
        Ok(stored) => encoder.object(StatusCode::OK, &stored).await,
        Err(error) if error.code == 404 && kind.create_on_update && part == UpdatePart::Main => {
            let object = resource.create_on_update(object.clone()).await?;
            let admission_hook = RequestAdmission::new(resource, Operation::Create, None);
            let created =
                server.registry.create(&context, kind, resource.namespace(), object, &admission_hook);
            encoder.object(StatusCode::CREATED, &created.await?).await
        }
        Err(error) => Err(error),
    }
}
