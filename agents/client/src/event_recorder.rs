//! CoreEvents: what `kubectl describe` shows under an object.
//!
//! The same event about the same object is counted up in one Event object, and written less often when it goes on
//! coming, as upstream's correlator does.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Mutex, PoisonError};

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{Event, EventSource, ObjectReference};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, ObjectMeta, Time};
use kube::api::{Patch, PatchParams, PostParams};
use kube::{Api, Client};
use serde_json::json;

/// So many events are remembered for counting up, however long ago they were.
const REMEMBERED_MIN: usize = 1024;
/// Of more than that, those that have not come again for so long are forgotten and start again at one. Thousands of
/// Pods that fit nowhere come again every half a minute: forgotten, each would leave a new Event object each time.
const REMEMBERED_FOR: SignedDuration = SignedDuration::from_secs(600);
/// At so many all are forgotten.
const REMEMBERED_MAX: usize = 32 * 1024;
/// An event that comes again and again is written 25 times at once, and then every five minutes, with the whole count.
const WRITTEN_EVERY: SignedDuration = SignedDuration::from_secs(300);
const WRITTEN_AHEAD: SignedDuration = SignedDuration::from_secs(25 * 300);

/// Records events in the name of one component.
pub struct Recorder {
    client: Client,
    component: String,
    host: String,
    seen: Mutex<BTreeMap<Seen, Counted>>,
    /// The time in the last name, in nanoseconds: what happens at one time needs several names.
    last_name: AtomicI64,
}

#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Seen {
    namespace: String,
    uid: String,
    name: String,
    field: String,
    kind: String,
    event_type: String,
    reason: String,
    message: String,
}

struct Counted {
    event: String,
    count: i32,
    last: Timestamp,
    /// Each writing costs [`WRITTEN_EVERY`], of which at most [`WRITTEN_AHEAD`] may lie ahead.
    paid_until: Timestamp,
}

impl Recorder {
    /// A recorder for `component` (as `kubelet`), on `host` if it is bound to one.
    pub fn new(client: Client, component: &str, host: &str) -> Recorder {
        Recorder {
            client,
            component: component.to_owned(),
            host: host.to_owned(),
            seen: Mutex::default(),
            last_name: AtomicI64::default(),
        }
    }

    /// Records that `reason` happened to `about`. A failure is traced and not retried: an event is
    /// worth less than the work it tells of.
    pub async fn record(
        &self,
        about: &ObjectReference,
        event_type: &str,
        reason: &str,
        message: &str,
        now: Timestamp,
    ) {
        let namespace =
            about.namespace.clone().filter(|name| !name.is_empty()).unwrap_or_else(|| "default".to_owned());
        let seen = Seen {
            namespace: namespace.clone(),
            uid: about.uid.clone().unwrap_or_default(),
            name: about.name.clone().unwrap_or_default(),
            field: about.field_path.clone().unwrap_or_default(),
            kind: about.kind.clone().unwrap_or_default(),
            event_type: event_type.to_owned(),
            reason: reason.to_owned(),
            message: message.to_owned(),
        };
        let api: Api<Event> = Api::namespaced(self.client.clone(), &namespace);
        let written = match self.count_up(&seen, now) {
            Some((_, _, false)) => return,
            Some((event, count, true)) => {
                let patch = json!({ "count": count, "lastTimestamp": Time(now) });
                api.patch(&event, &PatchParams::default(), &Patch::Merge(&patch)).await.map(|_| ())
            }
            None => {
                let event = self.new_event(about, &namespace, event_type, reason, message, now);
                let name = event.metadata.name.clone().unwrap_or_default();
                let created = api.create(&PostParams::default(), &event).await.map(|_| ());
                if created.is_ok() {
                    self.remember(seen.clone(), name, now);
                }
                created
            }
        };
        if let Err(error) = written {
            self.seen.lock().unwrap_or_else(PoisonError::into_inner).remove(&seen);
            tracing::debug!(%error, reason, "an event was not recorded");
        }
    }

    /// The Event object of an event that came before, how often it has come, and whether that is to be written.
    fn count_up(&self, seen: &Seen, now: Timestamp) -> Option<(String, i32, bool)> {
        let mut all = self.seen.lock().unwrap_or_else(PoisonError::into_inner);
        let counted = all.get_mut(seen)?;
        counted.count += 1;
        counted.last = now;
        let paid_until = counted.paid_until.max(now) + WRITTEN_EVERY;
        let is_due = now.duration_until(paid_until) <= WRITTEN_AHEAD;
        if is_due {
            counted.paid_until = paid_until;
        }
        Some((counted.event.clone(), counted.count, is_due))
    }

    fn remember(&self, seen: Seen, event: String, now: Timestamp) {
        let mut all = self.seen.lock().unwrap_or_else(PoisonError::into_inner);
        if all.len() >= REMEMBERED_MAX {
            all.clear();
        } else if all.len().is_multiple_of(REMEMBERED_MIN) {
            all.retain(|_, counted| now.duration_since(counted.last) < REMEMBERED_FOR);
        }
        all.insert(seen, Counted { event, count: 1, last: now, paid_until: now + WRITTEN_EVERY });
    }

    fn next_name(&self, now: Timestamp) -> i64 {
        let now = i64::try_from(now.as_nanosecond()).unwrap_or(i64::MAX);
        let next = |last: i64| now.max(last.saturating_add(1));
        // The closure always answers, so that this cannot fail.
        let last = self.last_name.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |last| Some(next(last)));
        next(last.unwrap_or(0))
    }

    fn new_event(
        &self,
        about: &ObjectReference,
        namespace: &str,
        event_type: &str,
        reason: &str,
        message: &str,
        now: Timestamp,
    ) -> Event {
        // Named as upstream does it: the object's name and the time in hexadecimal nanoseconds.
        let name = format!("{}.{:x}", about.name.as_deref().unwrap_or("unknown"), self.next_name(now));
        Event {
            metadata: ObjectMeta {
                name: Some(name),
                namespace: Some(namespace.to_owned()),
                ..ObjectMeta::default()
            },
            involved_object: about.clone(),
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
    use std::convert::Infallible;

    use http::{Request, Response};
    use kube::client::Body;
    use tower::service_fn;

    use super::*;

    fn recorder() -> Recorder {
        let nobody =
            service_fn(|_: Request<Body>| std::future::pending::<Result<Response<Body>, Infallible>>());
        Recorder::new(Client::new(nobody, "default"), "test", "")
    }

    #[tokio::test]
    async fn what_comes_again_and_again_is_written_less_often() {
        let recorder = recorder();
        let at = |second: i64| Timestamp::from_second(second).expect("a time");
        recorder.remember(Seen::default(), "event".to_owned(), at(0));
        // Every ten seconds for two hours.
        let written =
            |second: &i64| recorder.count_up(&Seen::default(), at(*second)).is_some_and(|event| event.2);
        let written: Vec<i64> = (10..7200).step_by(10).filter(written).collect();
        assert_eq!(written[..24], (10..250).step_by(10).collect::<Vec<i64>>());
        assert_eq!(written[24..27], [300, 600, 900]);
        assert_eq!(recorder.count_up(&Seen::default(), at(7200)).map(|event| event.1), Some(721));
    }

    #[tokio::test]
    async fn the_events_of_thousands_are_counted_up_as_long_as_they_come() {
        let recorder = recorder();
        let seen = |pod: i64| Seen { name: format!("pod-{pod}"), ..Seen::default() };
        let at = |second: i64| Timestamp::from_second(second).expect("a time");
        (0..5000).for_each(|pod| recorder.remember(seen(pod), "event".to_owned(), at(pod / 100)));
        assert!((0..5000).all(|pod| recorder.count_up(&seen(pod), at(60)).is_some()));
        (5000..7000).for_each(|pod| recorder.remember(seen(pod), "event".to_owned(), at(3600)));
        assert_eq!(recorder.seen.lock().expect("a lock").len(), 2000);
    }
}
