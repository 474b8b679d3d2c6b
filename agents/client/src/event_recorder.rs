//! The event recorder: writes the core/v1 Events that `kubectl describe` shows. The client-go counterparts
//! are `EventRecorder` and `EventCorrelator` in `tools/record`.
//!
//! Repeats of an event increment the count of one Event object, and their writes are rate limited.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicI64, Ordering};

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{Event, EventSource, ObjectReference};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, ObjectMeta, Time};
use kube::api::{Patch, PatchParams, PostParams};
use kube::{Api, Client};
use parking_lot::Mutex;
use serde_json::json;

use crate::retry_budget::is_refusal;

/// Number of events that are tracked regardless of age.
const TRACKED_MIN: usize = 1024;
/// Beyond that number, an event that has not recurred for this long is evicted and its count restarts.
/// Thousands of unschedulable pods repeat their event every 30 s; evicting them sooner would create a new
/// Event object each time.
const TRACKED_TTL: SignedDuration = SignedDuration::from_secs(600);
/// Number of tracked events at which the cache is cleared.
const TRACKED_MAX: usize = 32 * 1024;
/// The rate limit for a repeating event: a burst of 25 writes, then one every five minutes with the
/// accumulated count.
const WRITE_INTERVAL: SignedDuration = SignedDuration::from_secs(300);
const WRITE_BURST: SignedDuration = SignedDuration::from_secs(25 * 300);

/// An event recorder for one component.
pub struct Recorder {
    client: Client,
    component: String,
    host: String,
    tracked: Mutex<BTreeMap<EventKey, EventState>>,
    /// The timestamp in the last event name, in nanoseconds. Keeps the names of simultaneous events unique.
    last_name: AtomicI64,
}

#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
struct EventKey {
    namespace: String,
    uid: String,
    name: String,
    field: String,
    kind: String,
    event_type: String,
    reason: String,
    message: String,
}

struct EventState {
    event: String,
    count: i32,
    last: Timestamp,
    /// The rate limiter state. Each write advances it by [`WRITE_INTERVAL`], up to [`WRITE_BURST`] into the
    /// future.
    limited_until: Timestamp,
}

/// The write for one occurrence of an event. Sending it twice has the same effect as sending it once.
pub(crate) struct EventWrite {
    key: EventKey,
    change: Change,
    at: Timestamp,
}

enum Change {
    Create(Box<Event>),
    Count { event: String, count: i32 },
}

impl Recorder {
    /// Creates a recorder for a component such as `kubelet`. `host` is empty if the component is not tied to
    /// a node.
    pub fn new(client: Client, component: &str, host: &str) -> Recorder {
        Recorder {
            client,
            component: component.to_owned(),
            host: host.to_owned(),
            tracked: Mutex::default(),
            last_name: AtomicI64::default(),
        }
    }

    /// Records an event for an object. Events are best effort: a failure is logged and not retried.
    pub async fn record(
        &self,
        involved_object: &ObjectReference,
        event_type: &str,
        reason: &str,
        message: &str,
        now: Timestamp,
    ) {
        if let Some(write) = self.prepare(involved_object, event_type, reason, message, now) {
            self.write(&write).await;
        }
    }

    /// Counts an event, and returns the write that it needs unless it is rate limited.
    pub(crate) fn prepare(
        &self,
        involved_object: &ObjectReference,
        event_type: &str,
        reason: &str,
        message: &str,
        now: Timestamp,
    ) -> Option<EventWrite> {
        let namespace = involved_object
            .namespace
            .clone()
            .filter(|name| !name.is_empty())
            .unwrap_or_else(|| "default".to_owned());
        let key = EventKey {
            namespace: namespace.clone(),
            uid: involved_object.uid.clone().unwrap_or_default(),
            name: involved_object.name.clone().unwrap_or_default(),
            field: involved_object.field_path.clone().unwrap_or_default(),
            kind: involved_object.kind.clone().unwrap_or_default(),
            event_type: event_type.to_owned(),
            reason: reason.to_owned(),
            message: message.to_owned(),
        };
        let change = match self.count_repeat(&key, now) {
            Some((_, _, false)) => return None,
            Some((event, count, true)) => Change::Count { event, count },
            None => Change::Create(Box::new(self.new_event(
                involved_object,
                &namespace,
                event_type,
                reason,
                message,
                now,
            ))),
        };
        Some(EventWrite { key, change, at: now })
    }

    /// Sends a write once. Returns false if no master could decide on it, in which case it may be sent again.
    pub(crate) async fn write(&self, EventWrite { key, change, at }: &EventWrite) -> bool {
        let api: Api<Event> = Api::namespaced(self.client.clone(), &key.namespace);
        let written = match change {
            Change::Count { event, count } => {
                let patch = json!({ "count": count, "lastTimestamp": Time(*at) });
                api.patch(event, &PatchParams::default(), &Patch::Merge(&patch)).await
            }
            Change::Create(event) => {
                let created = api.create(&PostParams::default(), event).await;
                if created.is_ok() {
                    self.track(key.clone(), event.metadata.name.clone().unwrap_or_default(), *at);
                }
                created
            }
        };
        let Err(error) = written else { return true };
        tracing::debug!(%error, reason = key.reason, "failed to record event");
        match error {
            kube::Error::Service(_) | kube::Error::HyperError(_) => false,
            kube::Error::Api(status) if matches!(status.code, 503 | 504) => false,
            // The Event still exists, and forgetting it would also reset its rate limit.
            kube::Error::Api(status) if is_refusal(status.code) => true,
            // Other refusals may concern only this Event or its namespace, which must not hold up the others.
            _ => {
                self.tracked.lock().remove(key);
                true
            }
        }
    }

    /// Counts a repeat of a tracked event. Returns the Event's name, the new count and whether a write is
    /// due.
    fn count_repeat(&self, key: &EventKey, now: Timestamp) -> Option<(String, i32, bool)> {
        let mut tracked = self.tracked.lock();
        let state = tracked.get_mut(key)?;
        state.count += 1;
        state.last = now;
        // The upper bound applies only if the clock has moved back.
        state.limited_until = state.limited_until.clamp(now, now + WRITE_BURST);
        let limited_until = state.limited_until + WRITE_INTERVAL;
        let is_due = now.duration_until(limited_until) <= WRITE_BURST;
        if is_due {
            state.limited_until = limited_until;
        }
        Some((state.event.clone(), state.count, is_due))
    }

    fn track(&self, key: EventKey, event: String, now: Timestamp) {
        let mut tracked = self.tracked.lock();
        if tracked.len() >= TRACKED_MAX {
            tracked.clear();
        } else if tracked.len().is_multiple_of(TRACKED_MIN) {
            tracked.retain(|_, state| now.duration_since(state.last) < TRACKED_TTL);
        }
        tracked.insert(key, EventState { event, count: 1, last: now, limited_until: now + WRITE_INTERVAL });
    }

    fn next_name(&self, now: Timestamp) -> i64 {
        let now = i64::try_from(now.as_nanosecond()).unwrap_or(i64::MAX);
        let next = |last: i64| now.max(last.saturating_add(1));
        next(self.last_name.update(Ordering::Relaxed, Ordering::Relaxed, next))
    }

    fn new_event(
        &self,
        involved_object: &ObjectReference,
        namespace: &str,
        event_type: &str,
        reason: &str,
        message: &str,
        now: Timestamp,
    ) -> Event {
        // Upstream's naming scheme: the object name and the time in hexadecimal nanoseconds.
        let name =
            format!("{}.{:x}", involved_object.name.as_deref().unwrap_or("unknown"), self.next_name(now));
        Event {
            metadata: ObjectMeta {
                name: Some(name),
                namespace: Some(namespace.to_owned()),
                ..ObjectMeta::default()
            },
            involved_object: involved_object.clone(),
            type_: Some(event_type.to_owned()),
            reason: Some(reason.to_owned()),
            message: Some(message.to_owned()),
            first_timestamp: Some(Time(now)),
            last_timestamp: Some(Time(now)),
            count: Some(1),
            event_time: None::<MicroTime>,
            reporting_component: Some(self.component.clone()),
            reporting_instance: Some(self.host.clone()),
            source: Some(EventSource {
                component: Some(self.component.clone()),
                host: Some(self.host.clone()).filter(|host| !host.is_empty()),
            }),
            ..Event::default()
        }
    }
}

#[cfg(test)]
mod tests {

    use http::{Request, Response};
    use kube::client::Body;
    use tower::service_fn;

    use super::*;

    fn recorder() -> Recorder {
        let unresponsive = service_fn(|_: Request<Body>| std::future::pending::<Result<Response<Body>, !>>());
        Recorder::new(Client::new(unresponsive, "default"), "test", "")
    }

    #[tokio::test]
    async fn repeating_event_is_rate_limited() {
        let recorder = recorder();
        let at = |second: i64| Timestamp::from_second(second).expect("a time");
        recorder.track(EventKey::default(), "event".to_owned(), at(0));
        // Repeat the event every ten seconds for two hours.
        let is_written = |second: &i64| {
            recorder.count_repeat(&EventKey::default(), at(*second)).is_some_and(|event| event.2)
        };
        let written: Vec<i64> = (10..7200).step_by(10).filter(is_written).collect();
        assert_eq!(written[..24], (10..250).step_by(10).collect::<Vec<i64>>());
        assert_eq!(written[24..27], [300, 600, 900]);
        assert_eq!(recorder.count_repeat(&EventKey::default(), at(7200)).map(|event| event.1), Some(721));
        assert_eq!([0, 300].each_ref().map(is_written), [false, true], "the clock has moved back");
    }

    #[tokio::test]
    async fn recurring_events_stay_tracked_and_idle_ones_are_evicted() {
        let recorder = recorder();
        let key = |pod: i64| EventKey { name: format!("pod-{pod}"), ..EventKey::default() };
        let at = |second: i64| Timestamp::from_second(second).expect("a time");
        (0..5000).for_each(|pod| recorder.track(key(pod), "event".to_owned(), at(pod / 100)));
        assert!((0..5000).all(|pod| recorder.count_repeat(&key(pod), at(60)).is_some()));
        (5000..7000).for_each(|pod| recorder.track(key(pod), "event".to_owned(), at(3600)));
        assert_eq!(recorder.tracked.lock().len(), 2000);
    }
}
