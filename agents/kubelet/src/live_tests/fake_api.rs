//! A minimal fake API server: objects are stored in memory by path and can be watched.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use client::Informers;
use client::kube::Client;
use client::kube::client::Body;
use http::{Method, Request, Response, StatusCode};
use http_body::Frame;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, StreamBody};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::mpsc;

type ApiResponse = Response<UnsyncBoxBody<Bytes, !>>;

#[derive(Clone, Default)]
pub(super) struct Api(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    /// If set, every request fails with 503.
    is_unavailable: bool,
    /// The codes with which the next patches that report a final phase fail.
    final_status_errors: Vec<StatusCode>,
    version: u64,
    objects: BTreeMap<String, Value>,
    watches: Vec<(String, mpsc::UnboundedSender<Bytes>)>,
}

impl Api {
    pub(super) fn informers(&self) -> Arc<Informers> {
        let api = self.clone();
        let service = tower::service_fn(move |request: Request<Body>| {
            let api = api.clone();
            async move { Ok::<_, !>(api.handle(request).await) }
        });
        Arc::new(Informers::new(Client::new(service, "default")))
    }

    /// Stores an object and notifies the watchers. `Null` deletes the object.
    pub(super) fn put(&self, path: &str, mut object: Value) -> Value {
        let mut state = self.0.lock();
        state.version += 1;
        let old = state.objects.remove(path);
        let kind = match (&old, object.is_null()) {
            (_, true) => "DELETED",
            (None, false) => "ADDED",
            (Some(_), false) => "MODIFIED",
        };
        if object.is_null() {
            object = old.unwrap_or_default();
        }
        object["metadata"]["resourceVersion"] = json!(state.version.to_string());
        if kind != "DELETED" {
            state.objects.insert(path.to_owned(), object.clone());
        }
        let event = Bytes::from(format!("{}\n", json!({ "type": kind, "object": object })));
        state
            .watches
            .retain(|(prefix, watch)| !path.contains(prefix.as_str()) || watch.send(event.clone()).is_ok());
        object
    }

    pub(super) fn get(&self, path: &str) -> Option<Value> {
        self.0.lock().objects.get(path).cloned()
    }

    pub(super) fn set_unavailable(&self, is_unavailable: bool) {
        self.0.lock().is_unavailable = is_unavailable;
    }

    pub(super) fn fail_final_status(&self, codes: &[StatusCode]) {
        self.0.lock().final_status_errors = codes.to_vec();
    }

    pub(super) fn reasons(&self) -> Vec<String> {
        let state = self.0.lock();
        let events = state.objects.iter().filter(|(path, _)| path.contains("/events/"));
        events.filter_map(|(_, event)| Some(event["reason"].as_str()?.to_owned())).collect()
    }

    async fn handle(&self, request: Request<Body>) -> ApiResponse {
        if self.0.lock().is_unavailable {
            return error_response(StatusCode::SERVICE_UNAVAILABLE);
        }
        let (parts, body) = request.into_parts();
        let path = parts.uri.path().to_owned();
        let body = body.collect().await.map(|body| body.to_bytes()).unwrap_or_default();
        let body: Value = serde_json::from_slice(&body).unwrap_or_default();
        if matches!(body["status"]["phase"].as_str(), Some("Succeeded" | "Failed"))
            && let Some(code) = self.0.lock().final_status_errors.pop()
        {
            return error_response(code);
        }
        let is_collection = self.get(&path).is_none()
            && parts.method == Method::GET
            && ["/pods", "/nodes", "/services", "/namespaces", "/resourceslices", "/configmaps"]
                .iter()
                .any(|kind| path.ends_with(kind));
        match parts.method {
            Method::GET if is_collection && parts.uri.query().unwrap_or_default().contains("watch=true") => {
                self.watch(&path)
            }
            Method::GET if is_collection => self.list(&path),
            Method::GET => match self.get(&path) {
                Some(object) => reply(StatusCode::OK, &object),
                None => error_response(StatusCode::NOT_FOUND),
            },
            Method::POST => {
                if path.ends_with("/token") {
                    let status =
                        json!({ "token": "secret-token", "expirationTimestamp": "2099-01-01T00:00:00Z" });
                    return reply(
                        StatusCode::CREATED,
                        &json!({ "metadata": {}, "spec": { "audiences": [] }, "status": status }),
                    );
                }
                let name = body["metadata"]["name"].as_str().unwrap_or_default().to_owned();
                let mut object = body;
                if object["metadata"]["uid"].is_null() {
                    object["metadata"]["uid"] = json!(format!("given-to-{name}"));
                }
                if path.ends_with("/nodes") {
                    object["spec"] = json!({ "podCIDR": "10.98.8.0/24" });
                }
                reply(StatusCode::CREATED, &self.put(&format!("{path}/{name}"), object))
            }
            Method::PATCH | Method::PUT => {
                let path = path.trim_end_matches("/status");
                let Some(mut object) = self.get(path) else { return error_response(StatusCode::NOT_FOUND) };
                for (key, value) in body.as_object().cloned().unwrap_or_default() {
                    if key != "metadata" {
                        object[key] = value;
                    }
                }
                reply(StatusCode::OK, &self.put(path, object))
            }
            Method::DELETE => {
                let kept = self.get(&path).filter(|object| object["metadata"]["finalizers"].is_array());
                reply(StatusCode::OK, &kept.unwrap_or_else(|| self.put(&path, Value::Null)))
            }
            _ => error_response(StatusCode::METHOD_NOT_ALLOWED),
        }
    }

    fn list(&self, path: &str) -> ApiResponse {
        let state = self.0.lock();
        let kind = path.rsplit('/').next().unwrap_or_default();
        let items: Vec<&Value> = state
            .objects
            .iter()
            .filter(|(path, _)| path.contains(&format!("/{kind}/")))
            .map(|(_, object)| object)
            .collect();
        let version = state.version.max(1).to_string();
        reply(StatusCode::OK, &json!({ "metadata": { "resourceVersion": version }, "items": items }))
    }

    fn watch(&self, path: &str) -> ApiResponse {
        let (sender, mut receiver) = mpsc::unbounded_channel();
        let kind = path.rsplit('/').next().unwrap_or_default();
        let mut state = self.0.lock();
        if kind == "configmaps" {
            for (_, object) in state.objects.iter().filter(|(stored, _)| stored.starts_with(path)) {
                let _ = sender.send(format!("{}\n", json!({ "type": "ADDED", "object": object })).into());
            }
        }
        state.watches.push((format!("/{kind}/"), sender));
        let stream = futures::stream::poll_fn(move |context| receiver.poll_recv(context));
        let stream = futures::StreamExt::map(stream, |bytes| Ok::<_, !>(Frame::data(bytes)));
        Response::new(StreamBody::new(stream).boxed_unsync())
    }
}

fn reply(code: StatusCode, value: &Value) -> ApiResponse {
    let mut response = Response::new(Full::new(Bytes::from(value.to_string())).boxed_unsync());
    *response.status_mut() = code;
    response
}

fn error_response(code: StatusCode) -> ApiResponse {
    reply(
        code,
        &json!({ "kind": "Status", "status": "Failure", "code": code.as_u16(), "reason": "NotFound", "message": "" }),
    )
}
