//! Watches that stay open during faults and resume from their last resourceVersion, like a reflector.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use parking_lot::Mutex;
use serde_json::Value;
use tokio_util::task::AbortOnDropHandle;

use crate::api::Api;
use crate::recorder::wait_until;
use crate::traffic::resource_version;

/// A stream is resumed after this long, in case its master is paused or gone.
const STREAM_SECONDS: u64 = 5;
const CATCH_UP_WAIT: Duration = Duration::from_secs(60);

/// A running watch on one master.
pub struct Watch {
    events: Arc<Mutex<Vec<Value>>>,
    _task: AbortOnDropHandle<()>,
}

impl Watch {
    /// Watches the collection at `path` from resourceVersion `since`.
    pub fn start(api: Arc<Api>, path: &'static str, since: u64) -> Watch {
        let events = Arc::new(Mutex::new(Vec::new()));
        let delivered = events.clone();
        let task = tokio::spawn(async move {
            let mut cursor = since;
            loop {
                let path =
                    format!("{path}?watch=true&resourceVersion={cursor}&timeoutSeconds={STREAM_SECONDS}");
                let stream = api.stream(&path, |event| {
                    if let Some(version) =
                        resource_version(&event["object"]).filter(|_| event["type"] != "ERROR")
                    {
                        cursor = version;
                        delivered.lock().push(event);
                    }
                });
                let _ = tokio::time::timeout(Duration::from_secs(STREAM_SECONDS + 1), stream).await;
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        });
        Watch { events, _task: AbortOnDropHandle::new(task) }
    }

    /// Ends the watch, and returns the events so far.
    pub fn into_events(self) -> Vec<Value> {
        std::mem::take(&mut *self.events.lock())
    }

    /// Returns the object of each event so far.
    pub fn objects(&self) -> Vec<Value> {
        self.events.lock().iter().map(|event| event["object"].clone()).collect()
    }

    /// Waits for an event at or after resourceVersion `until`, and returns the events up to that version.
    pub(crate) async fn finish(self, until: u64) -> Result<Vec<Value>> {
        let version = |event: &Value| resource_version(&event["object"]).unwrap_or(0);
        let has_arrived = async || self.events.lock().last().is_some_and(|last| version(last) >= until);
        ensure!(
            wait_until(CATCH_UP_WAIT, has_arrived).await,
            "a watch did not reach resourceVersion {until}"
        );
        Ok(std::mem::take(&mut *self.events.lock())
            .into_iter()
            .filter(|event| version(event) <= until)
            .collect())
    }
}
