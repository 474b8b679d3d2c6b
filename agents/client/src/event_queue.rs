//! A bounded, non-blocking queue in front of the event [`Recorder`]. The client-go counterpart is
//! `tools/record.EventBroadcaster`.

use std::borrow::Cow;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use component_base::{Backoff, env};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::ObjectReference;
use tokio::sync::mpsc;
use tokio::sync::mpsc::error::TrySendError;

use crate::event_recorder::Recorder;

/// Maximum number of queued events. If the API server falls behind, new events are dropped rather than
/// blocking the caller.
const QUEUE_MAX: usize = 1024;
/// Pause after each write, unless the queue is at least half full. Events come in bursts, just when the work
/// that they describe needs the API server. Upstream's kubelet and scheduler are also limited to 50 requests
/// per second.
const WRITE_PAUSE: Duration = Duration::from_millis(20);
/// The pauses between attempts to write an event while no master takes it. client-go pauses for ten seconds.
const RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(10));

/// An event reason. Usually a constant, but some rejections include a resource name.
type Reason = Cow<'static, str>;

/// The sending half of the queue. Sending never blocks.
#[derive(Clone)]
pub struct EventQueue {
    sender: mpsc::Sender<Item>,
    dropped: Arc<AtomicUsize>,
}

struct Item {
    involved_object: ObjectReference,
    event_type: &'static str,
    reason: Reason,
    message: String,
    at: Timestamp,
}

/// The receiving half of the queue, which writes events in order.
pub struct EventWriter {
    recorder: Recorder,
    receiver: mpsc::Receiver<Item>,
}

/// Creates a queue that feeds `recorder`.
pub fn channel(recorder: Recorder) -> (EventQueue, EventWriter) {
    let (sender, receiver) = mpsc::channel(QUEUE_MAX);
    (EventQueue { sender, dropped: Arc::default() }, EventWriter { recorder, receiver })
}

impl EventQueue {
    /// Queues a `Normal` event for an object.
    pub fn normal(
        &self,
        involved_object: ObjectReference,
        reason: impl Into<Reason>,
        message: impl Into<String>,
    ) {
        self.send(involved_object, "Normal", reason.into(), message.into());
    }

    /// Queues a `Warning` event for an object.
    pub fn warning(
        &self,
        involved_object: ObjectReference,
        reason: impl Into<Reason>,
        message: impl Into<String>,
    ) {
        self.send(involved_object, "Warning", reason.into(), message.into());
    }

    fn send(
        &self,
        involved_object: ObjectReference,
        event_type: &'static str,
        reason: Reason,
        message: String,
    ) {
        let item = Item { involved_object, event_type, reason, message, at: env::now() };
        if let Err(TrySendError::Full(Item { involved_object, reason, .. })) = self.sender.try_send(item) {
            let dropped = self.dropped.fetch_add(1, Ordering::Relaxed) + 1;
            // Log only the 1st, 2nd, 4th, 8th, ... dropped event.
            if dropped.is_power_of_two() {
                let object = involved_object.name.as_deref().unwrap_or_default();
                tracing::warn!(dropped, object, %reason, "event queue is full; dropping event");
            }
        }
    }
}

impl EventWriter {
    /// Writes events until all senders are dropped. During an outage they stay in the queue.
    pub async fn run(mut self) {
        while let Some(Item { involved_object, event_type, reason, message, at }) = self.receiver.recv().await
        {
            if let Some(write) = self.recorder.prepare(&involved_object, event_type, &reason, &message, at) {
                let mut retry = RETRY;
                while !self.recorder.write(&write).await && !self.receiver.is_closed() {
                    retry.wait().await;
                }
            }
            if self.receiver.len() < QUEUE_MAX / 2 {
                tokio::time::sleep(WRITE_PAUSE).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use http::{Request, Response};
    use kube::client::Body;
    use serde_json::{Value, json};
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn events_outlast_an_outage_and_a_refused_one_holds_up_no_other() {
        let (taken, mut received) = mpsc::channel(8);
        let recovery = Instant::now() + Duration::from_secs(600);
        let service = tower::service_fn(move |request: Request<Body>| {
            let taken = taken.clone();
            async move {
                if Instant::now() < recovery {
                    return Err(tower::BoxError::from("connection refused"));
                }
                let event: Value = serde_json::from_slice(&request.into_body().collect_bytes().await?)?;
                let code = if event["reason"] == "Refused" { 429 } else { 200 };
                taken.send(format!("{} {}", event["reason"], event["count"])).await?;
                let body = json!({ "metadata": {}, "code": code }).to_string();
                Ok(Response::builder().status(code).body(Body::from(body.into_bytes()))?)
            }
        });
        let (queue, writer) = channel(Recorder::new(kube::Client::new(service, "default"), "test", ""));
        for reason in ["Unhealthy", "Unhealthy", "Refused", "Killing"] {
            queue.warning(ObjectReference::default(), reason, "");
        }
        let _ = tokio::time::timeout(Duration::from_secs(700), writer.run()).await;
        let written: Vec<String> = std::iter::from_fn(|| received.try_recv().ok()).collect();
        assert_eq!(written, [r#""Unhealthy" 1"#, "null 2", r#""Refused" 1"#, r#""Killing" 1"#]);
    }
}
