//! Collects the evidence for the rules that hold throughout a run, and hands it to the checker.

use std::cell::RefCell;
use std::time::Duration;

use anyhow::{Result, bail};
use checker::cluster::{self as rules, Grant, HANDOVER_SECONDS, Sighting, StatusSample, VIRTUAL_IP_SECONDS};
use checker::{PodChange, PodEvent, Tenure, pods, tenures};
use client::json::{items, text};
use cluster::status::verdict::Verdict as Health;
use drill::traffic::resource_version;
use drill::watch::Watch;
use serde_json::Value;
use tokio::time::sleep;

use super::context::Context;
use super::plan::Kind;
use super::workload::{CLAIMS, FENCED, PODS, SERVICES, SINGLE_WRITER};
use crate::worker::{ContainerRun, Machine};
use crate::world::{self, net};

const STATUS_INTERVAL: Duration = Duration::from_secs(4);
const CATCH_UP_SECONDS: u32 = 15;
const VIRTUAL_IP_INTERVAL: Duration = Duration::from_millis(250);

pub(super) struct Evidence {
    watches: RefCell<Vec<Watch>>,
    statuses: RefCell<Vec<StatusSample>>,
    sightings: RefCell<Vec<Sighting>>,
}

impl Evidence {
    pub(super) async fn start(context: &Context) -> Result<Evidence> {
        let api = &context.apis[0];
        let since = drill::record::now(api).await?;
        let watches = [PODS, SERVICES, CLAIMS].map(|path| Watch::start(api.clone(), path, since));
        Ok(Evidence {
            watches: RefCell::new(watches.into()),
            statuses: RefCell::default(),
            sightings: RefCell::default(),
        })
    }

    /// Keeps running `xebec status` and looking for the virtual IP.
    pub(super) async fn sample(&self, context: &Context) -> ! {
        tokio::join!(self.sample_status(context), self.sample_virtual_ip(context)).0
    }

    async fn sample_status(&self, context: &Context) -> ! {
        let mut previous = Health::Healthy;
        loop {
            sleep(STATUS_INTERVAL).await;
            let called = context.recorder.now();
            let mut healthy_in_term = None;
            if let Ok(status) = context.cluster.status().await {
                if std::mem::replace(&mut previous, status.verdict) != status.verdict {
                    let reason =
                        status.reasons.first().map(|reason| format!(": {reason}")).unwrap_or_default();
                    context.recorder.note(format!("status is {}{reason}", status.verdict.name()));
                }
                if status.verdict == Health::Healthy {
                    healthy_in_term = Some(status.report.leader_lease.unwrap_or_default().term);
                }
            }
            self.statuses.borrow_mut().push(StatusSample {
                called,
                returned: context.recorder.now(),
                healthy_in_term,
            });
        }
    }

    async fn sample_virtual_ip(&self, context: &Context) -> ! {
        loop {
            sleep(VIRTUAL_IP_INTERVAL).await;
            for host in net::virtual_ip_holders() {
                self.sightings
                    .borrow_mut()
                    .push(Sighting { member: host.index() as u64 + 1, at: context.recorder.now() });
            }
        }
    }

    pub(super) fn judge_status(&self, context: &Context) {
        let (samples, outages) = (self.statuses.borrow(), context.outages.borrow());
        let evidence = format!("{} verdicts, {} faults that it must notice", samples.len(), outages.len());
        context.recorder.finding(
            "status notices what is broken",
            evidence,
            rules::check_status(&samples, &outages),
        );
    }

    /// Waits until the watch of pods has shown every pod that ever ran. The rules would otherwise pass for lack of events.
    pub(super) async fn catch_up(&self, context: &Context) -> Result<()> {
        let runs = context.cluster.container_runs();
        for _ in 0..CATCH_UP_SECONDS {
            let seen = self.watches.borrow()[0].objects();
            if runs.iter().all(|run| seen.iter().any(|pod| pod["metadata"]["uid"] == run.uid)) {
                return Ok(());
            }
            sleep(Duration::from_secs(1)).await;
        }
        bail!("the watch of pods has not caught up after {CATCH_UP_SECONDS} s")
    }

    /// Judges the rules that a disaster is allowed to break. The history must have its lease claims.
    pub(super) fn judge_safety(&self, context: &Context) {
        self.judge_masters(context);
        self.judge_objects(context);
        judge_containers(context);
    }

    fn judge_masters(&self, context: &Context) {
        let (recorder, writes) = (&context.recorder, context.cluster.audit_log.lock());
        let audited = format!("{} audited writes", writes.len());
        let verdict = rules::check_controller_writes(&recorder.history(), &writes);
        recorder.finding("controllers write only in their own term", &audited, verdict);
        let verdict = rules::check_lost_nodes(&recorder.history(), &writes);
        recorder.finding("only a silent worker is declared lost", &audited, verdict);
        let verdict = rules::check_write_rate(&recorder.history(), &writes);
        recorder.finding("no object is written in a tight loop", &audited, verdict);
        let verdict = rules::check_virtual_ip(&recorder.history(), &self.sightings.borrow());
        recorder.finding(
            "a former holder gives up the virtual IP",
            format!("within {VIRTUAL_IP_SECONDS} s"),
            verdict,
        );
        let verdict = rules::check_handovers(&recorder.history(), &Kind::HungControllers.name());
        recorder.finding(
            "a holder without controllers hands over",
            format!("within {HANDOVER_SECONDS} s"),
            verdict,
        );
    }

    fn judge_objects(&self, context: &Context) {
        let events: Vec<Value> = self.watches.take().into_iter().flat_map(Watch::into_events).collect();
        let bindings: Vec<PodEvent> = events.iter().filter_map(|event| binding(&event["object"])).collect();
        let evidence = format!("{} versions of bound pods", bindings.len());
        context.recorder.finding("a pod is bound once", evidence, pods::check(&bindings));
        let verdict = rules::check_grants(events.iter().map(grant).collect());
        let evidence = format!("{} versions of objects", events.len());
        context.recorder.finding("no Service address or volume is given out twice", evidence, verdict);
    }
}

fn judge_containers(context: &Context) {
    let (mut fenced, mut exclusive) = (Vec::new(), Vec::new());
    let workers = context.cluster.workers();
    for run in context.cluster.container_runs() {
        let app = run.labels.get("app").map(String::as_str);
        if app == Some(FENCED) {
            fenced.push(tenure(&run, run.pod.clone()));
        }
        // A clone runs the pods that are not fenced too, with its own copies of their addresses and volumes (ADR 31).
        if workers.iter().any(|worker| worker.name == run.host) {
            exclusive.extend(run.ip.map(|ip| tenure(&run, format!("the address {ip}"))));
            if app == Some(SINGLE_WRITER) {
                exclusive.push(tenure(&run, "the ReadWriteOncePod volume".to_owned()));
            }
        }
    }
    let rules = [
        ("a fenced pod never runs twice", &fenced),
        ("no pod address or single-writer volume is used twice", &exclusive),
    ];
    for (rule, held) in rules {
        context.recorder.finding(rule, format!("{} containers", held.len()), tenures::check(held));
    }
    let machines = workers.iter().filter_map(|worker| worker.machine());
    let sandboxes: Vec<String> = machines.flat_map(Machine::sandbox_history).collect();
    let evidence = format!("{} sandboxes", sandboxes.len());
    let verdict = rules::check_sandboxes(&context.recorder.history(), sandboxes);
    context.recorder.finding("no pod is started in a tight loop", evidence, verdict);
    context.recorder.history().tenures = fenced;
}

fn tenure(run: &ContainerRun, identity: String) -> Tenure {
    Tenure {
        identity,
        holder: format!("{} ({:.8}) on {}", run.pod, run.uid, run.host),
        from: run.started.as_nanos() as u64,
        until: run.ended.unwrap_or_else(world::now).as_nanos() as u64,
    }
}

/// Names an object, and tells it from others that have had its name.
fn describe(object: &Value) -> String {
    format!("{} ({:.8})", text(&object["metadata"]["name"]), text(&object["metadata"]["uid"]))
}

fn binding(object: &Value) -> Option<PodEvent> {
    let change = PodChange::Bound(describe(object), object["spec"]["nodeName"].as_str()?.to_owned());
    Some(PodEvent { revision: resource_version(object)?, owner: String::new(), change })
}

fn grant(event: &Value) -> Grant {
    let (object, spec) = (&event["object"], &event["object"]["spec"]);
    let mut resources = Vec::new();
    if event["type"] != "DELETED" {
        resources.extend(spec["clusterIP"].as_str().map(|ip| format!("cluster IP {ip}")));
        resources.extend(spec["volumeName"].as_str().map(|volume| format!("volume {volume}")));
        let ports = items(&spec["ports"]).iter().filter_map(|port| port["nodePort"].as_u64());
        resources.extend(ports.map(|port| format!("node port {port}")));
    }
    Grant { revision: resource_version(object).unwrap_or_default(), owner: describe(object), resources }
}
