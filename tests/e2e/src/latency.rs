//! How long the API takes to answer, beside whatever else happens.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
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
/// How long the quiet cluster is asked: enough for a hundredth that means something.
const QUIET: Duration = Duration::from_secs(30);
/// A long run tells how it goes after every so many answers: about once a minute.
const TOLD_EVERY: usize = 2_500;
const NAME: &str = "latency";
/// The nice value of masters, which the one who measures has, too.
const PRIORITY: i32 = -10;
/// Beside the work, the slowest hundredth may take so many times what it takes in a quiet cluster.
const FACTOR: u32 = 2;

/// A client that reads and writes one object in turn, all the time.
struct Latency {
    runtime: Runtime,
    tasks: JoinSet<Vec<Duration>>,
    stop: CancellationToken,
    // Ends with this.
    _connection: Connection,
}

/// Does `work`. In an acceptance run the API is measured meanwhile: the slowest hundredth of its answers
/// may take no longer than twice what it takes when nothing else happens.
pub fn beside<T>(cluster: &Arc<Cluster>, work: impl FnOnce() -> Result<T>) -> Result<T> {
    if !is_acceptance() {
        return work();
    }
    let quiet = Latency::start(cluster)?;
    std::thread::sleep(QUIET);
    let quiet = p99(quiet.end()?)?;
    eprintln!("p99 of the quiet API: {quiet:.1?}");
    let busy = Latency::start(cluster)?;
    let done = work()?;
    let answers = busy.end()?;
    let count = answers.len();
    let busy = p99(answers)?;
    note(format!(
        "p99 of the API quiet {:.1} ms, beside it {:.1} ms ({count} requests)",
        quiet.as_secs_f64() * 1000.0,
        busy.as_secs_f64() * 1000.0
    ));
    ensure!(busy <= quiet * FACTOR, "the API's p99 was {busy:?} beside it, {quiet:?} without");
    Ok(done)
}

impl Latency {
    fn start(cluster: &Arc<Cluster>) -> Result<Latency> {
        // What is measured is how long the API takes, not how long a busy machine lets this thread wait.
        let go_first = || {
            // Only root may; the scenarios that measure are root's.
            let _ = setpriority_process(None, PRIORITY);
        };
        let mut runtime = tokio::runtime::Builder::new_multi_thread();
        let runtime = runtime.worker_threads(1).on_thread_start(go_first).enable_all().build()?;
        let config = cluster.connect_config(&cluster.masters()?, true)?;
        let connection = runtime.block_on(client::transport::connect(config, CONNECT_WAIT))?;
        let api: Api<ConfigMap> = Api::namespaced(connection.client(), "default");
        let mut object = ConfigMap::default();
        object.metadata.name = Some(NAME.to_owned());
        eventually("the object to measure with is there", CONNECT_WAIT, || {
            match runtime.block_on(api.create(&PostParams::default(), &object)) {
                Err(client::kube::Error::Api(answer)) if answer.code == 409 => Ok(()),
                created => created.map(|_| ()).map_err(|error| anyhow!("{error}")),
            }
        })?;
        let stop = CancellationToken::new();
        let mut tasks = JoinSet::new();
        tasks.spawn_on(measure(api, stop.clone()), runtime.handle());
        Ok(Latency { runtime, tasks, stop, _connection: connection })
    }

    fn end(mut self) -> Result<Vec<Duration>> {
        self.stop.cancel();
        Ok(self.runtime.block_on(self.tasks.join_next()).context("it measures")??)
    }
}

async fn measure(api: Api<ConfigMap>, stop: CancellationToken) -> Vec<Duration> {
    let mut answers = Vec::new();
    for number in 0_u64.. {
        let started = Instant::now();
        let patch = json!({"data": {"number": number.to_string()}});
        // One that fails counts as well: it took its time.
        if number % 2 == 0 {
            let _ = api.get(NAME).await;
        } else {
            let _ = api.patch(NAME, &PatchParams::default(), &Patch::Merge(&patch)).await;
        }
        answers.push(started.elapsed());
        if answers.len().is_multiple_of(TOLD_EVERY)
            && let Ok(p99) = p99(answers[answers.len() - TOLD_EVERY..].to_vec())
        {
            eprintln!("p99 of the API's last {TOLD_EVERY} answers: {p99:.1?}");
        }
        if stop.run_until_cancelled(tokio::time::sleep(PAUSE)).await.is_none() {
            break;
        }
    }
    answers
}

fn p99(mut answers: Vec<Duration>) -> Result<Duration> {
    answers.sort_unstable();
    answers.get(answers.len() * 99 / 100).copied().context("nothing was measured")
}
