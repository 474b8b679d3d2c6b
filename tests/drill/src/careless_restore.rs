//! The careless-restore drill: restores a backup on one of several hosts, and then starts the others with their old data,
//! first where the restored master cannot reach them.
//!
//! Clients add elements to a set through every master and read it back. Once the restored master has acknowledged a
//! write, a second cluster shows as an element that a read lacks.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Result, ensure};
use checker::{Status, Step, Transaction, Verdict};
use futures::future::join_all;
use http::Method;
use nix::sys::signal::Signal;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use testbed::hosts::name;

use crate::api::{CONFIG_MAPS, config_map};
use crate::options::Options;
use crate::place::{Hosts, Place};
use crate::recorder::{Recorder, member_id, wait_until};

const WAIT: Duration = Duration::from_secs(60);
/// The time for which the masters are watched once the restored one serves. The virtual IP lives for 2 s.
const OBSERVATION: Duration = Duration::from_millis(2500);
/// The set of the writes that the backup contains.
const BACKED_UP: &str = "backed-up";
/// The set of the writes between the backup and the restored master's first write. The restore discards them.
const DISCARDED: &str = "discarded";
/// The set of the writes from then on.
const RESTORED: &str = "restored";

struct Drill<'a> {
    hosts: Box<dyn Hosts>,
    count: usize,
    recorder: &'a Recorder,
    options: &'a Options,
    elements: AtomicU64,
}

pub(crate) async fn run(place: &dyn Place, options: &Options, recorder: &Recorder) -> Result<()> {
    let count = options.drill.masters();
    recorder.history().members = (1..).zip((0..count).map(name)).collect();
    recorder.phase_or_step(format!("Start {count} masters, each on a host of its own"), options.step).await;
    let hosts = place.start_hosts(options).await?;
    let mut drill = Drill { hosts, count, recorder, options, elements: AtomicU64::new(0) };
    let restored = StdRng::seed_from_u64(options.seed).random_range(0..count);
    let former: Vec<usize> = (0..count).filter(|host| *host != restored).collect();

    drill.await_cluster().await?;
    drill.phase(format!("Take a backup, stop all masters, and restore it on {}", name(restored))).await;
    drill.hosts.save_backup(restored).await?;
    drill.stop_all(Signal::SIGTERM).await?;
    drill.hosts.restore_backup(restored).await?;

    drill.phase(format!("Start all masters while {} is unplugged", name(restored))).await;
    drill.hosts.set_connected(restored, false).await?;
    (0..count).try_for_each(|host| drill.hosts.start(host))?;
    drill.wait_for_write(former[0], DISCARDED).await?;
    recorder.step(
        "the former masters have not heard of the restore, and serve",
        "They are still a quorum of the old cluster, so the restored master must wait.",
    );
    let is_early = wait_until(OBSERVATION, async || drill.add(restored, RESTORED).await).await;
    let mut waits = Verdict::Pass;
    if is_early {
        waits = Verdict::violation(format!("{} serves beside the former cluster", name(restored)), "");
        drill.add_and_read().await;
    }
    recorder.finding("the restored master waits for the former ones", "1 partition", waits);

    drill.phase(format!("Plug {} in", name(restored))).await;
    drill.hosts.set_connected(restored, true).await?;
    let mut holders = drill.observe(restored).await?;
    recorder.note(drill.hosts.last_words(former[0]).await);
    let reported = match drill.hosts.status(former[0]).await? {
        (true, output) => Verdict::violation("`xebec status` succeeds on a former master", output),
        (false, _) => Verdict::Pass,
    };
    recorder.finding("a former master is not reported as healthy", "1 status", reported);

    drill.phase("Kill all masters, and start them again without a network between the two sides").await;
    drill.stop_all(Signal::SIGKILL).await?;
    drill.hosts.set_connected(restored, false).await?;
    (0..count).try_for_each(|host| drill.hosts.start(host))?;
    holders.extend(drill.observe(restored).await?);
    let single = match holders.iter().find(|holder| **holder != restored) {
        Some(holder) => {
            Verdict::violation(format!("the former master {} has the virtual IP", name(*holder)), "")
        }
        None if holders.is_empty() => Verdict::unknown("no master has the virtual IP"),
        None => Verdict::Pass,
    };
    recorder.finding("only the restored master has the virtual IP", "2 samples", single);
    Ok(())
}

impl Drill<'_> {
    async fn phase(&self, text: impl Into<String>) {
        self.recorder.phase_or_step(text, self.options.step).await;
    }

    async fn await_cluster(&self) -> Result<()> {
        for host in 0..self.count {
            self.wait_for_write(host, BACKED_UP).await?;
        }
        // Every master must know that all of them vote.
        for host in 0..self.count {
            let all_vote = async || {
                let status =
                    self.hosts.request(host, Method::GET, endpoints::status::STATUS_PATH, None).await;
                let status = status.unwrap_or_default();
                let members = status["members"].as_array().into_iter().flatten();
                members.filter(|member| member["voter"] == true).count() == self.count
            };
            ensure!(wait_until(WAIT, all_vote).await, "not all masters became voters");
        }
        Ok(())
    }

    async fn stop_all(&mut self, signal: Signal) -> Result<()> {
        for host in 0..self.count {
            self.hosts.stop(host, signal).await?;
        }
        Ok(())
    }

    /// Waits until the restored master serves, and then uses all masters for a while. Returns those that have the
    /// virtual IP at the end.
    async fn observe(&self, restored: usize) -> Result<Vec<usize>> {
        self.wait_for_write(restored, RESTORED).await?;
        self.recorder.step(
            format!("{} serves", name(restored)),
            "A majority of the former masters has stopped for good, so the old cluster has no quorum.",
        );
        let until = tokio::time::Instant::now() + OBSERVATION;
        while tokio::time::Instant::now() < until {
            self.add_and_read().await;
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        let mut holders = Vec::new();
        for host in 0..self.count {
            if self.hosts.has_virtual_ip(host).await? {
                holders.push(host);
            }
        }
        Ok(holders)
    }

    async fn wait_for_write(&self, host: usize, set: &str) -> Result<()> {
        let is_written = wait_until(WAIT, async || self.add(host, set).await).await;
        ensure!(is_written, "{} does not serve: {}", name(host), self.hosts.last_words(host).await);
        Ok(())
    }

    async fn add_and_read(&self) {
        join_all((0..self.count).map(|host| self.add(host, RESTORED))).await;
        join_all((0..self.count).map(|host| self.read(host))).await;
    }

    /// Adds a new element to `set` through a master, and returns whether that was acknowledged.
    async fn add(&self, host: usize, set: &str) -> bool {
        let (element, called) = (self.elements.fetch_add(1, Ordering::Relaxed), self.recorder.now());
        let body = config_map(&format!("{set}.{element}"), "", None);
        let is_acknowledged = self.hosts.request(host, Method::POST, CONFIG_MAPS, Some(&body)).await.is_ok();
        let status = if is_acknowledged { Status::Committed } else { Status::Indeterminate };
        self.record(host, called, status, vec![Step::Append(set.to_owned(), element)]);
        is_acknowledged
    }

    async fn read(&self, host: usize) {
        let called = self.recorder.now();
        let Ok(list) = self.hosts.request(host, Method::GET, CONFIG_MAPS, None).await else { return };
        let names = list["items"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(|item| item["metadata"]["name"].as_str());
        let steps = [BACKED_UP, RESTORED].map(|set| {
            let elements =
                names.clone().filter_map(|name| name.strip_prefix(set)?.strip_prefix('.')?.parse().ok());
            Step::ReadAll(set.to_owned(), elements.collect())
        });
        self.record(host, called, Status::Committed, steps.to_vec());
    }

    fn record(&self, host: usize, called: u64, status: Status, steps: Vec<Step>) {
        let (client, returned) = (member_id(host), self.recorder.now());
        self.recorder.history().sets.push(Transaction { client, called, returned, status, steps });
    }
}
