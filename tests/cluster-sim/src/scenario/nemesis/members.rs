//! Lost data, changes of the membership, and clones.

use std::time::Duration;

use anyhow::Result;
use cluster::bootstrap::multi_host::data_dir;
use cluster::clients::admin::Masters;
use cluster::clients::members;
use cluster::networking::Networking;
use drill::api::Api;
use drill::leases::LeaseWatch;
use drill::traffic::Load;
use http::Method;
use rand::SeedableRng;
use rand::rngs::StdRng;
use tokio::time::{Instant, sleep};

use super::injection::{Injection, runs_fenced_pod};
use super::network::links_around;
use crate::node::Stop;
use crate::scenario::context::Context;
use crate::scenario::workload::{self, FENCED, PODS};
use crate::world::Process;

const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// How long the operator keeps trying to remove a master. Other faults may be in the way for minutes.
const REMOVAL_TIMEOUT: Duration = Duration::from_mins(10);
/// The time within which a worker reconnects after a partition.
const RETURN_TIME_SECONDS: u64 = 8;

pub(super) async fn corrupt(fault: &mut Injection<'_>) -> Result<()> {
    let masters = [fault.master()];
    if fault.claim(&masters) {
        masters[0].stop(Stop::Kill).await;
        let wal = data_dir(masters[0].host.dir()).join("log");
        testbed::disk::flip_bit(&wal, &mut StdRng::seed_from_u64(fault.random.u64(..)))?;
        fault.last("flip a bit in the log of the stopped", &masters).await;
        masters[0].start();
    }
    Ok(())
}

pub(super) async fn wipe(fault: &mut Injection<'_>) -> Result<()> {
    let masters = [fault.master()];
    if fault.claim(&masters) {
        fault.context.cluster.wipe(&masters[0]).await?;
        fault.last("delete the data of", &masters).await;
        masters[0].start();
    }
    Ok(())
}

/// Removes a running master, and joins its erased host again.
pub(super) async fn replace(fault: &mut Injection<'_>) -> Result<()> {
    let masters = [fault.master()];
    if !fault.claim(&masters) {
        return Ok(());
    }
    let cluster = &fault.context.cluster;
    fault.begin("remove, erase and join", &masters);
    remove(fault.context, &masters[0].name).await?;
    masters[0].stop(Stop::Kill).await;
    sleep(fault.duration).await;
    let other = cluster.node((masters[0].host.index() + 1) % cluster.config.masters);
    cluster.join(&masters[0], &other).await
}

/// Joins a further master, and removes it again.
pub(super) async fn extra_master(fault: &mut Injection<'_>) -> Result<()> {
    let cluster = &fault.context.cluster;
    let extra = cluster.add_master(&format!("master-{}", cluster.config.masters + 1))?;
    cluster.join(&extra, &fault.holder()).await?;
    let (recorder, member) = (&fault.context.recorder, extra.host.index() as u64 + 1);
    let api = Api::new(&Networking::default().api_url(extra.host.ip()).parse()?, &cluster.tls()?)?;
    let leases = LeaseWatch::start(&[api.into()], member, recorder, Load::Trickle);
    fault.last(&format!("join and later remove {} through", extra.name), &[fault.holder()]).await;
    let claims = leases.stop().await;
    recorder.history().lease_claims.extend(claims);
    extra.power_off()?;
    remove(fault.context, &extra.name).await
}

/// Repeats `xebec member remove` until a master with a quorum confirms that `name` is gone.
async fn remove(context: &Context, name: &str) -> Result<()> {
    let deadline = Instant::now() + REMOVAL_TIMEOUT;
    loop {
        let Err(error) = members::remove(name, context.cluster.dir()).await else { return Ok(()) };
        if let Ok(false) = is_member(context, name).await {
            return Ok(());
        }
        if Instant::now() > deadline {
            return Err(error);
        }
        sleep(RETRY_INTERVAL).await;
    }
}

async fn is_member(context: &Context, name: &str) -> Result<bool> {
    let admin = Masters::load(context.cluster.dir())?.admin()?;
    let url = &context.cluster.urls()[context.likely_holder()];
    admin.confirm_quorum(url).await?;
    Ok(admin.status(url).await?.members.iter().any(|member| member.name == name))
}

/// Boots a copy of a worker's disk, and often replaces the fenced pods while both run.
pub(super) async fn clone_worker(fault: &mut Injection<'_>) -> Result<()> {
    if fault.random.bool() {
        return clone_absent_worker(fault).await;
    }
    let workers = [fault.worker()];
    let clone = fault.context.cluster.add_clone(&workers[0])?;
    clone.start();
    fault.begin("boot a clone of", &workers);
    sleep(fault.duration / 2).await;
    if fault.random.u8(..3) > 0 {
        workload::delete_pods(fault.context, FENCED).await;
    }
    sleep(fault.duration / 2).await;
    clone.power_off()
}

/// Lets a clone take over from a worker that is cut off or paused. The original returns while fenced pods terminate.
async fn clone_absent_worker(fault: &mut Injection<'_>) -> Result<()> {
    // Without fenced pods, a worker loses its Lease at once and notices that late.
    let candidates = [fault.worker(), fault.worker(), fault.worker()];
    let workers = [candidates.iter().find(|node| !runs_fenced_pod(node)).unwrap_or(&candidates[0]).clone()];
    let clone = fault.context.cluster.add_clone(&workers[0])?;
    let paused = workers[0].process().filter(|_| fault.random.bool() && fault.claim(&workers));
    match &paused {
        Some(process) => process.pause(),
        None => fault.cut(links_around(fault, &workers)),
    }
    clone.start();
    fault.begin(if paused.is_some() { "pause and clone" } else { "cut off and clone" }, &workers);
    sleep(fault.duration / 2).await;
    // This moves some of them to the clone.
    workload::delete_pods(fault.context, FENCED).await;
    sleep(fault.milliseconds(4_000..6_000)).await;
    let slow_deletion =
        format!("{PODS}?labelSelector=app%3D{FENCED}&gracePeriodSeconds={RETURN_TIME_SECONDS}");
    workload::send(fault.context, Method::DELETE, &slow_deletion, None).await;
    paused.iter().for_each(Process::resume);
    fault.cut(Vec::new());
    sleep((fault.duration / 2).max(Duration::from_secs(RETURN_TIME_SECONDS))).await;
    clone.power_off()
}

/// Boots a copy of a master's disk. The original keeps running, or this would be a rollback.
pub(super) async fn clone_master(fault: &mut Injection<'_>) -> Result<()> {
    let masters = [fault.master()];
    if !fault.claim(&masters) {
        return Ok(());
    }
    let clone = fault.context.cluster.add_clone(&masters[0])?;
    clone.start();
    fault.last("boot a clone of", &masters).await;
    clone.power_off()
}
