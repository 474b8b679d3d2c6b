//! The limit on the logs, exec, attach and port forwarding streams of one namespace, so that its tenant cannot
//! take all connections or the memory of the kubelet. There is no upstream counterpart.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use http::StatusCode;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::server::response::HttpError;

/// A quarter of the listener's connections, and more than one for each pod of a node.
const STREAMS_PER_NAMESPACE: usize = 128;
/// The connections that all port forwarding streams of a namespace may carry. Each buffers up to 80 KiB.
pub(crate) const FORWARDS_PER_NAMESPACE: usize = 512;

/// The free slots of each namespace that has a stream.
#[derive(Debug, Default)]
pub(crate) struct StreamLimit(Mutex<HashMap<String, Weak<Slots>>>);

#[derive(Debug)]
struct Slots {
    streams: Arc<Semaphore>,
    forwards: Arc<Semaphore>,
}

/// Counts one stream until all its clones are dropped.
#[derive(Clone, Debug)]
pub(crate) struct StreamSlot {
    _permit: Arc<OwnedSemaphorePermit>,
    namespace: Arc<Slots>,
}

impl StreamSlot {
    /// Counts `count` forwarded connections until the result is dropped, or fails with 429.
    pub(crate) fn forwards(&self, count: usize) -> Result<OwnedSemaphorePermit, HttpError> {
        let count = u32::try_from(count).unwrap_or(u32::MAX);
        self.namespace.forwards.clone().try_acquire_many_owned(count).map_err(|_| HttpError {
            code: StatusCode::TOO_MANY_REQUESTS,
            message: format!(
                "at most {FORWARDS_PER_NAMESPACE} connections can be forwarded to the pods of one namespace on this \
                 node; close some of them"
            ),
        })
    }
}

impl StreamLimit {
    /// Takes a slot for a stream of a pod in `namespace`, or fails with 429.
    pub(crate) fn acquire(&self, namespace: &str) -> Result<StreamSlot, HttpError> {
        let mut namespaces = self.0.lock();
        namespaces.retain(|_, slots| slots.strong_count() > 0);
        let slots = namespaces.get(namespace).and_then(Weak::upgrade).unwrap_or_else(|| {
            let slots = Arc::new(Slots {
                streams: Arc::new(Semaphore::new(STREAMS_PER_NAMESPACE)),
                forwards: Arc::new(Semaphore::new(FORWARDS_PER_NAMESPACE)),
            });
            namespaces.insert(namespace.to_owned(), Arc::downgrade(&slots));
            slots
        });
        let permit = slots.streams.clone().try_acquire_owned().map_err(|_| HttpError {
            code: StatusCode::TOO_MANY_REQUESTS,
            message: format!(
                "the pods of namespace {namespace:?} already have {STREAMS_PER_NAMESPACE} open logs, exec, attach \
                 and port forwarding streams on this node; close some of them"
            ),
        })?;
        Ok(StreamSlot { _permit: Arc::new(permit), namespace: slots })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_namespace_cannot_take_the_streams_of_another() {
        let limit = StreamLimit::default();
        let mut slots: Vec<_> = std::iter::from_fn(|| limit.acquire("greedy").ok()).take(1000).collect();
        assert_eq!(slots.len(), STREAMS_PER_NAMESPACE);
        assert!(limit.acquire("other").is_ok());
        slots.pop();
        assert!(limit.acquire("greedy").is_ok());
    }
}
