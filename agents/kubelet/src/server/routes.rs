//! Authorizes kubelet API requests and dispatches them to their handlers.

use std::sync::Arc;

use client::ObjectKey;
use client::k8s_openapi::api::core::v1::Pod;
use http::{Method, Request, Response, StatusCode};
use hyper::body::Incoming;
use serde_json::json;

use crate::server::auth::Caller;
use crate::server::query::Query;
use crate::server::resource_metrics::resource_metrics;
use crate::server::response::{Body, HttpError, json_body, text};
use crate::server::state::Server;
use crate::server::{attach, exec, logs, metrics, port_forward, summary};

pub(crate) async fn handle(
    server: &Arc<Server>,
    caller: &Caller,
    request: Request<Incoming>,
) -> Response<Body> {
    if !caller.is_authorized() {
        let message = format!("user {:?} is not allowed to access the kubelet API", caller.name);
        return text(StatusCode::FORBIDDEN, message);
    }
    match route(server, request).await {
        Ok(response) => response,
        Err(error) => text(error.code, error.message),
    }
}

async fn route(server: &Arc<Server>, request: Request<Incoming>) -> Result<Response<Body>, HttpError> {
    let path = request.uri().path().to_owned();
    let query = Query::parse(request.uri().query().unwrap_or_default());
    let parts: Vec<&str> = path.trim_matches('/').split('/').collect();
    let is_get = request.method() == Method::GET;
    match parts.as_slice() {
        ["healthz"] => Ok(text(StatusCode::OK, "ok".to_owned())),
        ["pods"] if is_get => Ok(pods(server)),
        ["metrics"] if is_get => Ok(text(StatusCode::OK, metrics::render(server).await?)),
        ["metrics", "resource"] if is_get => Ok(text(StatusCode::OK, resource_metrics(server))),
        ["stats", "summary"] if is_get => Ok(json_body(&summary::summary(server))),
        ["containerLogs", namespace, name, container] if is_get => {
            let pod = pod(server, namespace, name)?;
            logs::handle(server, &pod, container, &query, request).await
        }
        ["exec", namespace, name, container] => {
            let pod = pod(server, namespace, name)?;
            exec::handle(server, &pod, container, &query, request).await
        }
        ["attach", namespace, name, container] => {
            let pod = pod(server, namespace, name)?;
            attach::handle(server, &pod, container, &query, request).await
        }
        ["portForward", namespace, name] => {
            let pod = pod(server, namespace, name)?;
            port_forward::handle(server, &pod, request).await
        }
        _ => Err(HttpError::not_found("404 page not found")),
    }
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
