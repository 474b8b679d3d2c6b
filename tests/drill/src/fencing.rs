//! The fencing drill: pauses the leader lease holder while its controllers are busy, lets a new holder take
//! over, and then resumes the old one.
//!
//! Two kinds of writes are checked. A simulated controller sends writes that are guaranteed to arrive after
//! their term has ended, and these must be rejected ([`stale_writes`](crate::stale_writes)). The real
//! controllers are made to send such writes too ([`stalled_controllers`](crate::stalled_controllers)), but an
//! object does not record which master wrote it.
//! However, once the cluster is idle, any change must come from the resumed master or from the new holder
//! reacting to it. The number of changes must therefore not exceed the number of writes that the new holder
//! counts.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use checker::Verdict;
use client::{ClientTls, Leader};
use http::Method;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::json;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::api::{Api, CONFIG_MAPS, holder};
use crate::harness::Harness;
use crate::nemesis::{Active, Nemesis, Plan, Target};
use crate::recorder::wait_until;
use crate::stale_writes::{self, Delivery, FencedCounts, Names, RawConnection};
use crate::stalled_controllers::StalledControllers;
use crate::traffic::resource_version;

/// The name of the Deployment that is scaled.
const NAME: &str = "fencing";
pub(crate) const REPLICA_SETS: &str = "/apis/apps/v1/namespaces/default/replicasets";
pub(crate) const PODS: &str = "/api/v1/namespaces/default/pods";
pub(crate) const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";
/// The resources that controllers write while a Deployment is scaled.
const WRITTEN: [&str; 3] = [DEPLOYMENTS, REPLICA_SETS, PODS];
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
const HOLDER_WAIT: Duration = Duration::from_secs(30);
/// The cluster counts as idle after this long without a change.
const QUIET: Duration = Duration::from_millis(1200);
const QUIET_WAIT: Duration = Duration::from_secs(30);
/// Time for a resumed holder to send its pending writes.
const RESUME_SETTLE: Duration = Duration::from_secs(2);
const FENCE_WAIT: Duration = Duration::from_secs(8);

/// Maximum number of extra runs if some delivery path has not been fenced yet.
const FURTHER_RUNS: u32 = 8;
/// Maximum attempts to find a holder, in case the lease moves before the pause.
const HOLDERS_MAX: u32 = 5;

/// Totals across all runs.
#[derive(Default)]
struct Totals {
    /// Fenced writes of the real controllers.
    by_controllers: u64,
    /// Fenced writes of the simulated controller.
    fenced: FencedCounts,
}

pub(crate) async fn run(harness: &mut Harness<'_>) -> Result<()> {
    let mut random = StdRng::from_rng(&mut harness.random);
    let controller = harness.cluster.controller_tls()?;
    create(&harness.cluster.apis[0], NAME).await?;
    let mut totals = Totals::default();
    let mut verdict = Verdict::Pass;
    let runs = harness.options.runs;
    for run in 0..runs + FURTHER_RUNS {
        // On a stalling host, all stale writes of a run may time out.
        if run >= runs && totals.fenced.judge().is_pass() && totals.by_controllers > 0 {
            break;
        }
        let check_result =
            Box::pin(pause_and_resume(harness, run, &mut random, &controller, &mut totals)).await?;
        verdict = verdict.and(|| check_result);
        if !verdict.is_pass() {
            break;
        }
    }
    let Totals { by_controllers, fenced } = totals;
    harness.recorder.finding("stale writes are fenced", fenced.to_string(), verdict.and(|| fenced.judge()));
    let verdict = if by_controllers > 0 {
        Verdict::Pass
    } else {
        Verdict::unknown("no write of a real controller was fenced")
    };
    harness.recorder.finding("the real controllers are fenced", format!("{by_controllers} writes"), verdict);
    Ok(())
}

/// The state of a run just before the holder is paused.
struct Prepared {
    paused: usize,
    old: Leader,
    /// A connection whose requests queue up while the holder is paused.
    in_flight: RawConnection,
    /// A connection for requests sent after the holder resumes.
    later: RawConnection,
    others: Vec<Arc<Api>>,
    scaling: Scaling,
}

/// Finds the holder, puts its controllers under load, and commits one write of the simulated controller in
/// the holder's term.
async fn prepare(
    harness: &Harness<'_>,
    random: &mut StdRng,
    controller: &ClientTls,
    names: &Names,
) -> Result<Prepared> {
    for _ in 0..HOLDERS_MAX {
        let (paused, old) = holder(&harness.cluster.apis, HOLDER_WAIT, None).await?;
        let others = harness.cluster.apis.iter().enumerate().filter(|(index, _)| *index != paused);
        let others: Vec<Arc<Api>> = others.map(|(_, api)| api.clone()).collect();
        // Avoid the holder: requests queued there would scale the Deployment after it resumes.
        let scaling = Scaling::start(others.clone(), NAME, random.random());
        tokio::time::sleep(Duration::from_millis(random.random_range(800..1500))).await;
        let url = &harness.cluster.nodes()?.urls()?[paused];
        let in_flight = RawConnection::connect(url, controller).await?;
        let later = RawConnection::connect(url, controller).await?;
        if in_flight.create_sentinel(old.term, names).await? {
            return Ok(Prepared { paused, old, in_flight, later, others, scaling });
        }
        scaling.stop().await?;
    }
    bail!("the leader lease moved {HOLDERS_MAX} times before its holder could be paused")
}

async fn pause_and_resume(
    harness: &mut Harness<'_>,
    run: u32,
    random: &mut StdRng,
    controller: &ClientTls,
    totals: &mut Totals,
) -> Result<Verdict> {
    harness.phase(format!("Round {}: pause the lease holder while its controllers write", run + 1)).await;
    let names = Names::of(run);
    let prepared = prepare(harness, random, controller, &names).await?;
    let Prepared { paused, old, in_flight, later, others, scaling } = prepared;
    let sentinel_version = names.version(&others[0].get(CONFIG_MAPS).await?)?;

    let before = Writes::of(&harness.cluster.apis[paused]).await?;
    let stalled = StalledControllers::pause(harness.recorder, harness.cluster.nodes()?, paused).await?;
    // A late update fails with 409 before it reaches the fence. A new Deployment makes its controller create.
    create(&harness.cluster.apis[paused], &format!("late-{run}")).await?;
    tokio::time::sleep(Duration::from_millis(500)).await;
    let plan = Plan::new(Nemesis::Pause, &harness.cluster.names(), paused, random);
    let fault = Active::begin(harness.cluster, harness.recorder, vec![plan], random).await?;
    stalled.decide().await?;
    let waiting = in_flight.send_stale(Delivery::InFlight, old.term, &names);
    let takeover = async {
        let (taken, new) = holder(&harness.cluster.apis, HOLDER_WAIT, Some(paused)).await?;
        ensure!(new.term > old.term, "the lease moved from term {} to term {}", old.term, new.term);
        let line = RawConnection::connect(&harness.cluster.nodes()?.urls()?[taken], controller).await?;
        let to_new_holder = line.send_stale(Delivery::ToNewHolder, old.term, &names).await;
        fault.hold(Duration::from_millis(random.random_range(300..800)), random).await?;
        scaling.stop().await?;

        let quiet = quiet(&others[0]).await?;
        let new_before = Writes::of(&harness.cluster.apis[taken]).await?;
        stalled.deliver()?;
        let await_fence = async {
            let is_fenced = async || {
                Writes::of(&harness.cluster.apis[paused]).await.is_ok_and(|now| now.fenced > before.fenced)
            };
            wait_until(FENCE_WAIT, is_fenced).await;
            drop(stalled);
        };
        let resumed = later.send_stale(Delivery::ToResumedHolder, old.term, &names);
        let (to_resumed_holder, healed, ()) =
            tokio::join!(resumed, fault.heal(harness.options.converge), await_fence);
        healed?;
        tokio::time::sleep(RESUME_SETTLE).await;
        let changed = difference(&quiet, &versions(&others[0]).await?);
        let by_new = Writes::of(&harness.cluster.apis[taken]).await?.acknowledged;
        let by_new = by_new.saturating_sub(new_before.acknowledged);
        anyhow::Ok((taken, new, changed, by_new, [to_new_holder, to_resumed_holder].concat()))
    };
    let (mut stale, takeover) = tokio::join!(waiting, takeover);
    let (taken, new, changed, by_new, more) = takeover?;
    stale.extend(more);
    let after = Writes::of(&harness.cluster.apis[paused]).await?;
    let present = names.present(&others[0].get(CONFIG_MAPS).await?);

    let by_controllers = after.fenced.saturating_sub(before.fenced);
    totals.by_controllers += by_controllers;
    let mut fenced = FencedCounts::default();
    fenced.count(&stale);
    totals.fenced.count(&stale);
    let name = |index: usize| harness.recorder.name(index);
    let summary = format!(
        "{} paused in term {}, {} took over in term {}; {} stale writes, fenced: {fenced}; \
         {by_controllers} controller writes fenced; {} objects changed ({by_new} writes by the new holder)",
        name(paused),
        old.term,
        name(taken),
        new.term,
        stale.len(),
        changed.len(),
    );
    harness.recorder.step(
        summary,
        "Each write carries its sender's term as a fence, and the store accepts it only while that term lasts.",
    );
    let verdict = stale_writes::judge(&stale, &names, &sentinel_version, &present);
    if !verdict.is_pass() {
        return Ok(verdict);
    }
    if changed.len() as u64 > by_new {
        let what = format!("a write from {} took effect after its term had ended", name(paused));
        return Ok(Verdict::violation(what, changed.join("\n")));
    }
    Ok(Verdict::Pass)
}

/// Creates a Deployment whose pods are never scheduled.
async fn create(api: &Api, name: &str) -> Result<()> {
    let labels = json!({"app": name});
    let body = json!({
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": {"name": name},
        "spec": {
            "replicas": 2,
            "selector": {"matchLabels": labels},
            "template": {
                "metadata": {"labels": labels},
                "spec": {"containers": [{"name": "main", "image": "never-pulled"}]},
            },
        },
    });
    api.write(Method::POST, DEPLOYMENTS, &body).await
}

/// Continuously scales the Deployment to keep the controllers busy.
struct Scaling {
    task: JoinHandle<()>,
    stop: CancellationToken,
}

impl Scaling {
    fn start(apis: Vec<Arc<Api>>, name: &'static str, seed: u64) -> Scaling {
        let stop = CancellationToken::new();
        let stopped = stop.clone();
        let task = tokio::spawn(async move {
            let mut random = StdRng::seed_from_u64(seed);
            let pause = Duration::from_millis(60);
            while stopped.run_until_cancelled(tokio::time::sleep(pause)).await.is_some() {
                let api = &apis[random.random_range(0..apis.len())];
                let patch = json!({"spec": {"replicas": random.random_range(1..12)}});
                // Failures during an election are expected and ignored.
                let path = format!("{DEPLOYMENTS}/{name}");
                api.request(Method::PATCH, &path, Some(&patch), REQUEST_TIMEOUT).await;
            }
        });
        Scaling { task, stop }
    }

    async fn stop(self) -> Result<()> {
        self.stop.cancel();
        Ok(self.task.await?)
    }
}

type Versions = BTreeMap<String, u64>;

/// Returns the resourceVersion of every controller-written object, keyed by resource and UID.
async fn versions(api: &Api) -> Result<Versions> {
    let mut versions = Versions::new();
    for path in WRITTEN {
        let list = api.get(path).await?;
        for item in list["items"].as_array().into_iter().flatten() {
            let uid = item["metadata"]["uid"].as_str().context("missing UID")?;
            let version = resource_version(item).context("missing resourceVersion")?;
            versions.insert(format!("{} {uid}", path.rsplit('/').next().unwrap_or_default()), version);
        }
    }
    Ok(versions)
}

/// Waits until the controller-written objects stop changing.
async fn quiet(api: &Api) -> Result<Versions> {
    let settled = async {
        let mut known = versions(api).await?;
        loop {
            tokio::time::sleep(QUIET).await;
            let now = versions(api).await?;
            if now == known {
                return Ok(now);
            }
            known = now;
        }
    };
    tokio::time::timeout(QUIET_WAIT, settled)
        .await
        .context("the new holder's controllers did not become idle")?
}

fn difference(before: &Versions, after: &Versions) -> Vec<String> {
    let changed = after.iter().filter(|(key, version)| before.get(*key) != Some(version));
    let gone = before.iter().filter(|(key, _)| !after.contains_key(*key));
    changed
        .map(|(key, version)| format!("{key} changed in {version}"))
        .chain(gone.map(|(key, _)| format!("{key} was deleted")))
        .collect()
}

/// A master's counts of scheduler and controller writes. The simulated controller writes only ConfigMaps,
/// which are therefore excluded.
pub(crate) struct Writes {
    /// Counts only the [`WRITTEN`] resources.
    acknowledged: u64,
    fenced: u64,
    /// Failed because the master had no quorum.
    unavailable: u64,
}

impl Writes {
    pub(crate) fn rejected(&self) -> u64 {
        self.fenced + self.unavailable
    }

    pub(crate) async fn of(api: &Api) -> Result<Writes> {
        Ok(Writes::counted(&api.get_text("/metrics").await?))
    }

    fn counted(metrics: &str) -> Writes {
        let mut writes = Writes { acknowledged: 0, fenced: 0, unavailable: 0 };
        let ours = ["system:kube-controller-manager", "system:kube-scheduler"];
        let reading = ["get", "list", "watch"].map(|verb| format!("verb=\"{verb}\""));
        let lines = metrics.lines().filter(|line| line.starts_with("xebec_user_requests_total{"));
        let lines = lines.filter(|line| ours.iter().any(|user| line.contains(&format!("user=\"{user}\""))));
        let written = WRITTEN.map(|path| format!("resource=\"{}\"", path.rsplit('/').next().unwrap_or(path)));
        let lines = lines.filter(|line| !line.contains("resource=\"configmaps\""));
        for line in lines.filter(|line| !reading.iter().any(|verb| line.contains(verb))) {
            let count = line.rsplit(' ').next().and_then(|count| count.parse().ok()).unwrap_or(0);
            if line.contains("code=\"2") && written.iter().any(|resource| line.contains(resource)) {
                writes.acknowledged += count;
            } else if line.contains("code=\"412\"") {
                writes.fenced += count;
            } else if line.contains("code=\"5") {
                writes.unavailable += count;
            }
        }
        writes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_writes_of_controllers_and_scheduler_count() {
        let metrics = r#"
xebec_user_requests_total{verb="create",resource="pods",code="201",user="system:kube-controller-manager"} 3
xebec_user_requests_total{verb="list",resource="pods",code="200",user="system:kube-controller-manager"} 9
xebec_user_requests_total{verb="update",resource="pods",code="412",user="system:kube-scheduler"} 2
xebec_user_requests_total{verb="create",resource="pods",code="201",user="kubernetes-admin"} 5
xebec_user_requests_total{verb="create",resource="configmaps",code="412",user="system:kube-controller-manager"} 7
"#;
        let writes = Writes::counted(metrics);
        assert_eq!((writes.acknowledged, writes.fenced), (3, 2));
    }
}
