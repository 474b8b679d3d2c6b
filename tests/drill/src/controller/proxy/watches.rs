//! Relays watches event by event, so that they can be held and ended. Events are never dropped, changed or reordered
//! within a stream.

use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures::stream::{self, BoxStream, StreamExt};
use parking_lot::Mutex;
use tokio::io::AsyncRead;
use tokio::sync::watch;
use tokio_util::codec::{Decoder, FramedRead};
use tokio_util::sync::CancellationToken;

/// After a hold, this many events come [`PACE`] apart, so that the controller acts on the states in between.
const PACED_EVENTS: u32 = 30;
const PACE: Duration = Duration::from_millis(20);

/// How the events of a stream are delimited.
pub(super) enum Framing {
    /// JSON.
    Lines,
    /// Protobuf.
    LengthPrefixed,
    /// A WebSocket, which is relayed as it arrives.
    Opaque,
}

impl Decoder for Framing {
    type Item = Bytes;
    type Error = io::Error;

    fn decode(&mut self, buffer: &mut BytesMut) -> io::Result<Option<Bytes>> {
        let length = match self {
            Framing::Lines => buffer.iter().position(|byte| *byte == b'\n').map(|end| end + 1),
            Framing::LengthPrefixed => {
                buffer.first_chunk().map(|prefix| 4 + u32::from_be_bytes(*prefix) as usize)
            }
            Framing::Opaque => Some(buffer.len()),
        };
        let complete = length.filter(|length| (1..=buffer.len()).contains(length));
        Ok(complete.map(|length| buffer.split_to(length).freeze()))
    }
}

/// How a watch ends.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Ending {
    /// As at its timeout.
    Clean,
    /// With its connection.
    Broken,
}

struct Open {
    replica: usize,
    resource: String,
    end: CancellationToken,
    connection: CancellationToken,
}

impl Open {
    fn is_of(&self, resource: &str) -> bool {
        resource.is_empty() || resource == self.resource
    }
}

/// The open watches. An empty resource stands for all.
#[derive(Default)]
pub(crate) struct Watches {
    open: Mutex<Vec<Weak<Open>>>,
    held: watch::Sender<Option<String>>,
}

impl Watches {
    pub(crate) fn hold(&self, resource: &str) {
        self.held.send_replace(Some(resource.to_owned()));
    }

    pub(crate) fn release(&self) {
        self.held.send_replace(None);
    }

    pub(crate) fn end(&self, resource: &str, ending: Ending) {
        for watch in self.live().iter().filter(|watch| watch.is_of(resource)) {
            if ending == Ending::Broken {
                watch.connection.cancel();
            }
            watch.end.cancel();
        }
    }

    pub(crate) fn count(&self, replica: usize) -> usize {
        self.live().iter().filter(|watch| watch.replica == replica).count()
    }

    pub(crate) fn has(&self, resource: &str) -> bool {
        self.live().iter().any(|watch| watch.is_of(resource))
    }

    fn live(&self) -> Vec<Arc<Open>> {
        let mut open = self.open.lock();
        open.retain(|watch| watch.strong_count() > 0);
        open.iter().filter_map(Weak::upgrade).filter(|watch| !watch.end.is_cancelled()).collect()
    }

    /// Returns the events of `source` as the controller is to get them. Those that are held stay with the server.
    pub(super) fn relay(
        &self,
        replica: usize,
        resource: String,
        connection: CancellationToken,
        source: FramedRead<Box<dyn AsyncRead + Send + Unpin>, Framing>,
    ) -> BoxStream<'static, io::Result<Bytes>> {
        let open = Arc::new(Open { replica, resource, end: CancellationToken::new(), connection });
        self.open.lock().push(Arc::downgrade(&open));
        let ended = open.end.clone().cancelled_owned();
        let state = (source, open, self.held.subscribe(), 0);
        let events = stream::unfold(state, |(mut source, open, mut held, mut paced)| async move {
            let event = source.next().await?;
            let is_free = |held: &Option<String>| held.as_ref().is_none_or(|resource| !open.is_of(resource));
            if !is_free(&held.borrow()) {
                held.wait_for(is_free).await.ok()?;
                paced = PACED_EVENTS;
            }
            if paced > 0 {
                paced -= 1;
                tokio::time::sleep(PACE).await;
            }
            Some((event, (source, open, held, paced)))
        });
        events.take_until(ended).boxed()
    }
}
