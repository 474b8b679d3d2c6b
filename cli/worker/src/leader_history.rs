//! Remembers how far the cluster has come. The worker never goes back to a deposed leader or a superseded cluster
//! (ADR 22), but it does follow an only master that was rolled back (ADR 31). Upstream's kubelet has no counterpart.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use client::transport::{Connection, Contact, request_once};
use client::{ClientTls, Informers};
use cluster::bootstrap::worker_join::save_leader_floor;
use cluster::files;
use component_base::{Impact, Job};
use fencing::{Answer, OnlyMaster, Question};
use http::Request;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

const ONLY_MASTER_FILE: &str = "only-master.json";
/// The pause after a failure, and the time for the master to answer.
const RETRY_INTERVAL: Duration = Duration::from_secs(3);
/// The time for which `xebec status` warns of a rollback.
const WARNING_TIME: Duration = Duration::from_secs(600);
const ANSWER_BYTES_MAX: usize = 64 << 10;
const SAVING: Job =
    Job::new("leader-floor", Impact::Warning, "check that the worker's directory is writable");
const ROLLBACK: Job = Job::new(
    "master-rollback",
    Impact::Warning,
    "apply the lost changes again, and restart other programs that watch the API, such as operators",
);

/// Follows the changes of the leader and the breaks of the connection. Never returns.
pub(crate) async fn follow(
    dir: &Path,
    connection: &Connection,
    informers: &Informers,
    tls: watch::Receiver<ClientTls>,
) {
    let saving = informers.health().register(SAVING);
    let rollback = informers.health().register(ROLLBACK);
    // A worker without a readable file only refuses more masters.
    let known = files::read_json(&dir.join(ONLY_MASTER_FILE)).unwrap_or(None);
    let mut history = History { known, seen_at_break: None };
    let mut saved = (0, None);
    let mut reconnections = 0;
    let mut checked = None;
    let mut warned_at: Option<Instant> = None;
    loop {
        let contact = connection.contact();
        let seen = informers.newest_version();
        history.observe(contact, seen);
        // A master can be rolled back and then pass the revisions that this worker has seen, which leaves no evidence.
        if contact.voters == 1 && contact.reconnections != reconnections {
            informers.relist();
        }
        reconnections = contact.reconnections;

        let current = (contact.floor, history.known.clone());
        if current != saved && saving.report(save(dir, contact.floor, history.known.as_ref())).is_some() {
            saved = current;
        }
        if warned_at.take_if(|at| at.elapsed() > WARNING_TIME).is_some() {
            rollback.succeed();
        }
        let may_be_alone = contact.voters == 1 || history.known.is_some();
        if may_be_alone && checked != Some(contact) {
            let tls = tls.borrow().clone();
            match ask(connection, history.known.as_ref(), &tls).await {
                Ok(master) => {
                    checked = Some(contact);
                    if history.compare(&master, contact, seen) {
                        if master.since <= contact.floor {
                            connection.lower_floor(contact.floor, master.since);
                        }
                        informers.relist();
                        rollback.fail(&format!(
                            "the only master, {}, was rolled back and has lost acknowledged writes; this node has \
                             listed its objects again",
                            master.url
                        ));
                        warned_at = Some(Instant::now());
                    }
                    continue;
                }
                Err(error) => {
                    tracing::debug!(error = format!("{error:#}"), "failed to query the only master")
                }
            }
        }
        // The timeout retries whatever has failed.
        let _ = timeout(RETRY_INTERVAL, connection.wait_for_change(contact)).await;
    }
}

/// What the worker knows of an only master.
struct History {
    /// The latest leader, if it was the only voter.
    known: Option<OnlyMaster>,
    /// The newest revision that the worker had seen when its connection to that leader broke.
    seen_at_break: Option<u64>,
}

impl History {
    /// Records the state of the connection, at a time when the newest revision in the caches is `seen`.
    fn observe(&mut self, contact: Contact, seen: u64) {
        if contact.voters > 1 {
            self.known = None;
            self.seen_at_break = None;
        } else if contact.is_broken {
            self.seen_at_break.get_or_insert(seen);
        }
    }

    /// Records an answer, and returns whether it proves that the latest leader was rolled back. `contact` and `seen`
    /// must be from before the question was sent, so that a delayed answer proves nothing.
    fn compare(&mut self, master: &OnlyMaster, contact: Contact, seen: u64) -> bool {
        let is_rolled_back = self.known.as_ref().is_some_and(|known| {
            let is_same_master = known.cluster == master.cluster && known.url == master.url;
            // Any other floor comes from a leader that the worker has followed since.
            let is_latest = contact.floor == known.since || contact.floor == master.since;
            let is_behind = master.term < known.term
                || master.since < known.since
                || master.revision < seen.max(known.revision);
            // A new term begins after everything that was committed before it.
            let has_restarted = (master.since, master.term) != (known.since, known.term);
            let began_early =
                has_restarted && master.since < known.revision.max(self.seen_at_break.unwrap_or(0));
            is_same_master && is_latest && (is_behind || began_early)
        });
        if is_rolled_back || master.since >= contact.floor {
            self.known = Some(master.clone());
            self.seen_at_break = None;
        }
        is_rolled_back
    }
}

/// The floor comes first, so that a crash after a rollback cannot leave a high floor that nothing would lower.
fn save(dir: &Path, floor: u64, known: Option<&OnlyMaster>) -> Result<()> {
    save_leader_floor(dir, floor)?;
    files::write_json(&dir.join(ONLY_MASTER_FILE), &known)
}

/// Asks the latest leader directly, because `connection` sends nothing to a master below its floor.
async fn ask(connection: &Connection, known: Option<&OnlyMaster>, tls: &ClientTls) -> Result<OnlyMaster> {
    let url = match connection.leader() {
        Some(leader) => leader.url,
        None => known.context("no leader is known")?.url.clone(),
    };
    let request = Request::post(url + fencing::PATH).body(serde_json::to_vec(&Question::Status)?.into())?;
    let response = timeout(RETRY_INTERVAL, request_once(tls, None, request, ANSWER_BYTES_MAX)).await?;
    let (_, body) = response.map_err(anyhow::Error::from_boxed)?;
    let answer: Answer = serde_json::from_slice(&body)?;
    answer.only_master.context("it does not lead a cluster of one")
}

#[cfg(test)]
mod tests {
    use super::*;

    const BROKEN: Contact = Contact { floor: 100, voters: 1, is_broken: true, reconnections: 0 };

    fn master(term: u64, since: u64, revision: u64) -> OnlyMaster {
        OnlyMaster { cluster: "c".to_owned(), url: "https://a".to_owned(), term, since, revision }
    }

    /// The worker has followed term 2 from revision 100 to 500.
    fn is_rollback(answer: &OnlyMaster, contact: Contact) -> bool {
        let mut history = History { known: Some(master(2, 100, 110)), seen_at_break: None };
        history.observe(contact, 500);
        history.compare(answer, contact, 500)
    }

    #[test]
    fn rollback_is_told_from_a_restart() {
        assert!(!is_rollback(&master(2, 100, 500), BROKEN));
        assert!(!is_rollback(&master(3, 500, 500), BROKEN));
        assert!(is_rollback(&master(2, 100, 300), BROKEN), "with its memory");
        assert!(is_rollback(&master(3, 300, 900), BROKEN), "and then written to");
        assert!(is_rollback(&master(2, 50, 900), BROKEN), "to before its last restart");
    }

    #[test]
    fn superseded_cluster_and_deposed_leader_are_no_rollback() {
        let behind = master(1, 50, 60);
        assert!(!is_rollback(&OnlyMaster { cluster: "former".to_owned(), ..behind.clone() }, BROKEN));
        assert!(!is_rollback(&behind, Contact { voters: 3, ..BROKEN }));
        assert!(!is_rollback(&behind, Contact { floor: 400, ..BROKEN }));
    }
}
