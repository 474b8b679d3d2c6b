//! Delegated authentication and authorization: the API server reviews the token and the access of each caller
//! that is not privileged by its certificate. The upstream counterpart is `pkg/kubelet/server/auth.go`.

use std::time::Duration;

use client::kube::Client;
use component_base::{Cache, Keep};
use http::{Request, StatusCode};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use tokio::sync::Semaphore;
use tokio::time::Instant;

use crate::server::auth::Caller;
use crate::server::response::HttpError;

/// How long the API server's approvals and rejections are cached.
const APPROVED_TTL: Duration = Duration::from_secs(120);
const REJECTED_TTL: Duration = Duration::from_secs(30);
const CACHED_MAX: usize = 1024;
/// Reviews in progress. Anyone can cause them, and they share a client with the node's status updates.
const REVIEWS_MAX: usize = 2;
const REVIEW_TIMEOUT: Duration = Duration::from_secs(10);

/// What a request needs: `verb` on any one of the node's `subresources`.
pub(crate) struct Access {
    pub(crate) verb: &'static str,
    pub(crate) subresources: &'static [&'static str],
}

#[derive(Clone)]
struct Reviewed {
    status: Value,
    expiry: Instant,
}

/// Sends reviews and caches their results by digest.
pub(crate) struct Delegation {
    client: Client,
    node: String,
    approvals: Cache<[u8; 32], Reviewed>,
    /// Separate, so that invalid tokens cannot displace valid ones.
    rejections: Cache<[u8; 32], Reviewed>,
    reviews: Semaphore,
}

impl Delegation {
    pub(crate) fn new(client: Client, node: String) -> Delegation {
        Delegation {
            client,
            node,
            approvals: Cache::new(CACHED_MAX, Keep::Recent),
            rejections: Cache::new(CACHED_MAX, Keep::Recent),
            reviews: Semaphore::new(REVIEWS_MAX),
        }
    }

    /// Checks the access of the user in the client certificate or, without one, in the `Authorization` header.
    pub(crate) async fn check(
        &self,
        caller: &Caller,
        authorization: &str,
        access: Access,
    ) -> Result<(), HttpError> {
        let user = self.authenticate(caller, authorization).await?;
        for subresource in access.subresources {
            let attributes = json!({"verb": access.verb, "version": "v1", "resource": "nodes", "subresource": subresource, "name": self.node});
            let mut spec = json!({"user": user["username"], "resourceAttributes": attributes});
            for field in ["uid", "groups", "extra"].into_iter().filter(|field| !user[field].is_null()) {
                spec[field] = user[field].clone();
            }
            if self.review("authorization.k8s.io/v1", "SubjectAccessReview", spec).await?["allowed"] == true {
                return Ok(());
            }
        }
        let message = format!(
            "Forbidden (user={}, verb={}, resource=nodes, subresource(s)=[{}])\n",
            user["username"].as_str().unwrap_or_default(),
            access.verb,
            access.subresources.join(" ")
        );
        Err(HttpError { code: StatusCode::FORBIDDEN, message })
    }

    async fn authenticate(&self, caller: &Caller, authorization: &str) -> Result<Value, HttpError> {
        if !caller.name.is_empty() {
            let groups: Vec<&str> =
                caller.groups.iter().map(String::as_str).chain(["system:authenticated"]).collect();
            return Ok(json!({"username": caller.name, "groups": groups}));
        }
        if let Some((scheme, token)) = authorization.trim().split_once(' ')
            && scheme.eq_ignore_ascii_case("bearer")
        {
            let status =
                self.review("authentication.k8s.io/v1", "TokenReview", json!({"token": token})).await?;
            if status["authenticated"] == true {
                return Ok(status["user"].clone());
            }
        }
        Err(HttpError { code: StatusCode::UNAUTHORIZED, message: "Unauthorized".to_owned() })
    }

    /// Returns the `status` of a review.
    async fn review(&self, api_version: &str, kind: &str, spec: Value) -> Result<Value, HttpError> {
        let body = json!({"apiVersion": api_version, "kind": kind, "spec": spec}).to_string();
        let key: [u8; 32] = Sha256::digest(&body).into();
        for cache in [&self.approvals, &self.rejections] {
            if let Some(cached) = cache.get(&key)
                && cached.expiry > Instant::now()
            {
                return Ok(cached.status);
            }
        }
        let failed = |error: &dyn std::fmt::Display| {
            tracing::debug!(%error, kind, "review failed");
            HttpError::internal(format!("the API server did not complete the {kind}"))
        };
        let request = Request::post(format!("/apis/{api_version}/{}s", kind.to_ascii_lowercase()))
            .header(http::header::CONTENT_TYPE, "application/json")
            .body(body.into_bytes())
            .map_err(|error| failed(&error))?;
        let send = async {
            let _permit = self.reviews.acquire().await;
            self.client.request::<Value>(request).await
        };
        let response = tokio::time::timeout(REVIEW_TIMEOUT, send).await.map_err(|error| failed(&error))?;
        let status = response.map_err(|error| failed(&error))?["status"].clone();
        let is_approved = status["allowed"] == true || status["authenticated"] == true;
        let (cache, ttl) =
            if is_approved { (&self.approvals, APPROVED_TTL) } else { (&self.rejections, REJECTED_TTL) };
        cache.insert(key, Reviewed { status: status.clone(), expiry: Instant::now() + ttl }, 1);
        Ok(status)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use client::kube::client::Body;
    use http_body_util::BodyExt;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn scraper_token_gets_only_what_the_api_server_allows() {
        let reviews = Arc::new(AtomicUsize::new(0));
        let counter = reviews.clone();
        let api = tower::service_fn(move |request: Request<Body>| {
            counter.fetch_add(1, Ordering::Relaxed);
            async move {
                let body = request.into_body().collect().await.expect("a body").to_bytes();
                let spec = &serde_json::from_slice::<Value>(&body).expect("JSON")["spec"];
                let target = &spec["resourceAttributes"];
                let status = json!({"status": {
                    "authenticated": spec["token"] == "t",
                    "user": {"username": "prometheus", "groups": ["scrapers"]},
                    "allowed": spec["groups"][0] == "scrapers" && target["subresource"] == "metrics" && target["name"] == "n",
                }});
                Ok::<_, !>(http::Response::new(Body::from(status.to_string().into_bytes())))
            }
        });
        let delegation = Delegation::new(Client::new(api, "default"), "n".to_owned());
        let code = async |authorization, subresources| {
            let result = delegation
                .check(&Caller::default(), authorization, Access { verb: "get", subresources })
                .await;
            result.map_or_else(|error| error.code.as_u16(), |()| 200)
        };
        assert_eq!([code("Bearer t", &["metrics"]).await, code("Bearer t", &["metrics"]).await], [200, 200]);
        assert_eq!(reviews.load(Ordering::Relaxed), 2);
        tokio::time::advance(APPROVED_TTL).await;
        assert_eq!(code("Bearer t", &["metrics"]).await, 200);
        assert_eq!(reviews.load(Ordering::Relaxed), 4);
        assert_eq!(code("Bearer t", &["pods", "proxy"]).await, 403);
        assert_eq!([code("Bearer other", &["metrics"]).await, code("", &["metrics"]).await], [401, 401]);
    }
}
