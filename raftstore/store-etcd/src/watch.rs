//! The Watch service: many watches on one stream.
//!
//! A stream is one state machine that the connection polls: no task and no queue of its own. It takes
//! requests as they come, and events whenever the connection has room for them. While it has none, every
//! watch of the stream is only a cursor into the store's history, so a slow client costs nothing but
//! itself, and what it has not taken in time it reads from history or, once compacted, is told so.

use std::collections::{BTreeMap, VecDeque};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures::stream::{AbortHandle, Abortable, BoxStream, SelectAll};
use futures::{FutureExt, Stream, StreamExt, stream};
use prost::Message;
use store_api::{
    Event, EventKind, KeyRange, Revision, Watch, WatchError, WatchItem, WatchRequest as StoreWatch,
};
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at};
use tonic::Status;

use crate::auth::Caller;
use crate::errors::{self, status};
use crate::facade::{Facade, number};
use crate::proto::etcdserverpb::watch_create_request::FilterType;
use crate::proto::etcdserverpb::watch_request::RequestUnion;
use crate::proto::etcdserverpb::{ResponseHeader, WatchCreateRequest, WatchRequest, WatchResponse};
use crate::proto::mvccpb;
use crate::range;

/// What stands for no watch, or for all of a stream.
const NO_WATCH: i64 = -1;
/// Revisions that go out in one message, where so many wait.
const JOINED_MAX: usize = 64;
/// No further one is added to so many bytes of values: clients in Java and Python take messages of up to 4 MiB.
const JOINED_BYTES_MAX: usize = 512 * 1024;
/// How often a stream that wants a leader looks for one.
const LEADER_POLL: Duration = Duration::from_secs(1);
/// After so many looks without a leader such a stream ends.
const LEADERLESS_MAX: u32 = 3;
/// The most watches that one stream may have.
const WATCHES_MAX: usize = 100_000;

/// What a watch brings, under its id.
type Brought = (i64, Result<Vec<WatchItem>, WatchError>);

/// One stream of watches.
struct Watches<S> {
    facade: Arc<Facade>,
    caller: Caller,
    requests: S,
    requests_over: bool,
    sources: SelectAll<BoxStream<'static, Brought>>,
    watches: BTreeMap<i64, Watching>,
    next_id: i64,
    /// Answers that are ready to go. Each step makes few, and no step is made while there are any.
    ready: VecDeque<WatchResponse>,
    /// The client asked how far all watches have come, when the store was at this revision.
    asked: Option<Revision>,
    progress: Interval,
    leader: Option<Interval>,
    leaderless: u32,
    over: bool,
}

/// One watch.
struct Watching {
    puts: bool,
    deletes: bool,
    prev_kv: bool,
    fragment: bool,
    notify: bool,
    /// Whether anything was sent since the last notification.
    sent: bool,
    /// Everything up to here was brought.
    reported: Revision,
    abort: AbortHandle,
}

impl Drop for Watching {
    fn drop(&mut self) {
        self.abort.abort();
    }
}

/// Answers a stream of requests.
pub(crate) fn watches(
    facade: Arc<Facade>,
    caller: Caller,
    requests: impl Stream<Item = Result<WatchRequest, Status>> + Send + 'static,
) -> BoxStream<'static, Result<WatchResponse, Status>> {
    let every = |period: Duration| {
        let mut interval = interval_at(Instant::now() + period, period);
        interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
        interval
    };
    let progress = every(facade.limits.progress_interval);
    let leader = caller.wants_leader().then(|| every(LEADER_POLL));
    Watches {
        facade,
        caller,
        requests: requests.boxed(),
        requests_over: false,
        sources: SelectAll::new(),
        watches: BTreeMap::new(),
        next_id: 0,
        ready: VecDeque::new(),
        asked: None,
        progress,
        leader,
        leaderless: 0,
        over: false,
    }
    .boxed()
}

impl<S: Stream<Item = Result<WatchRequest, Status>> + Unpin> Stream for Watches<S> {
    type Item = Result<WatchResponse, Status>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = &mut *self;
        loop {
            if let Some(response) = this.ready.pop_front() {
                return Poll::Ready(Some(Ok(response)));
            }
            if this.over {
                return Poll::Ready(None);
            }
            if !this.requests_over {
                match this.requests.poll_next_unpin(context) {
                    Poll::Ready(Some(Ok(request))) => {
                        this.take(request);
                        continue;
                    }
                    // Who has nothing more to ask may still listen.
                    Poll::Ready(None) => this.requests_over = true,
                    Poll::Ready(Some(Err(error))) => {
                        this.over = true;
                        return Poll::Ready(Some(Err(error)));
                    }
                    Poll::Pending => {}
                }
            }
            if let Poll::Ready(Some((id, brought))) = this.sources.poll_next_unpin(context) {
                if matches!(brought, Err(WatchError::Stopped(_))) {
                    // Of a watch that is cancelled, clients think that it is over. When the stream ends they go on
                    // with it at another member.
                    this.over = true;
                    return Poll::Ready(Some(Err(status(errors::STOPPED))));
                }
                this.deliver(id, brought);
                continue;
            }
            if this.progress.poll_tick(context).is_ready() {
                this.notify();
                continue;
            }
            if this.leader.as_mut().is_some_and(|leader| leader.poll_tick(context).is_ready()) {
                let known = this.facade.operations.member_status().leader.is_some();
                this.leaderless = if known { 0 } else { this.leaderless + 1 };
                if this.leaderless >= LEADERLESS_MAX {
                    this.over = true;
                    return Poll::Ready(Some(Err(status(errors::NO_LEADER))));
                }
                continue;
            }
            return Poll::Pending;
        }
    }
}

impl<S> Watches<S> {
    fn take(&mut self, request: WatchRequest) {
        match request.request_union {
            Some(RequestUnion::CreateRequest(request)) => self.create(&request),
            Some(RequestUnion::CancelRequest(request)) => self.cancel(request.watch_id),
            Some(RequestUnion::ProgressRequest(_)) => {
                // Not the store's revision: watches may be told of that only a moment later.
                self.asked = Some(self.facade.operations.request_progress());
                self.answer_progress();
            }
            None => {}
        }
    }

    fn cancel(&mut self, watch_id: i64) {
        if self.watches.remove(&watch_id).is_some() {
            let header = Some(self.facade.header());
            self.ready.push_back(WatchResponse { header, watch_id, canceled: true, ..Default::default() });
        }
        // The one that was waited for may be gone.
        self.answer_progress();
    }

    /// Tells the client that a watch is not begun.
    fn refuse(&mut self, reason: String) {
        self.ready.push_back(WatchResponse {
            header: Some(self.facade.header()),
            watch_id: NO_WATCH,
            created: true,
            canceled: true,
            cancel_reason: reason,
            ..WatchResponse::default()
        });
    }

    fn create(&mut self, request: &WatchCreateRequest) {
        let key = if request.key.is_empty() { Bytes::from_static(b"\0") } else { request.key.clone() };
        let permit = self
            .facade
            .auth
            .permit(&self.caller, |state, user| state.check_read(user, &key, &request.range_end));
        if let Err(refused) = permit {
            let code = format!("{:?}", refused.code());
            return self.refuse(format!("rpc error: code = {code} desc = {}", refused.message()));
        }
        let range = range::key_range(&key, &request.range_end);
        if is_empty(&range) {
            return self.refuse("mvcc: watcher range is empty".to_owned());
        }
        if self.watches.len() >= WATCHES_MAX {
            return self.refuse(format!("etcdserver: a stream has {WATCHES_MAX} watches at most"));
        }
        let id = match request.watch_id {
            0 => self.free_id(),
            // Not refused under its id: that is the id of a watch that goes on.
            wanted if self.watches.contains_key(&wanted) => {
                let reason = "mvcc: duplicate watch ID provided on the WatchStream";
                return self.refuse(reason.to_owned());
            }
            wanted => wanted,
        };
        let now = self.facade.store.revision();
        let start = u64::try_from(request.start_revision).ok().filter(|start| *start > 0).map(Revision);
        // Named in either case: what comes between now and the start of the watch is not missed.
        let first = start.unwrap_or(now.next());
        let header = Some(self.facade.header_at(now));
        self.ready.push_back(WatchResponse { header, watch_id: id, created: true, ..Default::default() });
        let watch = match self.facade.store.watch(StoreWatch { range, start: Some(first) }) {
            Ok(watch) => watch,
            Err(error @ WatchError::Stopped(_)) => {
                return self.sources.push(stream::iter([(id, Err(error))]).boxed());
            }
            Err(error) => return self.end(id, &error),
        };
        let (abort, registration) = AbortHandle::new_pair();
        let filters: Vec<FilterType> = request.filters().collect();
        self.watches.insert(
            id,
            Watching {
                puts: !filters.contains(&FilterType::Noput),
                deletes: !filters.contains(&FilterType::Nodelete),
                prev_kv: request.prev_kv,
                fragment: request.fragment,
                notify: request.progress_notify,
                sent: false,
                reported: Revision(first.0.saturating_sub(1)),
                abort,
            },
        );
        self.sources.push(Abortable::new(source(id, watch), registration).boxed());
    }

    fn free_id(&mut self) -> i64 {
        while self.watches.contains_key(&self.next_id) {
            self.next_id += 1;
        }
        self.next_id += 1;
        self.next_id - 1
    }

    /// Tells the client that a watch is over.
    fn end(&mut self, id: i64, error: &WatchError) {
        self.watches.remove(&id);
        let compact_revision = match error {
            WatchError::Compacted { compacted, .. } => number(compacted.0),
            _ => 0,
        };
        let reason = if compact_revision > 0 { errors::COMPACTED.1.to_owned() } else { error.to_string() };
        self.ready.push_back(WatchResponse {
            header: Some(self.facade.header()),
            watch_id: id,
            canceled: true,
            compact_revision,
            cancel_reason: reason,
            ..WatchResponse::default()
        });
    }

    fn deliver(&mut self, id: i64, brought: Result<Vec<WatchItem>, WatchError>) {
        let items = match brought {
            Ok(items) => items,
            Err(error) => {
                if self.watches.contains_key(&id) {
                    self.end(id, &error);
                }
                return self.answer_progress();
            }
        };
        // Cancelled while this was on its way.
        let Some(watching) = self.watches.get_mut(&id) else { return };
        let mut events = Vec::new();
        let mut revision = watching.reported;
        for item in items {
            match item {
                WatchItem::Events { revision: of, events: all } => {
                    revision = revision.max(of);
                    events.extend(all.iter().filter_map(|event| watching.wanted(event)));
                }
                WatchItem::Progress(of) => revision = revision.max(of),
            }
        }
        watching.reported = revision;
        if !events.is_empty() {
            watching.sent = true;
            let fragment = watching.fragment;
            let response = WatchResponse {
                header: Some(self.facade.header_at(revision)),
                watch_id: id,
                events,
                ..WatchResponse::default()
            };
            if fragment {
                self.ready.extend(fragments(response, self.facade.limits.request_bytes_max));
            } else {
                self.ready.push_back(response);
            }
        }
        self.answer_progress();
    }

    /// Answers a request for progress once every watch has come as far as the store was when it came.
    fn answer_progress(&mut self) {
        let Some(asked) = self.asked else { return };
        // As with etcd, a watch that begins in the future keeps the others of its stream waiting.
        let due = asked..=self.facade.store.revision();
        if !self.watches.values().all(|watching| due.contains(&watching.reported)) {
            return;
        }
        self.asked = None;
        let reported: Vec<_> = self.watches.iter().map(|(id, watching)| (*id, watching.reported)).collect();
        for (watch_id, revision) in progress(asked, reported) {
            let header = Some(self.facade.header_at(revision));
            self.ready.push_back(WatchResponse { header, watch_id, ..Default::default() });
        }
    }

    /// Tells the watches that asked for it, and had no events lately, how far they have come.
    fn notify(&mut self) {
        // One that begins in the future has not come anywhere yet.
        let newest = self.facade.store.revision();
        for (id, watching) in &mut self.watches {
            if watching.reported <= newest && watching.notify && !std::mem::replace(&mut watching.sent, false)
            {
                let header = Some(self.facade.header_at(watching.reported));
                self.ready.push_back(WatchResponse { header, watch_id: *id, ..Default::default() });
            }
        }
    }
}

impl Watching {
    fn wanted(&self, event: &Event) -> Option<mvccpb::Event> {
        let (kind, wanted) = match event.kind {
            EventKind::Put => (mvccpb::event::EventType::Put, self.puts),
            EventKind::Delete => (mvccpb::event::EventType::Delete, self.deletes),
        };
        wanted.then(|| mvccpb::Event {
            r#type: kind.into(),
            kv: Some(range::key_value(&event.kv, true)),
            prev_kv: event.prev.as_ref().filter(|_| self.prev_kv).map(|prev| range::key_value(prev, true)),
        })
    }
}

/// What a watch brings: at each turn everything that is there already, up to a bound.
fn source(id: i64, watch: Watch) -> impl Stream<Item = Brought> {
    stream::unfold(Some(watch), move |watch| async move {
        let mut watch = watch?;
        let first = match watch.next().await {
            Ok(item) => item,
            Err(error) => return Some(((id, Err(error)), None)),
        };
        let mut bytes = value_bytes(&first);
        let mut items = vec![first];
        while items.len() < JOINED_MAX && bytes < JOINED_BYTES_MAX {
            match watch.next().now_or_never() {
                Some(Ok(item)) => {
                    bytes += value_bytes(&item);
                    items.push(item);
                }
                // An error comes again at the next turn.
                Some(Err(_)) | None => break,
            }
        }
        Some(((id, Ok(items)), Some(watch)))
    })
}

/// Bytes of the values that an item brings, those before it included.
fn value_bytes(item: &WatchItem) -> usize {
    let WatchItem::Events { events, .. } = item else { return 0 };
    let before = |event: &Event| event.prev.as_ref().map_or(0, |prev| prev.value.len());
    events.iter().map(|event| event.kv.value.len() + before(event)).sum()
}

/// Whom to tell of which revision when all watches of a stream, given with what each has reported, have come
/// as far as `asked`. Nobody is told of less than of the events that it got: the API server of Kubernetes would
/// take its cache back to there.
fn progress(asked: Revision, reported: Vec<(i64, Revision)>) -> Vec<(i64, Revision)> {
    let first = reported.first().map_or(asked, |(_, revision)| *revision);
    if reported.iter().all(|(_, revision)| *revision == first) { vec![(NO_WATCH, first)] } else { reported }
}

fn is_empty(range: &KeyRange) -> bool {
    range.end.as_ref().is_some_and(|end| *end <= range.start)
}

/// Cuts an answer into pieces of about `bytes_max`, each but the last marked as followed by another.
fn fragments(response: WatchResponse, bytes_max: usize) -> Vec<WatchResponse> {
    if response.encoded_len() < bytes_max {
        return vec![response];
    }
    let WatchResponse { header, watch_id, events, .. } = response;
    let empty = |header: &Option<ResponseHeader>| WatchResponse {
        header: *header,
        watch_id,
        fragment: true,
        ..WatchResponse::default()
    };
    let mut pieces = Vec::new();
    let mut piece = empty(&header);
    let mut bytes = 0;
    for event in events {
        let more = event.encoded_len();
        if bytes > 0 && bytes + more >= bytes_max {
            pieces.push(std::mem::replace(&mut piece, empty(&header)));
            bytes = 0;
        }
        bytes += more;
        piece.events.push(event);
    }
    piece.fragment = false;
    pieces.push(piece);
    pieces
}

#[cfg(test)]
mod tests {
    use store_api::watch::WatchSource;
    use store_api::{KeyValue, StoreLeaseId};

    use super::*;

    /// Brings one value of so many bytes after the other, without end.
    struct Endless(usize);

    #[async_trait::async_trait]
    impl WatchSource for Endless {
        async fn next(&mut self) -> Result<WatchItem, WatchError> {
            let revision = Revision(2);
            let kv = Arc::new(KeyValue {
                key: "k".into(),
                value: vec![0u8; self.0].into(),
                create_revision: revision,
                mod_revision: revision,
                version: 1,
                lease: StoreLeaseId(0),
            });
            let events = Arc::new([Event { kind: EventKind::Put, kv, prev: None }]);
            Ok(WatchItem::Events { revision, events })
        }
    }

    #[tokio::test]
    async fn large_values_go_out_in_messages_of_their_own() {
        for (bytes, joined) in [(1, JOINED_MAX), (JOINED_BYTES_MAX / 4, 4), (JOINED_BYTES_MAX, 1)] {
            let mut brought = source(0, Watch::new(Box::new(Endless(bytes)))).boxed();
            let (_, items) = brought.next().await.expect("it has no end");
            assert_eq!(items.map(|items| items.len()), Ok(joined), "values of {bytes} bytes");
        }
    }

    #[test]
    fn progress_never_falls_behind_the_events_of_a_watch() {
        let [five, seven, nine] = [5, 7, 9].map(Revision);
        assert_eq!(progress(five, vec![]), [(NO_WATCH, five)]);
        assert_eq!(progress(five, vec![(0, seven)]), [(NO_WATCH, seven)]);
        assert_eq!(progress(five, vec![(0, seven), (1, seven)]), [(NO_WATCH, seven)]);
        assert_eq!(progress(five, vec![(0, seven), (1, nine)]), [(0, seven), (1, nine)]);
    }

    #[test]
    fn fragments_hold_everything_in_order() {
        let event = |n: u8| mvccpb::Event {
            kv: Some(mvccpb::KeyValue {
                key: vec![n].into(),
                value: vec![n; 40].into(),
                ..Default::default()
            }),
            ..mvccpb::Event::default()
        };
        let whole = WatchResponse { watch_id: 3, events: (0..10).map(event).collect(), ..Default::default() };
        let pieces = fragments(whole.clone(), 120);
        assert!(pieces.len() > 2);
        assert!(pieces.iter().all(|piece| piece.encoded_len() <= 130));
        let (last, before) = pieces.split_last().expect("some");
        assert!(!last.fragment && before.iter().all(|piece| piece.fragment && piece.watch_id == 3));
        let events: Vec<_> = pieces.iter().flat_map(|piece| piece.events.clone()).collect();
        assert_eq!(events, whole.events);
        assert_eq!(fragments(whole.clone(), 10_000), vec![whole]);
    }
}
