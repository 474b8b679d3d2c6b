//! Authorizes kubelet API requests and dispatches them to their handlers.

use std::sync::Arc;

use client::ObjectKey;
use client::k8s_openapi::api::core::v1::Pod;
use http::{Method, Request, Response, StatusCode};
use hyper::body::Incoming;
use serde_json::json;

use crate::server::auth::Caller;
use crate::server::delegation::Access;
use crate::server::query::Query;
use crate::server::resource_metrics::{container_metrics, resource_metrics};
use crate::server::response::{Body, HttpError, json_body, text};
use crate::server::state::Server;
use crate::server::{attach, exec, logs, metrics, port_forward, summary, tunnel};

pub(crate) async fn handle(
    server: &Arc<Server>,
    caller: &Caller,
    request: Request<Incoming>,
) -> Response<Body> {
    match route(server, caller, request).await {
        Ok(response) => response,
        Err(error) => text(error.code, error.message),
    }
}

async fn route(
    server: &Arc<Server>,
    caller: &Caller,
    request: Request<Incoming>,
) -> Result<Response<Body>, HttpError> {
    let path = request.uri().path().to_owned();
    let query = Query::parse(request.uri().query().unwrap_or_default());
    let parts: Vec<&str> = path.trim_matches('/').split('/').collect();
    let endpoint =
        if request.method() == Method::CONNECT { Some(Endpoint::Tunnel) } else { Endpoint::parse(&parts) };
    if !caller.is_authorized() {
        let authorization =
            request.headers().get(http::header::AUTHORIZATION).and_then(|value| value.to_str().ok());
        server.delegation.check(caller, authorization.unwrap_or_default(), access(endpoint.as_ref())).await?;
    }
    let endpoint = endpoint.ok_or_else(|| HttpError::not_found("404 page not found"))?;
    if !endpoint.methods().contains(request.method()) {
        return Ok(text(StatusCode::METHOD_NOT_ALLOWED, "405: Method Not Allowed".to_owned()));
    }
    match endpoint {
        Endpoint::Health => Ok(text(StatusCode::OK, "ok".to_owned())),
        Endpoint::Tunnel => tunnel::handle(server, request).await,
        Endpoint::Pods => Ok(pods(server)),
        Endpoint::Metrics => Ok(text(StatusCode::OK, metrics::render(server))),
        Endpoint::ContainerMetrics => Ok(text(StatusCode::OK, container_metrics(server))),
        Endpoint::ResourceMetrics => Ok(text(StatusCode::OK, resource_metrics(server))),
        Endpoint::Summary => Ok(json_body(&summary::summary(server))),
        Endpoint::Logs { namespace, name, container } => {
            let pod = pod(server, namespace, name)?;
            logs::handle(server, &pod, container, &query, request).await
        }
        Endpoint::Exec { namespace, name, container } => {
            let pod = pod(server, namespace, name)?;
            exec::handle(server, &pod, container, &query, request).await
        }
        Endpoint::Attach { namespace, name, container } => {
            let pod = pod(server, namespace, name)?;
            attach::handle(server, &pod, container, &query, request).await
        }
        Endpoint::PortForward { namespace, name } => {
            let pod = pod(server, namespace, name)?;
            port_forward::handle(server, &pod, &query, request).await
        }
    }
}

/// An endpoint of the kubelet API.
enum Endpoint<'a> {
    Health,
    Pods,
    Metrics,
    ContainerMetrics,
    ResourceMetrics,
    Summary,
    Tunnel,
    Logs { namespace: &'a str, name: &'a str, container: &'a str },
    Exec { namespace: &'a str, name: &'a str, container: &'a str },
    Attach { namespace: &'a str, name: &'a str, container: &'a str },
    PortForward { namespace: &'a str, name: &'a str },
}

impl<'a> Endpoint<'a> {
    fn parse(segments: &[&'a str]) -> Option<Endpoint<'a>> {
        Some(match *segments {
            ["healthz"] => Endpoint::Health,
            ["pods"] => Endpoint::Pods,
            ["metrics"] => Endpoint::Metrics,
            ["metrics", "cadvisor"] => Endpoint::ContainerMetrics,
            ["metrics", "resource"] => Endpoint::ResourceMetrics,
            ["stats", "summary"] => Endpoint::Summary,
            ["containerLogs", namespace, name, container] => Endpoint::Logs { namespace, name, container },
            ["exec", namespace, name, container] => Endpoint::Exec { namespace, name, container },
            ["attach", namespace, name, container] => Endpoint::Attach { namespace, name, container },
            ["portForward", namespace, name] => Endpoint::PortForward { namespace, name },
            _ => return None,
        })
    }

    /// Returns the accepted methods. For logs and streams they are those that the API server accepts for the
    /// pod's subresource, because it authorizes a request by its method.
    fn methods(&self) -> &'static [Method] {
        match self {
            Endpoint::Exec { .. } | Endpoint::Attach { .. } | Endpoint::PortForward { .. } => {
                &[Method::GET, Method::POST]
            }
            Endpoint::Tunnel => &[Method::CONNECT],
            Endpoint::Health => &[Method::GET, Method::HEAD],
            _ => &[Method::GET],
        }
    }
}

/// Returns the permission that an endpoint, or an unknown path, requires. Unlike upstream, a stream requires
/// `create` even when it is opened with GET, so that read access to `nodes/proxy` cannot run commands.
fn access(endpoint: Option<&Endpoint<'_>>) -> Access {
    let (verb, subresources): (_, &[&str]) = match endpoint {
        Some(Endpoint::Health) => ("get", &["healthz", "proxy"]),
        Some(Endpoint::Pods) => ("get", &["pods", "proxy"]),
        Some(Endpoint::Metrics | Endpoint::ContainerMetrics | Endpoint::ResourceMetrics) => {
            ("get", &["metrics"])
        }
        Some(Endpoint::Summary) => ("get", &["stats"]),
        Some(Endpoint::Logs { .. }) | None => ("get", &["proxy"]),
        Some(
            Endpoint::Exec { .. } | Endpoint::Attach { .. } | Endpoint::PortForward { .. } | Endpoint::Tunnel,
        ) => ("create", &["proxy"]),
    };
    Access { verb, subresources }
}

fn pod(server: &Server, namespace: &str, name: &str) -> Result<Arc<Pod>, HttpError> {
    let found = server.pods.get(&ObjectKey::new(namespace, name));
    found.ok_or_else(|| {
        HttpError::not_found(format!("pod {name:?} in namespace {namespace:?} is not on this node"))
    })
}

fn pods(server: &Server) -> Response<Body> {
    let items: Vec<Arc<Pod>> = server.pods.list();
    let items: Vec<&Pod> = items.iter().map(Arc::as_ref).collect();
    json_body(&json!({ "kind": "PodList", "apiVersion": "v1", "metadata": {}, "items": items }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn streams_accept_only_get_and_post() {
        let methods = |path: &str| {
            let segments: Vec<&str> = path.split('/').collect();
            Endpoint::parse(&segments).expect("an endpoint").methods()
        };
        for stream in ["exec/n/p/c", "attach/n/p/c", "portForward/n/p"] {
            assert_eq!(methods(stream), [Method::GET, Method::POST], "{stream}");
        }
        assert_eq!(methods("containerLogs/n/p/c"), [Method::GET]);
    }
}
