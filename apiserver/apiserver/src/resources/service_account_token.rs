//! The `serviceaccounts/token` subresource (the TokenRequest API). The upstream counterpart is `TokenREST` in
//! `pkg/registry/core/serviceaccount/storage`.

use admission::Operation;
use apimachinery::ApiError;
use axum::body::Body;
use http::{Request, StatusCode};
use registry::{AdmissionHook, Change};

use crate::handlers::admit::{self, RequestAdmission};
use crate::handlers::scope::ResourceRequest;
use crate::response::{HandlerResult, encode};

/// Issues a token for a ServiceAccount.
pub(super) async fn create(resource: &ResourceRequest<'_>, request: Request<Body>) -> HandlerResult {
    let (server, call, kind) = (resource.server, resource.call, resource.kind);
    let expected = kind.subresource("token").and_then(|subresource| subresource.kind.as_ref());
    let expected = expected.ok_or_else(ApiError::no_such_path)?;
    let request = admit::body(resource, expected, request.into_body()).await?;
    let account = resource.read(kind, resource.name()).await?;
    // NodeRestriction admission limits a node to tokens bound to its own Pods.
    let mut change = Change { name: resource.name().to_owned(), object: Some(request), ..Change::default() };
    RequestAdmission::new(resource, Operation::Create, None).validate(&mut change).await?;
    let request = change.object.unwrap_or_default();
    let id = server.registry.new_uid();
    let issued =
        server.tokens.request_token(&account, &request, server.lookup.as_ref(), call.now, &id).await?;
    Ok(encode::plain(call, StatusCode::CREATED, &issued))
}
