//! The responder's process.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::net::Ipv4Addr;
use std::os::fd::AsFd;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::future::OptionFuture;
use parking_lot::Mutex;
use tokio::net::UnixStream;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::processes;
use super::protocol::{Update, receive, send};
use crate::config::ProxyConfig;
use crate::dns::{Dns, Listeners};
use crate::error::ProxyError;
use crate::load_balancer::{Balanced, health, speaker};

/// The silence of the worker after which load balancer traffic should go to nodes whose rules are up to date. It is
/// longer than a restart, because connections break when their address moves.
const STALE_AFTER: Duration = Duration::from_secs(15);
/// The time from SIGTERM to the exit, in which forwarded queries finish and the successor claims this node's addresses.
const DRAIN: Duration = Duration::from_secs(3);
/// The time in which the tasks for health checks bind their ports, before a predecessor is told to close its own.
const BIND_WAIT: Duration = Duration::from_millis(100);

struct Responder {
    config: ProxyConfig,
    dns: Arc<Dns>,
    balanced: watch::Sender<Balanced>,
    /// The addresses that were taken over since the last reply to the worker.
    claimed: Mutex<BTreeSet<Ipv4Addr>>,
    updated: Notify,
}

/// Makes this process a responder. Its standard input must be the socket to its worker.
pub fn run() -> Result<(), ProxyError> {
    nix::sys::prctl::set_name(processes::NAME).map_err(io::Error::from)?;
    let socket = std::os::unix::net::UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let mut worker = UnixStream::from_std(socket)?;
        // A worker that fails at startup reports its own error.
        let Ok(config) = receive::<ProxyConfig>(&mut worker).await else { return Ok(()) };
        let responder = Responder {
            dns: Arc::new(Dns::configured(&config)?),
            config,
            balanced: watch::Sender::default(),
            claimed: Mutex::default(),
            updated: Notify::new(),
        };
        let mut serving = pin!(responder.serve());
        tokio::select! {
            outcome = &mut serving => return outcome,
            _ = responder.follow(&mut worker) => {}
        }
        // The worker has exited. If it did so before it had synced, there is nothing worth serving.
        if !responder.balanced.borrow().is_synced {
            return Ok(());
        }
        // Whoever reads the worker's log through a pipe waits until all writers have closed it.
        nix::unistd::dup2_stderr(File::create("/dev/null")?).map_err(io::Error::from)?;
        serving.await
    })
}

impl Responder {
    /// Applies the worker's updates until its socket is closed.
    async fn follow(&self, worker: &mut UnixStream) -> io::Result<!> {
        loop {
            let update: Update = receive(worker).await?;
            for (key, records) in update.records {
                self.dns.update(|zone| zone.set(&key, records));
            }
            if update.is_complete {
                self.dns.set_complete();
            }
            if let Some(balanced) = update.balanced {
                self.balanced.send_replace(balanced);
            }
            // Each task that is woken reads all load balancers, and none of them waits for this time.
            self.balanced.send_if_modified(|balanced| {
                balanced.synced_at = update.synced_at;
                false
            });
            self.updated.notify_one();
            let claimed = std::mem::take(&mut *self.claimed.lock());
            send(worker, &claimed).await?;
        }
    }

    /// Takes over from the responders of earlier workers, and serves until [`DRAIN`] after SIGTERM.
    async fn serve(&self) -> Result<(), ProxyError> {
        let config = &self.config;
        let predecessors = processes::others();
        if !predecessors.is_empty() {
            // Their state is better than none, however long the masters are unreachable.
            let _ = self.balanced.subscribe().wait_for(|balanced| balanced.is_synced).await;
        }
        let mut terminate = signal(SignalKind::terminate())?;
        let drain = CancellationToken::new();
        let listeners = if config.replaced.dns { None } else { Some(Listeners::bind(config.dns_listen)?) };
        let resolving =
            OptionFuture::from(listeners.map(|listeners| self.dns.clone().serve(listeners, drain.clone())));
        let checking = (!config.replaced.services)
            .then(|| health::run(config.node_ip, self.balanced.subscribe(), drain.clone()));
        let announcing = speaker::run(config, self.balanced.subscribe(), &self.claimed);
        let succeeding = async {
            sleep(BIND_WAIT).await;
            processes::terminate(predecessors, 2 * DRAIN).await;
            // This comes second, because a probe for forwarding loops must not return to a predecessor.
            if !config.replaced.dns {
                self.dns.follow_upstreams(config).await;
            }
        };
        let duties = async {
            tokio::join!(
                resolving,
                OptionFuture::from(checking),
                announcing,
                succeeding,
                self.track_staleness()
            )
        };
        let draining = async {
            terminate.recv().await;
            drain.cancel();
            sleep(DRAIN).await;
        };
        tokio::select! {
            _ = duties => Ok(()),
            () = draining => Ok(()),
        }
    }

    async fn track_staleness(&self) {
        loop {
            let is_stale = timeout(STALE_AFTER, self.updated.notified()).await.is_err();
            self.balanced
                .send_if_modified(|balanced| std::mem::replace(&mut balanced.is_stale, is_stale) != is_stale);
        }
    }
}
