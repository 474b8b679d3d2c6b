//! The store's metrics, derived from [`StoreStatus`] at scrape time.
//!
//! The `etcd_*` names and types follow etcd's `etcdserver`, `mvcc`, `wal` and `rafthttp` packages, including
//! the gauges whose names end in `_total`.

use std::fmt;

use prometheus_client::registry::Registry;

use crate::counters::{OpCounts, PeerTraffic};
use crate::handle::StoreHandle;
use crate::metrics::scrape::{Scrape, register_collector};
use crate::status::{MemberKind, MemberRole, StoreStatus};

/// Registers the metrics of `store`.
pub fn register(registry: &mut Registry, store: StoreHandle) {
    register_collector(registry, move |scrape| collect(scrape, &store.status()));
}

fn collect(scrape: &mut Scrape<'_>, status: &StoreStatus) -> fmt::Result {
    collect_raft(scrape, status)?;
    collect_mvcc(scrape, status)?;
    collect_disk(scrape, status)?;
    collect_peers(scrape, &status.counters.peers)
}

fn collect_raft(scrape: &mut Scrape<'_>, status: &StoreStatus) -> fmt::Result {
    let counters = &status.counters;
    let is_leader = status.role == MemberRole::Leader;
    let is_learner =
        status.members.iter().any(|(member, kind)| member.id == status.id && *kind == MemberKind::Learner);
    scrape.gauge("etcd_server_has_leader", "1 if a leader is known.", u64::from(status.leader.is_some()))?;
    scrape.gauge("etcd_server_is_leader", "1 if this member is the leader.", u64::from(is_leader))?;
    scrape.gauge("etcd_server_is_learner", "1 if this member is a learner.", u64::from(is_learner))?;
    scrape.gauge("xebec_store_raft_term", "Current Raft term.", status.term.0)?;
    scrape.counter(
        "etcd_server_leader_changes_seen_total",
        "Leader changes seen.",
        counters.leader_changes,
    )?;
    scrape.gauge("etcd_server_proposals_committed_total", "Raft commit index.", status.committed.0)?;
    scrape.gauge("etcd_server_proposals_applied_total", "Raft applied index.", status.applied.0)?;
    scrape.gauge("etcd_server_proposals_pending", "Proposals in flight.", counters.proposals_pending)?;
    scrape.counter(
        "etcd_server_proposals_failed_total",
        "Proposals that were not accepted or whose outcome is unknown.",
        counters.proposals_failed,
    )?;
    scrape.counter(
        "etcd_server_read_indexes_failed_total",
        "Read index requests that failed.",
        counters.reads_failed,
    )?;
    scrape.counter(
        "etcd_server_slow_read_indexes_total",
        "Read index requests that timed out, which is the only way they fail.",
        counters.reads_failed,
    )?;
    scrape.counter("etcd_server_slow_apply_total", "Apply batches slower than 100 ms.", counters.slow_applies)
}

fn collect_mvcc(scrape: &mut Scrape<'_>, status: &StoreStatus) -> fmt::Result {
    let OpCounts { ranges, puts, deletes, txns } = status.counters.ops;
    scrape.counter("etcd_mvcc_range_total", "Range reads, including transaction compares.", ranges)?;
    scrape.counter("etcd_mvcc_put_total", "Put operations.", puts)?;
    scrape.counter("etcd_mvcc_delete_total", "Delete operations, each of one key or a range.", deletes)?;
    scrape.counter("etcd_mvcc_txn_total", "Transactions with more than one operation.", txns)?;
    scrape.gauge("etcd_server_quota_backend_bytes", "Storage quota in bytes.", status.quota_bytes)?;
    // In etcd these two differ by the free space in the database file, which tells operators when to
    // defragment. This store never needs defragmenting, so both report the size that counts against the quota.
    let help = "Size of keys and values in bytes, including old revisions.";
    scrape.gauge("etcd_mvcc_db_total_size_in_use_in_bytes", help, status.stored_bytes)?;
    scrape.gauge("etcd_mvcc_db_total_size_in_bytes", help, status.stored_bytes)?;
    scrape.gauge("etcd_debugging_mvcc_keys_total", "Live keys.", status.keys)?;
    scrape.gauge("etcd_debugging_mvcc_current_revision", "Current revision.", status.revision.0)?;
    scrape.gauge("etcd_debugging_mvcc_compact_revision", "Compacted revision.", status.compacted.0)
}

fn collect_disk(scrape: &mut Scrape<'_>, status: &StoreStatus) -> fmt::Result {
    scrape.gauge(
        "xebec_store_disk_bytes",
        "Size of the data directory in bytes, including the WAL and snapshots.",
        status.disk_bytes,
    )?;
    scrape.histogram(
        "etcd_disk_wal_fsync_duration_seconds",
        "WAL fsync latency.",
        &status.counters.log_syncs,
    )?;
    scrape.histogram(
        "etcd_disk_backend_commit_duration_seconds",
        "Commit latency of the history database.",
        &status.counters.history_commits,
    )
}

fn collect_peers(scrape: &mut Scrape<'_>, peers: &[PeerTraffic]) -> fmt::Result {
    // etcd formats member IDs in hexadecimal.
    let label = |name: &'static str, peer: &PeerTraffic| [(name, format!("{:x}", peer.peer.0))];
    scrape.counter_family(
        "etcd_network_peer_sent_bytes_total",
        "Bytes sent to each peer.",
        peers.iter().map(|peer| (label("To", peer), peer.sent_bytes)),
    )?;
    scrape.counter_family(
        "etcd_network_peer_received_bytes_total",
        "Bytes received from each peer.",
        peers.iter().map(|peer| (label("From", peer), peer.received_bytes)),
    )?;
    scrape.counter_family(
        "etcd_network_peer_sent_failures_total",
        "Requests to each peer that could not be delivered or got no response.",
        peers.iter().map(|peer| (label("To", peer), peer.failures)),
    )?;
    scrape.histogram_family(
        "etcd_network_peer_round_trip_time_seconds",
        "Round-trip time of requests to each peer.",
        peers.iter().map(|peer| (label("To", peer), &peer.round_trips)),
    )
}
