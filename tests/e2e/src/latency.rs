//! Measures API latency while a scenario puts the cluster under stress.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow};
use client::Connection;
use client::k8s_openapi::api::core::v1::ConfigMap;
use client::kube::Api;
use client::kube::api::{Patch, PatchParams, PostParams};
use rustix::process::setpriority_process;
use serde_json::json;
use tokio::runtime::Runtime;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::scenario::{is_acceptance, note};
use crate::{Cluster, eventually};

const CONNECT_WAIT: Duration = Duration::from_secs(30);
const PAUSE: Duration = Duration::from_millis(20);
/// Duration of the idle baseline; long enough for a meaningful p99.
const BASELINE: Duration = Duration::from_secs(30);
/// Number of requests between progress reports, roughly one minute.
const REPORT_EVERY: usize = 2_500;
const NAME: &str = "latency";
/// The nice value of the masters, also used for the measuring thread.
const PRIORITY: i32 = -10;

/// A client that alternates between reading and patching one object.
struct Probe {
    runtime: Runtime,
    tasks: JoinSet<Vec<Duration>>,
    stop: CancellationToken,
    // Closed on drop.
    _connection: Connection,
}

/// Runs `work`. In an acceptance run, also reports the API's p99 latency during `work` next to an idle
/// baseline.
pub fn with_latency_probe<T>(cluster: &Arc<Cluster>, work: impl FnOnce() -> Result<T>) -> Result<T> {
    if !is_acceptance() {
        return work();
    }
    let idle = Probe::start(cluster)?;
    std::thread::sleep(BASELINE);
    let idle = p99(idle.end()?)?;
    eprintln!("idle API p99: {idle:.1?}");
    let busy = Probe::start(cluster)?;
    let done = work()?;
    let samples = busy.end()?;
    let count = samples.len();
    let busy = p99(samples)?;
    note(format!(
        "API p99: {:.1} ms idle, {:.1} ms under stress ({count} requests)",
        idle.as_secs_f64() * 1000.0,
        busy.as_secs_f64() * 1000.0
    ));
    Ok(done)
}

impl Probe {
    fn start(cluster: &Arc<Cluster>) -> Result<Probe> {
        // Keep the client's scheduling delay on a loaded host out of the measurement.
        let raise_priority = || {
            // Requires root, as do all scenarios that measure latency.
            let _ = setpriority_process(None, PRIORITY);
        };
        let mut runtime = tokio::runtime::Builder::new_multi_thread();
        let runtime = runtime.worker_threads(1).on_thread_start(raise_priority).enable_all().build()?;
        let config = cluster.connect_config(&cluster.masters()?, true)?;
        let connection = runtime.block_on(client::transport::connect(config, CONNECT_WAIT))?;
        let api: Api<ConfigMap> = Api::namespaced(connection.client(), "default");
        let mut object = ConfigMap::default();
        object.metadata.name = Some(NAME.to_owned());
        eventually("the probe object exists", CONNECT_WAIT, || {
            match runtime.block_on(api.create(&PostParams::default(), &object)) {
                Err(client::kube::Error::Api(response)) if response.code == 409 => Ok(()),
                created => created.map(|_| ()).map_err(|error| anyhow!("{error}")),
            }
        })?;
        let stop = CancellationToken::new();
        let mut tasks = JoinSet::new();
        tasks.spawn_on(measure(api, stop.clone()), runtime.handle());
        Ok(Probe { runtime, tasks, stop, _connection: connection })
    }

    fn end(mut self) -> Result<Vec<Duration>> {
        self.stop.cancel();
        Ok(self.runtime.block_on(self.tasks.join_next()).context("the probe task is missing")??)
    }
}

async fn measure(api: Api<ConfigMap>, stop: CancellationToken) -> Vec<Duration> {
    let mut samples = Vec::new();
    for number in 0_u64.. {
        let started = Instant::now();
        let patch = json!({"data": {"number": number.to_string()}});
        // Failed requests count toward latency too.
        if number % 2 == 0 {
            let _ = api.get(NAME).await;
        } else {
            let _ = api.patch(NAME, &PatchParams::default(), &Patch::Merge(&patch)).await;
        }
        samples.push(started.elapsed());
        if samples.len().is_multiple_of(REPORT_EVERY)
            && let Ok(p99) = p99(samples[samples.len() - REPORT_EVERY..].to_vec())
        {
            eprintln!("API p99 over the last {REPORT_EVERY} requests: {p99:.1?}");
        }
        if stop.run_until_cancelled(tokio::time::sleep(PAUSE)).await.is_none() {
            break;
        }
    }
    samples
}

fn p99(mut samples: Vec<Duration>) -> Result<Duration> {
    samples.sort_unstable();
    samples.get(samples.len() * 99 / 100).copied().context("no latency samples")
}
