//! The review APIs of `authentication.k8s.io` and `authorization.k8s.io`. A create evaluates the review and
//! returns it without persisting anything. The upstream counterparts are `pkg/registry/authentication` and
//! `pkg/registry/authorization`.

use apimachinery::ApiError;
use auth::reviews;
use axum::body::Body;
use http::{Request, StatusCode};

use crate::handlers::admit;
use crate::handlers::scope::ResourceRequest;
use crate::request::negotiate::{self, View};
use crate::response::{self, HandlerResult};

/// Evaluates the review in the request body. Reviews have no Table form.
pub(super) async fn create(resource: &ResourceRequest<'_>, request: Request<Body>) -> HandlerResult {
    let format = negotiate::negotiate_among(&resource.call.headers, |view| view != View::Table)?;
    let mut review = admit::body(resource, &resource.kind.gvk, request.into_body()).await?;
    resource.kind.normalize(&mut review);
    registry::track_fields(resource.kind, &resource.context(), "", None, &mut review);
    let (server, user, namespace) = (resource.server, &resource.call.user, resource.namespace());
    let result = match &*resource.kind.gvk.kind {
        "SelfSubjectReview" => reviews::self_subject_review(user),
        "TokenReview" => reviews::token_review(&review, &server.authenticator, resource.call.now).await?,
        "SubjectAccessReview" => {
            server.with_decisions(|_, decide| reviews::subject_access_review(&review, decide)).await?
        }
        "SelfSubjectAccessReview" => {
            server
                .with_decisions(|_, decide| reviews::self_subject_access_review(&review, user, decide))
                .await?
        }
        "LocalSubjectAccessReview" => {
            server
                .with_decisions(|_, decide| reviews::local_subject_access_review(&review, namespace, decide))
                .await?
        }
        "SelfSubjectRulesReview" => {
            reviews::self_subject_rules_review(&review, user, &server.authorizer.built_in.read().rbac)?
        }
        _ => return Err(ApiError::no_such_path()),
    };
    Ok(response::value(StatusCode::CREATED, &result, format.encoding))
}
