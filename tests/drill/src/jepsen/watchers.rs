//! Records watches and leaderships.

use std::sync::atomic::Ordering;
use std::time::Duration;

use checker::{LeaseClaim, Span, WatchEvent, WatchItem, WatchLog};
use etcd_client::{Client as Etcd, EventType, WatchOptions};
use rand::RngExt;

use super::client::{Client, attempt, revision};
use crate::recorder::{Recorder, member_id};
use crate::report::why;

/// The number of keys of the workloads that [`spot_checks`] accompanies.
pub(super) const KEYS: u32 = 5;

/// Records one watch until it fails or is canceled, and calls `reached` with each revision that has events.
/// Returns the compaction revision if that ended it.
async fn watch(
    client: &mut Client,
    log: WatchLog,
    asks_progress: bool,
    mut reached: impl FnMut(u64),
) -> Option<u64> {
    let shared = client.shared.clone();
    let ((key, end), mut next) = (shared.range(&log.span), log.start);
    let options = WatchOptions::new().with_range(end).with_start_revision(next.cast_signed());
    let options = if log.with_prev { options.with_prev_key() } else { options };
    let mut stream = attempt(client.etcd.watch(key, Some(options))).await?;
    let index = {
        let mut history = shared.recorder.history();
        history.watches.push(log);
        history.watches.len() - 1
    };
    loop {
        let response = stream.message().await.ok()??;
        let compacted = response.compact_revision().cast_unsigned();
        let mut items = Vec::new();
        if compacted > 0 {
            items.push(WatchItem::Compacted { requested: next, compacted });
        } else if response.canceled() {
            return None;
        } else if response.events().is_empty() && !response.created() {
            items.push(WatchItem::Progress(revision(response.header())));
        }
        for event in response.events() {
            let kv = shared.kv(event.kv()?);
            let (at, is_put) = (kv.mod_revision, event.event_type() == EventType::Put);
            let event = WatchEvent {
                key: kv.key.clone(),
                is_create: is_put && kv.create_revision == at,
                prev: event.prev_kv().map(|prev| shared.kv(prev)),
                kv: is_put.then_some(kv),
            };
            match items.last_mut() {
                Some(WatchItem::Events { revision, events }) if *revision == at => events.push(event),
                _ => items.push(WatchItem::Events { revision: at, events: vec![event] }),
            }
            next = at + 1;
        }
        shared.recorder.history().watches[index].items.extend(items);
        if compacted > 0 {
            return Some(compacted);
        }
        if !response.events().is_empty() {
            reached(next - 1);
        }
        if asks_progress && (response.created() || !response.events().is_empty()) {
            stream.request_progress().await.ok()?;
        }
    }
}

fn log(client: &Client, span: Span, start: u64, with_prev: bool) -> WatchLog {
    WatchLog { client: client.id, span, start, items: Vec::new(), with_prev, complete: false }
}

/// Watches all keys until it is aborted, resuming after errors, and publishes the last revision delivered.
pub(super) async fn follow(mut client: Client, delivered: tokio::sync::watch::Sender<u64>) {
    let shared = client.shared.clone();
    let mut start = shared.since + 1;
    loop {
        let log = log(&client, Span::all(), start, false);
        let reached = |revision: u64| {
            start = revision + 1;
            shared.watched.fetch_max(revision, Ordering::Relaxed);
            delivered.send_replace(revision);
        };
        if let Some(compacted) = watch(&mut client, log, false, reached).await {
            start = compacted;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Opens a short watch at the compaction revision, in the recent past or in the near future.
pub(super) async fn spot_checks(client: &mut Client) {
    let (watched, compacted) =
        (client.shared.watched.load(Ordering::Relaxed), client.shared.compacted.load(Ordering::Relaxed));
    let random = &mut client.random;
    let start = if random.random_bool(0.5) {
        compacted
    } else {
        (watched + random.random_range(0..30)).saturating_sub(20)
    };
    let span = if random.random_bool(0.3) {
        Span::key(&format!("k{}", random.random_range(0..KEYS)))
    } else {
        Span::all()
    };
    let asks_progress = random.random_bool(0.3);
    let log = log(client, span, start.max(client.shared.since + 1), true);
    let _ = tokio::time::timeout(Duration::from_millis(400), watch(client, log, asks_progress, drop)).await;
}

/// Returns the term in which the member reports being the leader.
pub(super) async fn leads(etcd: &mut Etcd) -> Option<u64> {
    let status = attempt(etcd.status()).await?;
    (status.leader() == status.header()?.member_id()).then(|| status.raft_term())
}

/// Records the intervals in which a member leads, until it is aborted.
pub(super) async fn leaderships(recorder: &Recorder, index: usize, mut etcd: Etcd) {
    let member = member_id(index);
    loop {
        tokio::time::sleep(Duration::from_millis(150)).await;
        let Some(term) = leads(&mut etcd).await else { continue };
        // etcd reports the term of its last applied entry, which is current only after a linearizable read.
        if attempt(etcd.get("health", None)).await.is_none() || leads(&mut etcd).await != Some(term) {
            continue;
        }
        let (now, mut history) = (recorder.now(), recorder.history());
        if let Some(known) =
            history.leaderships.iter_mut().find(|known| (known.member, known.term) == (member, term))
        {
            known.until = now;
        } else {
            history.leaderships.push(LeaseClaim { member, term, from: now, until: now });
            drop(history);
            recorder.step(format!("{} leads in term {term}", recorder.name(index)), why::LEADER);
        }
    }
}
