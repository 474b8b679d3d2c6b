//! An in-memory API server whose set of resources can change at run time. The default namespace is `ns`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use client::kube::Client;
use client::kube::client::Body;
use futures::stream::{self, BoxStream, StreamExt};
use http::{Method, Request, Response};
use http_body::Frame;
use http_body_util::StreamBody;
use parking_lot::{Mutex, MutexGuard};
use serde_json::{Value, json};

/// The default `timeoutSeconds` of an admission webhook.
const WEBHOOK_TIMEOUT: Duration = Duration::from_secs(10);

type Frames = BoxStream<'static, Result<Frame<Bytes>, !>>;

/// A resource as (group, kind). Its version is `v1` and its plural is the lower-case kind plus `s`.
pub(super) type Kind = (&'static str, &'static str);

#[derive(Default)]
pub(super) struct State {
    /// The resources listed in discovery. Unlisted resources are still served.
    pub(super) kinds: BTreeSet<Kind>,
    /// The groups that discovery reports as stale.
    pub(super) stale_groups: BTreeSet<&'static str>,
    /// The resources for which every request fails.
    pub(super) broken: BTreeSet<Kind>,
    /// The resources whose watches deliver nothing.
    pub(super) lagging: BTreeSet<Kind>,
    /// The names of the objects that cannot be updated or patched, each with the status code of that failure.
    pub(super) rejected: BTreeMap<&'static str, u16>,
    /// The objects whose names start with this cannot be deleted, as behind a webhook that does not answer.
    pub(super) webhook_hangs_for: Option<&'static str>,
    /// Whether creations respond with 504 although they take effect.
    pub(super) creations_time_out: bool,
    /// If set, the creation of a pod is forbidden with this cause.
    pub(super) pods_forbidden_by: Option<&'static str>,
    revision: u64,
    /// Keyed by collection and name.
    objects: BTreeMap<(String, String), Value>,
    /// (revision, collection, watch event).
    events: Vec<(u64, String, Value)>,
    /// One token per collection; each open watch holds a clone.
    watches: BTreeMap<String, Arc<()>>,
}

#[derive(Clone, Default)]
pub(super) struct FakeApiServer(Arc<Mutex<State>>);

fn plural((_, kind): Kind) -> String {
    format!("{}s", kind.to_lowercase())
}

fn collection(kind: Kind) -> String {
    format!("{}/{}", kind.0, plural(kind))
}

fn failure(code: u16, reason: &str) -> (u16, Value) {
    (code, json!({"status": "Failure", "code": code, "reason": reason}))
}

/// Applies a JSON merge patch (RFC 7386).
fn merge(target: &mut Value, patch: &Value) {
    let Some(fields) = patch.as_object() else { return target.clone_from(patch) };
    for (name, value) in fields {
        match target.as_object_mut() {
            Some(target) if value.is_null() => drop(target.remove(name)),
            None if value.is_null() => {}
            _ => merge(&mut target[name], value),
        }
    }
}

impl State {
    /// Stores an object. A terminating object without finalizers is removed instead.
    fn write(&mut self, collection: &str, mut object: Value) -> Value {
        self.revision += 1;
        object["metadata"]["resourceVersion"] = json!(self.revision.to_string());
        let name = object["metadata"]["name"].as_str().expect("object has a name");
        let key = (collection.to_owned(), name.to_owned());
        let is_finalized = ["metadata", "spec"]
            .iter()
            .all(|part| object[part]["finalizers"].as_array().is_none_or(Vec::is_empty));
        let event = if is_finalized && !object["metadata"]["deletionTimestamp"].is_null() {
            self.objects.remove(&key);
            "DELETED"
        } else {
            self.objects.insert(key, object.clone());
            "MODIFIED"
        };
        self.events.push((self.revision, collection.to_owned(), json!({"type": event, "object": object})));
        object
    }

    fn create(&mut self, collection: &str, mut object: Value) -> Value {
        if let Some(prefix) =
            object["metadata"]["generateName"].as_str().filter(|_| object["metadata"]["name"].is_null())
        {
            object["metadata"]["name"] = json!(format!("{prefix}{}", self.revision));
        }
        object["metadata"]["uid"] = object["metadata"]["name"].clone();
        self.write(collection, object)
    }

    fn delete(&mut self, collection: &str, mut object: Value) -> Value {
        object["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
        self.write(collection, object)
    }

    fn list(&self, collection: &str) -> Vec<Value> {
        self.objects
            .iter()
            .filter(|((of, _), _)| of == collection)
            .map(|(_, object)| object.clone())
            .collect()
    }

    fn discovery(&self, is_core: bool) -> Value {
        let groups: BTreeSet<&str> = self.kinds.iter().map(|(group, _)| *group).collect();
        let items = groups.into_iter().filter(|group| group.is_empty() == is_core).map(|group| {
            let resources = self.kinds.iter().filter(|kind| kind.0 == group).map(|kind| {
                json!({"resource": plural(*kind), "responseKind": {"kind": kind.1}, "scope": "Namespaced",
                    "verbs": ["delete", "deletecollection", "get", "list", "patch", "watch"]})
            });
            let version = if self.stale_groups.contains(group) {
                json!({"version": "v1", "freshness": "Stale"})
            } else {
                json!({"version": "v1", "freshness": "Current", "resources": resources.collect::<Value>()})
            };
            json!({"metadata": {"name": group}, "versions": [version]})
        });
        json!({"items": items.collect::<Value>()})
    }

    fn handle(&mut self, method: &Method, collection: &str, name: Option<&str>, body: Value) -> (u16, Value) {
        if method == Method::POST {
            let name = body["metadata"]["name"].as_str().unwrap_or_default();
            if self.objects.contains_key(&(collection.to_owned(), name.to_owned())) {
                return failure(409, "AlreadyExists");
            }
            if let Some(cause) = self.pods_forbidden_by
                && collection.ends_with("/pods")
            {
                let (code, mut status) = failure(403, "Forbidden");
                status["details"] = json!({"causes": [{"reason": cause}]});
                return (code, status);
            }
            let created = self.create(collection, body);
            return if self.creations_time_out { failure(504, "Timeout") } else { (201, created) };
        }
        let Some(name) = name else {
            let items = self.list(collection);
            if method == Method::DELETE {
                for object in &items {
                    self.delete(collection, object.clone());
                }
            }
            return (
                200,
                json!({"metadata": {"resourceVersion": self.revision.to_string()}, "items": items}),
            );
        };
        let Some(mut object) = self.objects.get(&(collection.to_owned(), name.to_owned())).cloned() else {
            return (
                404,
                json!({"status": "Failure", "code": 404, "reason": "NotFound", "details": {"name": name}}),
            );
        };
        let expected = &body["metadata"]["resourceVersion"];
        if !expected.is_null() && *expected != object["metadata"]["resourceVersion"] {
            return failure(409, "Conflict");
        }
        if let (&Method::PUT | &Method::PATCH, Some(code)) = (method, self.rejected.get(name)) {
            return failure(*code, "Rejected");
        }
        let object = match *method {
            Method::DELETE => self.delete(collection, object),
            Method::PUT => self.write(collection, body),
            Method::PATCH => {
                merge(&mut object, &body);
                self.write(collection, object)
            }
            _ => object,
        };
        (200, object)
    }
}

impl FakeApiServer {
    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    /// Creates an object whose UID equals its name.
    pub(super) fn create(&self, kind: Kind, name: &str, mut object: Value) {
        object["metadata"]["name"] = json!(name);
        if !matches!(kind, ("", "Namespace" | "Node" | "PersistentVolume"))
            && object["metadata"]["namespace"].is_null()
        {
            object["metadata"]["namespace"] = json!("ns");
        }
        self.state().create(&collection(kind), object);
    }

    pub(super) fn update(&self, kind: Kind, name: &str, change: impl FnOnce(&mut Value)) {
        let mut object = self.get(kind, name).expect("object exists");
        change(&mut object);
        self.state().write(&collection(kind), object);
    }

    pub(super) fn list(&self, kind: Kind) -> Vec<Value> {
        self.state().list(&collection(kind))
    }

    pub(super) fn get(&self, kind: Kind, name: &str) -> Option<Value> {
        self.state().objects.get(&(collection(kind), name.to_owned())).cloned()
    }

    pub(super) fn delete(&self, kind: Kind, name: &str) {
        let object = self.get(kind, name).expect("object exists");
        self.state().delete(&collection(kind), object);
    }

    pub(super) fn open_watches(&self, kind: Kind) -> usize {
        self.state().watches.get(&collection(kind)).map_or(0, |token| Arc::strong_count(token) - 1)
    }

    pub(super) fn client(&self) -> Client {
        let server = self.clone();
        let service = tower::service_fn(move |request: Request<Body>| {
            let server = server.clone();
            async move {
                let (code, frames) = server.serve(request).await;
                Response::builder().status(code).body(StreamBody::new(frames))
            }
        });
        client::in_process::client(service, None)
    }

    async fn serve(&self, request: Request<Body>) -> (u16, Frames) {
        let (head, body) = request.into_parts();
        let body =
            serde_json::from_slice(&body.collect_bytes().await.expect("readable body")).unwrap_or_default();
        let reply = |(code, value): (u16, Value)| (code, stream::iter([Ok(frame(&value))]).boxed());
        let segments: Vec<&str> = head.uri.path().split('/').skip(1).collect();
        let (group, rest) = match &segments[..] {
            [root] => return reply((200, self.state().discovery(*root == "api"))),
            ["api", _, rest @ ..] => ("", rest),
            [_, group, _, rest @ ..] => (*group, rest),
            _ => panic!("unexpected path {}", head.uri),
        };
        let rest = match rest {
            ["namespaces", _, "finalize" | "status"] => rest,
            ["namespaces", _, rest @ ..] if !rest.is_empty() => rest,
            rest => rest,
        };
        let target = format!("{group}/{}", rest[0]);
        if self.state().broken.iter().any(|kind| collection(*kind) == target) {
            return reply(failure(503, "ServiceUnavailable"));
        }
        let query: BTreeMap<&str, &str> =
            head.uri.query().unwrap_or_default().split('&').filter_map(|pair| pair.split_once('=')).collect();
        if query.contains_key("watch") {
            return (
                200,
                self.watch(target, query["resourceVersion"].parse().expect("valid resourceVersion")),
            );
        }
        let name = rest.get(1).copied();
        let prefix = self.state().webhook_hangs_for;
        if head.method == Method::DELETE
            && name.zip(prefix).is_some_and(|(name, prefix)| name.starts_with(prefix))
        {
            tokio::time::sleep(WEBHOOK_TIMEOUT).await;
            return reply(failure(500, "InternalError"));
        }
        reply(self.state().handle(&head.method, &target, name, body))
    }

    /// Streams a collection's events after revision `from`. Events of other collections become bookmarks.
    fn watch(&self, collection: String, from: u64) -> Frames {
        let token = self.state().watches.entry(collection.clone()).or_default().clone();
        let next = |(server, collection, from, token): (FakeApiServer, String, u64, Arc<()>)| async move {
            loop {
                let event = server.state().events.iter().find(|(revision, ..)| *revision > from).cloned();
                let lags = server.state().lagging.iter().any(|kind| self::collection(*kind) == collection);
                if !lags && let Some((revision, of, event)) = event {
                    let metadata = json!({"resourceVersion": revision.to_string()});
                    let bookmark = json!({"type": "BOOKMARK", "object": {"metadata": metadata}});
                    let line = frame(if of == collection { &event } else { &bookmark });
                    return Some((Ok(line), (server, collection, revision, token)));
                }
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        stream::unfold((self.clone(), collection, from, token), next).boxed()
    }
}

fn frame(value: &Value) -> Frame<Bytes> {
    Frame::data(Bytes::from(format!("{value}\n")))
}
