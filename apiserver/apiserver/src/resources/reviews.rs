//! The review APIs of `authentication.k8s.io` and `authorization.k8s.io`. A create evaluates the review and
//! returns it without persisting anything. The upstream counterparts are `pkg/registry/authentication` and
//! `pkg/registry/authorization`.

use apimachinery::ApiError;
use auth::reviews;
use axum::body::Body;
use http::{Request, StatusCode};
use serde_json::Value;

use crate::handlers::admit;
use crate::handlers::scope::ResourceRequest;
use crate::request::negotiate::{self, Encoding, View};
use crate::response::{self, HandlerResult};

/// Serves SelfSubjectReview.
pub(super) async fn self_subject(resource: &ResourceRequest<'_>, request: Request<Body>) -> HandlerResult {
    let (_, encoding) = read_review(resource, request).await?;
    let result = reviews::self_subject_review(&resource.call.user);
    Ok(response::value(StatusCode::CREATED, &result, encoding))
}

/// Serves TokenReview.
pub(super) async fn token(resource: &ResourceRequest<'_>, request: Request<Body>) -> HandlerResult {
    let (review, encoding) = read_review(resource, request).await?;
    let result = reviews::token_review(&review, &resource.server.authenticator, resource.call.now).await?;
    Ok(response::value(StatusCode::CREATED, &result, encoding))
}

/// Serves SubjectAccessReview.
pub(super) async fn subject_access(resource: &ResourceRequest<'_>, request: Request<Body>) -> HandlerResult {
    let (review, encoding) = read_review(resource, request).await?;
    let result =
        resource.server.with_decisions(|_, decide| reviews::subject_access_review(&review, decide)).await?;
    Ok(response::value(StatusCode::CREATED, &result, encoding))
}

/// Serves SelfSubjectAccessReview.
pub(super) async fn self_subject_access(
    resource: &ResourceRequest<'_>,
    request: Request<Body>,
) -> HandlerResult {
    let (review, encoding) = read_review(resource, request).await?;
    let result = resource
        .server
        .with_decisions(|_, decide| reviews::self_subject_access_review(&review, &resource.call.user, decide))
        .await?;
    Ok(response::value(StatusCode::CREATED, &result, encoding))
}

/// Serves LocalSubjectAccessReview.
pub(super) async fn local_subject_access(
    resource: &ResourceRequest<'_>,
    request: Request<Body>,
) -> HandlerResult {
    let (review, encoding) = read_review(resource, request).await?;
    let result = resource
        .server
        .with_decisions(|_, decide| {
            reviews::local_subject_access_review(&review, resource.namespace(), decide)
        })
        .await?;
    Ok(response::value(StatusCode::CREATED, &result, encoding))
}

/// Serves SelfSubjectRulesReview.
pub(super) async fn self_subject_rules(
    resource: &ResourceRequest<'_>,
    request: Request<Body>,
) -> HandlerResult {
    let (review, encoding) = read_review(resource, request).await?;
    let authorizer = resource.server.authorizer.built_in.read();
    let result = reviews::self_subject_rules_review(&review, &resource.call.user, &authorizer.rbac)?;
    Ok(response::value(StatusCode::CREATED, &result, encoding))
}

/// Decodes the review in the request body and negotiates the response encoding. Reviews have no Table form.
async fn read_review(
    resource: &ResourceRequest<'_>,
    request: Request<Body>,
) -> Result<(Value, Encoding), ApiError> {
    let format = negotiate::negotiate_among(&resource.call.headers, |view| view != View::Table)?;
    let mut review = admit::body(resource, &resource.kind.gvk, request.into_body()).await?;
    resource.kind.normalize(&mut review);
    registry::track_fields(resource.kind, &resource.context(), "", None, &mut review);
    Ok((review, format.encoding))
}
