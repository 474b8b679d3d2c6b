//! What a member counts, and the text in which Prometheus takes it: under etcd's names where the meaning
//! is the same, so that its dashboards and alerts work.

use std::fmt::{Display, Write as _};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::ids::MemberId;
use crate::status::{MemberKind, MemberRole, StoreStatus};

/// How many buckets a [`DurationHistogram`] has.
const BUCKETS: usize = 14;

/// Counts how long something took. Each bucket's bound is twice that of the one before; etcd begins with
/// 1 ms for what its disk does, and with 0.1 ms for the way to its peers.
#[derive(Debug)]
pub struct DurationHistogram {
    first_bound: Duration,
    count: AtomicU64,
    total_micros: AtomicU64,
    /// By the first bound that a time does not exceed.
    buckets: [AtomicU64; BUCKETS],
}

impl DurationHistogram {
    /// With nothing counted yet.
    pub fn new(first_bound: Duration) -> DurationHistogram {
        DurationHistogram {
            first_bound,
            count: AtomicU64::new(0),
            total_micros: AtomicU64::new(0),
            buckets: Default::default(),
        }
    }

    /// Counts one.
    pub fn observe(&self, took: Duration) {
        self.count.fetch_add(1, Ordering::Relaxed);
        // Microseconds of less than half a million years fit.
        self.total_micros.fetch_add(took.as_micros() as u64, Ordering::Relaxed);
        if let Some((_, bucket)) = self.bounds().zip(&self.buckets).find(|(bound, _)| took <= *bound) {
            bucket.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// What was counted so far.
    pub fn snapshot(&self) -> HistogramSnapshot {
        let mut so_far = 0;
        let within = self.bounds().zip(&self.buckets).map(|(bound, bucket)| {
            so_far += bucket.load(Ordering::Relaxed);
            (bound, so_far)
        });
        let within = within.collect();
        let total = Duration::from_micros(self.total_micros.load(Ordering::Relaxed));
        HistogramSnapshot { count: self.count.load(Ordering::Relaxed), total, buckets: within }
    }

    fn bounds(&self) -> impl Iterator<Item = Duration> + use<> {
        let first = self.first_bound;
        (0..BUCKETS as u32).map(move |doubled| first * 2_u32.pow(doubled))
    }
}

/// What a [`DurationHistogram`] counted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HistogramSnapshot {
    /// How often.
    pub count: u64,
    /// What all of them took together.
    pub total: Duration,
    /// By rising time: so many took no longer than that.
    pub buckets: Vec<(Duration, u64)>,
}

/// What went to and came from another member since this one started.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeerTraffic {
    /// The other member.
    pub peer: MemberId,
    /// Bytes of calls and answers sent.
    pub sent_bytes: u64,
    /// Bytes of calls and answers received.
    pub received_bytes: u64,
    /// Calls that did not reach it, or that it did not answer.
    pub failures: u64,
    /// From a call to its answer.
    pub round_trips: HistogramSnapshot,
}

/// What was done to keys, as etcd counts it: by operations, of which one may delete many.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OpCounts {
    /// Reads, and what transactions compared.
    pub ranges: u64,
    /// Puts.
    pub puts: u64,
    /// Deletes.
    pub deletes: u64,
    /// Transactions of more than one operation.
    pub txns: u64,
}

impl OpCounts {
    /// Adds the operations of one transaction.
    pub fn add_txn(&mut self, txn: OpCounts) {
        self.ranges += txn.ranges;
        self.puts += txn.puts;
        self.deletes += txn.deletes;
        self.txns += u64::from(txn.ranges + txn.puts + txn.deletes > 1);
    }
}

/// What a member counts since it started, beside its state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoreCounters {
    /// How often another member came to lead.
    pub leader_changes: u64,
    /// Proposals of this member that wait for their answer.
    pub proposals_pending: u64,
    /// Proposals of this member that were not taken, or whose outcome is not known.
    pub proposals_failed: u64,
    /// Reads that no leader confirmed in time.
    pub reads_failed: u64,
    /// How often applying what had come took longer than etcd warns of.
    pub slow_applies: u64,
    /// What this member did to keys, on behalf of whichever member was asked.
    pub ops: OpCounts,
    /// What making the log durable took.
    pub log_syncs: HistogramSnapshot,
    /// What making a piece of history durable took.
    pub history_commits: HistogramSnapshot,
    /// The other members, by id.
    pub peers: Vec<PeerTraffic>,
}

/// A member's state and what it counted, as text for Prometheus.
pub fn render(status: &StoreStatus) -> String {
    let counters = &status.counters;
    let mut text = Text(String::with_capacity(8 * 1024));
    let flag = |holds: bool| u64::from(holds);
    let is_learner =
        status.members.iter().any(|(member, kind)| member.id == status.id && *kind == MemberKind::Learner);
    text.gauge("etcd_server_has_leader", flag(status.leader.is_some()), "1 if a leader is known");
    text.gauge("etcd_server_is_leader", flag(status.role == MemberRole::Leader), "1 if this member leads");
    text.gauge("etcd_server_is_learner", flag(is_learner), "1 if this member only learns");
    text.counter(
        "etcd_server_leader_changes_seen_total",
        counters.leader_changes,
        "how often another member came to lead",
    );
    text.gauge("etcd_server_proposals_committed_total", status.committed, "the last entry committed");
    text.gauge("etcd_server_proposals_applied_total", status.applied, "the last entry applied");
    text.gauge(
        "etcd_server_proposals_pending",
        counters.proposals_pending,
        "proposals of this member that wait for their answer",
    );
    text.counter(
        "etcd_server_proposals_failed_total",
        counters.proposals_failed,
        "proposals of this member that were not taken, or whose outcome is not known",
    );
    text.counter(
        "etcd_server_read_indexes_failed_total",
        counters.reads_failed,
        "reads that no leader confirmed in time",
    );
    text.counter(
        "etcd_server_slow_read_indexes_total",
        counters.reads_failed,
        "reads that no leader confirmed in time; all that fail do so by that",
    );
    text.counter(
        "etcd_server_slow_apply_total",
        counters.slow_applies,
        "how often applying what had come took longer than 100 ms",
    );
    let OpCounts { ranges, puts, deletes, txns } = counters.ops;
    text.counter("etcd_mvcc_range_total", ranges, "reads, and what transactions compared");
    text.counter("etcd_mvcc_put_total", puts, "puts");
    text.counter("etcd_mvcc_delete_total", deletes, "deletes, of one key or many");
    text.counter("etcd_mvcc_txn_total", txns, "transactions of more than one operation");
    text.gauge("etcd_server_quota_backend_bytes", status.quota_bytes, "the most bytes of keys and values");
    // With etcd the one is the database's file and the other what of it is in use: they tell when to defragment it, and
    // how near the quota is. Here both are what the quota counts, for there is nothing to defragment.
    let stored = "bytes of keys and values, old revisions included";
    text.gauge("etcd_mvcc_db_total_size_in_use_in_bytes", status.stored_bytes, stored);
    text.gauge("etcd_mvcc_db_total_size_in_bytes", status.stored_bytes, stored);
    text.gauge(
        "xebec_store_disk_bytes",
        status.disk_bytes,
        "bytes of the data folder, log and snapshots included",
    );
    text.gauge("etcd_debugging_mvcc_keys_total", status.keys, "live keys");
    text.gauge("etcd_debugging_mvcc_current_revision", status.revision, "the newest revision");
    text.gauge("etcd_debugging_mvcc_compact_revision", status.compacted, "what is compacted");
    text.gauge("xebec_store_raft_term", status.term, "the term of this member");
    let syncs = "etcd_disk_wal_fsync_duration_seconds";
    text.head(syncs, "histogram", "what making the log durable took");
    text.histogram(syncs, "", &counters.log_syncs);
    let commits = "etcd_disk_backend_commit_duration_seconds";
    text.head(commits, "histogram", "what making a piece of history durable took");
    text.histogram(commits, "", &counters.history_commits);
    text.peers(&counters.peers);
    text.0
}

/// What the kernel says of this process, as text for Prometheus under the names that every server has.
pub fn render_process() -> String {
    let read = |name: &str| std::fs::read_to_string(format!("/proc/self/{name}")).unwrap_or_default();
    let mut text = Text(String::new());
    if let Some(bytes) = resident_bytes(&read("status")) {
        text.gauge("process_resident_memory_bytes", bytes, "resident memory");
    }
    if let Some(seconds) = cpu_seconds(&read("stat")) {
        let name = "process_cpu_seconds_total";
        text.head(name, "counter", "time that processors spent on this process");
        let _ = writeln!(text.0, "{name} {seconds}");
    }
    if let Ok(open) = std::fs::read_dir("/proc/self/fd") {
        text.gauge("process_open_fds", open.count(), "open file descriptors");
    }
    text.0
}

/// From `/proc/self/status`.
fn resident_bytes(status: &str) -> Option<u64> {
    let kibibytes =
        status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?.trim().strip_suffix(" kB")?;
    Some(kibibytes.parse::<u64>().ok()? * 1024)
}

/// From `/proc/self/stat`, which counts in hundredths of a second.
fn cpu_seconds(stat: &str) -> Option<f64> {
    // The name of the program may have blanks and brackets in it.
    let (_, fields) = stat.rsplit_once(')')?;
    let mut times = fields.split_whitespace().skip(11).map(str::parse::<u64>);
    let (user, system) = (times.next()?.ok()?, times.next()?.ok()?);
    Some((user + system) as f64 / 100.0)
}

/// The text as far as it came. Writing to a string does not fail.
struct Text(String);

impl Text {
    fn head(&mut self, name: &str, kind: &str, help: &str) {
        let _ = write!(self.0, "# HELP {name} {help}\n# TYPE {name} {kind}\n");
    }

    fn gauge(&mut self, name: &str, value: impl Display, help: &str) {
        self.head(name, "gauge", help);
        let _ = writeln!(self.0, "{name} {value}");
    }

    fn counter(&mut self, name: &str, value: u64, help: &str) {
        self.head(name, "counter", help);
        let _ = writeln!(self.0, "{name} {value}");
    }

    /// `label` is nothing or `NAME="VALUE"`.
    fn histogram(&mut self, name: &str, label: &str, durations: &HistogramSnapshot) {
        let (comma, all) = if label.is_empty() { ("", String::new()) } else { (",", format!("{{{label}}}")) };
        for (bound, count) in &durations.buckets {
            let bound = bound.as_secs_f64();
            let _ = writeln!(self.0, "{name}_bucket{{{label}{comma}le=\"{bound}\"}} {count}");
        }
        let HistogramSnapshot { count, total, .. } = durations;
        let _ = writeln!(self.0, "{name}_bucket{{{label}{comma}le=\"+Inf\"}} {count}");
        let _ = write!(self.0, "{name}_sum{all} {}\n{name}_count{all} {count}\n", total.as_secs_f64());
    }

    fn peers(&mut self, peers: &[PeerTraffic]) {
        // etcd writes the ids of members in hexadecimal.
        let each = |text: &mut Text, name: &str, label: &str, help: &str, value: fn(&PeerTraffic) -> u64| {
            text.head(name, "counter", help);
            for peer in peers {
                let _ = writeln!(text.0, "{name}{{{label}=\"{:x}\"}} {}", peer.peer.0, value(peer));
            }
        };
        each(self, "etcd_network_peer_sent_bytes_total", "To", "bytes sent", |peer| peer.sent_bytes);
        each(self, "etcd_network_peer_received_bytes_total", "From", "bytes received", |peer| {
            peer.received_bytes
        });
        let failures = "calls that did not reach a member, or that it did not answer";
        each(self, "etcd_network_peer_sent_failures_total", "To", failures, |peer| peer.failures);
        let name = "etcd_network_peer_round_trip_time_seconds";
        self.head(name, "histogram", "from a call to its answer");
        for peer in peers {
            self.histogram(name, &format!("To=\"{:x}\"", peer.peer.0), &peer.round_trips);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_counts_in_every_bucket_that_holds_it() {
        let times = DurationHistogram::new(Duration::from_millis(1));
        for millis in [1, 3, 60_000] {
            times.observe(Duration::from_millis(millis));
        }
        let read = times.snapshot();
        assert_eq!((read.count, read.total), (3, Duration::from_millis(60_004)));
        let within = |millis| {
            let bound = Duration::from_millis(millis);
            read.buckets.iter().find(|(at, _)| *at == bound).map(|(_, count)| *count)
        };
        assert_eq!((within(1), within(2), within(4), within(8_192)), (Some(1), Some(1), Some(2), Some(2)));
    }

    #[test]
    fn the_kernel_tells_of_memory_and_time() {
        let status = "Name:\txebec\nVmHWM:\t   99999 kB\nVmRSS:\t   12345 kB\nThreads:\t9\n";
        assert_eq!(resident_bytes(status), Some(12_345 * 1024));
        let stat = "4711 (a) b) S 1 4711 4711 0 -1 4194560 5122 0 3 0 150 75 0 0 20 0 9 0 81 1 2 3";
        assert_eq!(cpu_seconds(stat), Some(2.25));
        assert_eq!((resident_bytes(""), cpu_seconds("")), (None, None));
    }

    #[test]
    fn histograms_are_written_with_and_without_a_label() {
        let durations = HistogramSnapshot {
            count: 3,
            total: Duration::from_millis(1500),
            buckets: vec![(Duration::from_millis(1), 2)],
        };
        let mut text = Text(String::new());
        text.histogram("a", "", &durations);
        assert_eq!(text.0, "a_bucket{le=\"0.001\"} 2\na_bucket{le=\"+Inf\"} 3\na_sum 1.5\na_count 3\n");
        let mut text = Text(String::new());
        text.histogram("a", "To=\"f\"", &durations);
        assert!(text.0.contains("a_bucket{To=\"f\",le=\"0.001\"} 2\n"), "{}", text.0);
        assert!(text.0.ends_with("a_sum{To=\"f\"} 1.5\na_count{To=\"f\"} 3\n"), "{}", text.0);
    }
}
