//! A fake API server that serves lists and watches of the objects a test provides.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use client::in_process;
use client::kube::{Client, client::Body};
use futures::stream::{self, BoxStream, StreamExt};
use http::{Request, Response};
use http_body_util::{BodyExt, Full, StreamBody, combinators::UnsyncBoxBody};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::watch;

/// Objects keyed by their collection path. Clones share the same state.
#[derive(Clone)]
pub(crate) struct FakeApi {
    state: Arc<Mutex<State>>,
    revision: watch::Sender<usize>,
}

#[derive(Default)]
struct State {
    objects: BTreeMap<(String, String), Value>,
    /// All events; an event's resourceVersion is its one-based position.
    events: Vec<(String, Value)>,
}

impl FakeApi {
    pub(crate) fn new() -> FakeApi {
        let api = FakeApi { state: Arc::default(), revision: watch::Sender::new(1) };
        // Start at resourceVersion 1, because 0 has a special meaning.
        api.lock().events.push((String::new(), Value::Null));
        api
    }

    /// Creates or replaces an object.
    pub(crate) fn put(&self, path: &str, mut object: Value) {
        let mut state = self.lock();
        object["metadata"]["resourceVersion"] = json!((state.events.len() + 1).to_string());
        let key = (path.to_owned(), object["metadata"]["name"].to_string());
        let kind = if state.objects.contains_key(&key) { "MODIFIED" } else { "ADDED" };
        state.objects.insert(key, object.clone());
        state.events.push((path.to_owned(), json!({ "type": kind, "object": object })));
        self.revision.send_replace(state.events.len());
    }

    /// Deletes an object.
    pub(crate) fn delete(&self, path: &str, name: &str) {
        let mut state = self.lock();
        let mut object =
            state.objects.remove(&(path.to_owned(), json!(name).to_string())).expect("an existing object");
        object["metadata"]["resourceVersion"] = json!((state.events.len() + 1).to_string());
        state.events.push((path.to_owned(), json!({ "type": "DELETED", "object": object })));
        self.revision.send_replace(state.events.len());
    }

    pub(crate) fn client(&self) -> Client {
        let api = self.clone();
        let service = tower::service_fn(move |request: Request<Body>| {
            let api = api.clone();
            async move { Ok::<_, !>(api.respond(&request)) }
        });
        in_process::client(service, None)
    }

    fn lock(&self) -> parking_lot::MutexGuard<'_, State> {
        self.state.lock()
    }

    fn respond(&self, request: &Request<Body>) -> Response<UnsyncBoxBody<Bytes, !>> {
        let path = request.uri().path().replace("/namespaces/default/", "/");
        let query = request.uri().query().unwrap_or_default();
        let parameter = |name: &str| {
            query.split('&').find_map(|pair| pair.strip_prefix(name)?.strip_prefix('=')).map(str::to_owned)
        };
        if parameter("watch").is_none() {
            let state = self.lock();
            let items: Vec<&Value> =
                state.objects.iter().filter(|((at, _), _)| *at == path).map(|(_, object)| object).collect();
            let revision = state.events.len().to_string();
            let list = json!({ "metadata": { "resourceVersion": revision }, "items": items });
            return Response::new(Full::new(Bytes::from(list.to_string())).boxed_unsync());
        }
        let from = parameter("resourceVersion").and_then(|text| text.parse().ok()).unwrap_or(0);
        Response::new(BodyExt::boxed_unsync(StreamBody::new(self.events(path, from))))
    }

    fn events(&self, path: String, from: usize) -> BoxStream<'static, Result<http_body::Frame<Bytes>, !>> {
        let state = self.state.clone();
        let steps = stream::unfold((self.revision.subscribe(), from), move |(mut revision, at)| {
            let (state, path) = (state.clone(), path.clone());
            async move {
                let reached = *revision.wait_for(|reached| *reached > at).await.ok()?;
                let lines: String = {
                    let state = state.lock();
                    let fresh = state.events[at..reached].iter().filter(|(of, _)| *of == path);
                    fresh.map(|(_, event)| format!("{event}\n")).collect()
                };
                let frame = http_body::Frame::data(Bytes::from(lines));
                Some((Ok(frame), (revision, reached)))
            }
        });
        steps.boxed()
    }
}
