//! CoreEvents that are written beside the work they tell of.

use std::borrow::Cow;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::ObjectReference;
use tokio::sync::mpsc;
use tokio::sync::mpsc::error::TrySendError;

use crate::event_recorder::Recorder;

/// Events waiting to be written. When the API server is slower than that, the newest are dropped: an
/// event is worth less than the work.
const QUEUE_MAX: usize = 1024;
/// So long the API server is left to others after each event, unless events would soon be dropped: they come in bursts,
/// just when the work that they tell of needs it. Upstream's kubelet and scheduler write 50 a second, too.
const PAUSE: Duration = Duration::from_millis(20);

/// Nearly always a constant; a refusal names the resource.
type Reason = Cow<'static, str>;

/// Takes events, and makes nobody wait for them.
#[derive(Clone)]
pub struct EventQueue {
    sender: mpsc::Sender<Item>,
    dropped: Arc<AtomicUsize>,
}

struct Item {
    about: ObjectReference,
    event_type: &'static str,
    reason: Reason,
    message: String,
    at: Timestamp,
}

/// The end of the queue that writes, in the order in which the events came.
pub struct EventWriter {
    recorder: Recorder,
    receiver: mpsc::Receiver<Item>,
}

/// A queue of events for `recorder`.
pub fn channel(recorder: Recorder) -> (EventQueue, EventWriter) {
    let (sender, receiver) = mpsc::channel(QUEUE_MAX);
    (EventQueue { sender, dropped: Arc::default() }, EventWriter { recorder, receiver })
}

impl EventQueue {
    /// Something happened to `about`, as it should.
    pub fn normal(&self, about: ObjectReference, reason: impl Into<Reason>, message: impl Into<String>) {
        self.send(about, "Normal", reason.into(), message.into());
    }

    /// Something is wrong with `about`.
    pub fn warning(&self, about: ObjectReference, reason: impl Into<Reason>, message: impl Into<String>) {
        self.send(about, "Warning", reason.into(), message.into());
    }

    fn send(&self, about: ObjectReference, event_type: &'static str, reason: Reason, message: String) {
        let item = Item { about, event_type, reason, message, at: Timestamp::now() };
        if let Err(TrySendError::Full(Item { about, reason, .. })) = self.sender.try_send(item) {
            let dropped = self.dropped.fetch_add(1, Ordering::Relaxed) + 1;
            // Of thousands, a dozen lines tell.
            if dropped.is_power_of_two() {
                let object = about.name.as_deref().unwrap_or_default();
                tracing::warn!(dropped, object, %reason, "too many events wait to be written: this one is dropped");
            }
        }
    }
}

impl EventWriter {
    /// Writes until every sender is gone.
    pub async fn run(mut self) {
        while let Some(Item { about, event_type, reason, message, at }) = self.receiver.recv().await {
            self.recorder.record(&about, event_type, &reason, &message, at).await;
            if self.receiver.len() < QUEUE_MAX / 2 {
                tokio::time::sleep(PAUSE).await;
            }
        }
    }
}
