//! The split-brain drill: cuts off the lease holder together with one worker while a Deployment rolls out.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use checker::{Fault, PodChange, PodEvent, Verdict};
use client::leader_election::{LEADER_PATH, Leader};
use http::Method;
use rand::RngExt;
use serde_json::{Value, json};

use crate::api::{Api, holder};
use crate::cluster::admin_tls;
use crate::fencing::{DEPLOYMENTS, PODS, REPLICA_SETS, Writes};
use crate::harness::Harness;
use crate::nemesis::{Active, Nemesis, Plan, separate};
use crate::place::Nodes;
use crate::recorder::{Recorder, wait_until};
use crate::stalled_controllers::StalledControllers;
use crate::traffic::resource_version;
use crate::watch::Watch;

/// The Deployment in the drill's file.
const NAME: &str = "web";
/// Maximum wait for something that a healthy cluster does in a second or two.
const WAIT: Duration = Duration::from_secs(120);
/// Less than the time after which a master kills its paused controller process.
const STALL_MAX: Duration = Duration::from_secs(12);
/// How long the probes see the healthy application before and after, for the report to compare with.
const BASELINE: Duration = Duration::from_secs(2);
/// Maximum number of extra rounds, for when the lease moved before the cut.
const FURTHER_ROUNDS: u32 = 3;

pub(crate) async fn run(harness: &mut Harness<'_>) -> Result<()> {
    let Harness { cluster, recorder, options, .. } = *harness;
    let api = &cluster.apis[0];
    api.get(&format!("{DEPLOYMENTS}/{NAME}")).await.context("this procedure needs the Deployment web")?;
    let replicas = await_rollout(api, recorder).await?;
    let mut events = Vec::new();
    let mut watches = Vec::new();
    for path in [REPLICA_SETS, PODS] {
        let list = api.get(path).await?;
        for object in list["items"].as_array().into_iter().flatten() {
            // What exists already sorts first, with ReplicaSets before their pods.
            let existing = pod_events(&json!({"type": "ADDED", "object": object}));
            events.extend(existing.into_iter().map(|event| PodEvent { revision: 0, ..event }));
        }
        let since = resource_version(&list).context("the list has no resourceVersion")?;
        watches.push(Watch::start(api.clone(), path, since));
    }
    tokio::time::sleep(BASELINE).await;

    let (end, mut rounds, mut rejected) = (tokio::time::Instant::now() + options.duration, 0, 0);
    while rounds < options.runs
        || tokio::time::Instant::now() < end
        || (rejected == 0 && rounds < options.runs + FURTHER_ROUNDS)
    {
        rounds += 1;
        let Some(writes) = split(harness, rounds).await? else { return Ok(()) };
        rejected += writes;
    }
    tokio::time::sleep(BASELINE).await;
    let verdict = if rejected > 0 {
        Verdict::Pass
    } else {
        Verdict::unknown("the old holder's controllers sent no write")
    };
    recorder.finding(
        "the old holder's controllers cannot write",
        format!("{rejected} writes rejected"),
        verdict,
    );

    for (watch, path) in watches.into_iter().zip([REPLICA_SETS, PODS]) {
        let list = api.get(path).await?;
        let newest = list["items"].as_array().into_iter().flatten().filter_map(resource_version).max();
        events.extend(
            watch.finish(newest.context("the Deployment has no pods")?).await?.iter().flat_map(pod_events),
        );
    }
    events.sort_by_key(|event| event.revision);
    let created = events.iter().filter(|event| matches!(event.change, PodChange::Created(_))).count();
    recorder.step(
        format!("{created} pods were created for {} revisions of {replicas} replicas", rounds + 1),
        "If controllers had been able to write on both sides of the partition, each would have created its own pods.",
    );
    recorder.history().pod_events = events;
    Ok(())
}

/// Runs one partition. Returns the number of rejected controller writes, or `None` if the cluster did not recover.
async fn split(harness: &mut Harness<'_>, round: u32) -> Result<Option<u64>> {
    let Harness { cluster, recorder, options, .. } = *harness;
    let (apis, nodes) = (&cluster.apis, cluster.nodes()?);
    let names = nodes.names();
    harness.phase("Start a rollout, and cut off the lease holder together with one worker").await;
    let (old, lease) = holder(apis, WAIT, None).await?;
    let side = harness.random.random_range(0..2);
    let (cut_worker, other_worker) = (apis.len() + side, &names[apis.len() + 1 - side]);
    // With five masters, a follower joins the minority.
    let victims: Vec<usize> = (0..apis.len() / 2).map(|offset| (old + offset) % apis.len()).collect();
    let minority = [victims.as_slice(), &[cut_worker]].concat();
    let listed: Vec<&str> = minority.iter().map(|node| names[*node].as_str()).collect();
    let description = format!("cut off {}", listed.join(" and "));
    let (old_name, majority) = (&names[old], &apis[(old + apis.len() - 1) % apis.len()]);

    cluster.set_impaired(minority.clone());
    let before = Writes::of(&apis[old]).await?;
    let stalled = StalledControllers::pause(recorder, nodes, old).await?;
    let patch = json!({"spec": {"template": {"metadata": {"labels": {"round": round.to_string()}}}}});
    apis[old].write(Method::PATCH, &format!("{DEPLOYMENTS}/{NAME}"), &patch).await?;
    recorder.step(
        format!(
            "rollout started; {old_name} holds the lease in term {} and runs the controllers",
            lease.term
        ),
        "A quorum has stored the new Deployment, so whichever master leads next will know of it.",
    );
    tokio::time::sleep(Duration::from_millis(harness.random.random_range(200..400))).await;
    nodes.pause(old).await?;
    let pause = Fault {
        nemesis: "pause".to_owned(),
        description: format!("pause {old_name}"),
        down: vec![old_name.clone()],
        ..Fault::default()
    };
    let pause =
        recorder.begin_fault_because(pause, "This holds back its controllers' writes until it is cut off.");
    let plan = Plan {
        bandwidth: None,
        nemesis: Nemesis::Majority,
        links: separate(names.len(), &minority),
        victims: minority,
        description,
    };
    let fault = Active::begin(cluster, recorder, vec![plan], &mut harness.random).await?;
    stalled.decide().await?;
    stalled.deliver()?;
    recorder.end_fault(pause);

    let from = fault.from;
    let minority_rejects = async {
        if wait_until(WAIT, async || recorder.progress(old).failed_write > from).await {
            recorder.step(
                format!("{old_name} has no quorum and acknowledges no write"),
                "It cannot copy a write to a majority. By refusing, it keeps the two sides from disagreeing.",
            );
        }
    };
    let majority_serves = async {
        let has_served = |master: usize| recorder.progress(master).acknowledged_write > from;
        if wait_until(WAIT, async || (0..apis.len()).any(has_served)).await {
            recorder.step(
                "the majority acknowledges writes",
                "The other masters are a quorum by themselves, and have elected a leader in a higher term.",
            );
        }
    };
    let controllers_are_stopped =
        async {
            let mut rejected = 0;
            wait_until(STALL_MAX, async || {
                rejected = Writes::of(&apis[old])
                    .await
                    .map_or(0, |now| now.rejected().saturating_sub(before.rejected()));
                rejected > 0
            })
            .await;
            drop(stalled);
            if rejected > 0 {
                recorder.step(format!(
                "the controllers on {old_name} still act in term {}; writes rejected: {rejected}",
                lease.term
            ), "Their master has no quorum, and the fence keeps an old term's write from applying later.");
            }
            rejected
        };
    let virtual_ip = nodes.virtual_ip()?;
    let virtual_ip_moves = async {
        let mut holder = None;
        wait_until(WAIT, async || {
            tokio::time::sleep(Duration::from_millis(100)).await;
            holder = holder_of_virtual_ip(nodes).await.filter(|new| new.is_self && new.term > lease.term);
            holder.is_some()
        })
        .await;
        let (detail, verdict) = match holder {
            Some(new) => {
                let moved = format!("the virtual IP {virtual_ip} moves to {}", new.holder);
                recorder.step(
                    &moved,
                    "The address goes with the lease, so clients end up on the side with the quorum.",
                );
                (moved, Verdict::Pass)
            }
            None => {
                let what = format!("the virtual IP did not move within {WAIT:?}");
                (what.clone(), recorder.missed_deadline(from, WAIT, Verdict::violation(what, "")).await)
            }
        };
        recorder.finding("the virtual IP follows the lease", detail, verdict);
    };
    let worker_follows = async {
        let path =
            format!("{PODS}?labelSelector=round%3D{round}&fieldSelector=spec.nodeName%3D{other_worker}");
        let mut started = None;
        wait_until(WAIT, async || {
            tokio::time::sleep(Duration::from_millis(200)).await;
            let list = majority.get(&path).await.unwrap_or_default();
            let running = list["items"]
                .as_array()
                .into_iter()
                .flatten()
                .find(|pod| pod["status"]["phase"] == "Running");
            started = running.and_then(|pod| pod["metadata"]["name"].as_str()).map(str::to_owned);
            started.is_some()
        })
        .await;
        let verdict = match &started {
            Some(pod) => {
                recorder.step(
                    format!("{other_worker} follows the new holder and starts pod {pod}"),
                    "Workers obey the holder of the highest term. The cut-off one just keeps its old pods.",
                );
                Verdict::Pass
            }
            None => {
                let what = format!("{other_worker} started no new pod within {WAIT:?}");
                recorder.missed_deadline(from, WAIT, Verdict::violation(what, "")).await
            }
        };
        recorder.finding("the rollout continues in the majority", started.unwrap_or_default(), verdict);
    };
    let (rejected, ..) = tokio::join!(
        controllers_are_stopped,
        minority_rejects,
        majority_serves,
        virtual_ip_moves,
        worker_follows
    );
    fault.hold(Duration::from_millis(500), &mut harness.random).await?;

    harness.phase("Heal the partition").await;
    if !fault.heal(options.converge).await? {
        return Ok(None);
    }
    await_rollout(majority, recorder).await?;
    cluster.set_impaired(Vec::new());
    Ok(Some(rejected))
}

/// Asks whichever master has the virtual IP for its view of the lease, over a new connection.
async fn holder_of_virtual_ip(nodes: &dyn Nodes) -> Option<Leader> {
    let url = format!("https://{}:6443", nodes.virtual_ip().ok()?);
    let tls = admin_tls(nodes).ok()?;
    let client = rest::Api::direct(&url, &tls, rest::Direct::default()).ok()?;
    let reply = client.request(Method::GET, LEADER_PATH, None, Duration::from_millis(500)).await.ok()?;
    serde_json::from_slice(&reply.body).ok()
}

/// Returns the number of replicas.
async fn await_rollout(api: &Api, recorder: &Recorder) -> Result<u64> {
    let mut deployment = Value::Null;
    let is_complete = wait_until(WAIT, async || {
        tokio::time::sleep(Duration::from_millis(200)).await;
        deployment = api.get(&format!("{DEPLOYMENTS}/{NAME}")).await.unwrap_or_default();
        let status = &deployment["status"];
        status.is_object()
            && status["observedGeneration"] == deployment["metadata"]["generation"]
            && ["replicas", "updatedReplicas", "availableReplicas"]
                .iter()
                .all(|field| status[field] == deployment["spec"]["replicas"])
    });
    ensure!(is_complete.await, "the rollout did not complete within {WAIT:?}: {}", deployment["status"]);
    let replicas = deployment["spec"]["replicas"].as_u64().context("the Deployment has no replicas")?;
    let pods = api.get(PODS).await?;
    let nodes =
        pods["items"].as_array().into_iter().flatten().filter_map(|pod| pod["spec"]["nodeName"].as_str());
    let nodes: Vec<&str> = nodes.collect::<BTreeSet<_>>().into_iter().collect();
    recorder.step(
        format!("rollout complete: {replicas} pods are available on {}", nodes.join(" and ")),
        "Every worker reaches the lease holder, and has started the pods that it was assigned.",
    );
    Ok(replicas)
}

/// Converts a watch event for a ReplicaSet or a pod.
fn pod_events(event: &Value) -> Vec<PodEvent> {
    let (object, metadata) = (&event["object"], &event["object"]["metadata"]);
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let (name, revision) = (text(&metadata["name"]), resource_version(object).unwrap_or(0));
    if let Some(replicas) = object["spec"]["replicas"].as_u64() {
        return vec![PodEvent { revision, owner: name, change: PodChange::Scaled(replicas) }];
    }
    let is_deleted = event["type"] == "DELETED" || !metadata["deletionTimestamp"].is_null();
    let changes = [
        (event["type"] == "ADDED").then(|| PodChange::Created(name.clone())),
        object["spec"]["nodeName"].as_str().map(|node| PodChange::Bound(name.clone(), node.to_owned())),
        is_deleted.then(|| PodChange::Deleted(name.clone())),
    ];
    let owner = text(&metadata["ownerReferences"][0]["name"]);
    changes.into_iter().flatten().map(|change| PodEvent { revision, owner: owner.clone(), change }).collect()
}
