//! Durability: every acknowledged write survives a simulated power loss.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use e2e::{Cluster, Scenario, eventually, note, rounds};
use http::{Method, StatusCode};
use serde_json::{Value, json};
use testbed::disk_image::DiskImage;
use testbed::process::compile_library;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario { name: "power_loss::acknowledged_writes_survive", run: acknowledged_writes_survive },
    Scenario { name: "power_loss::missing_fsync_is_detected", run: missing_fsync_is_detected },
];

const MASTERS: [&str; 3] = ["master-1", "master-2", "master-3"];
const FLAGS: [&str; 4] = ["--masters", "3", "--workers", "0"];
const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";
const WRITERS_PER_MASTER: usize = 2;
/// Duration of the write load before the power loss.
const WRITING: Duration = Duration::from_secs(3);
/// Timeout after which a writer gives up on a paused master.
const TIMEOUT: Duration = Duration::from_secs(20);

/// The last acknowledged counter value and resourceVersion of each object.
type Acknowledged = BTreeMap<String, (u64, u64)>;

fn acknowledged_writes_survive() -> Result<()> {
    let rounds = rounds(1, 5);
    let objects = simulate_power_loss(rounds, None)?;
    note(format!("{rounds} power losses, {objects} acknowledged objects verified"));
    Ok(())
}

/// Proves that the test can fail, by turning `fdatasync` into a no-op.
fn missing_fsync_is_detected() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let library = dir.path().join("nosync.so");
    compile_library(&library, "int fdatasync(int fd) { (void)fd; return 0; }\n", &[])?;
    let Err(caught) = simulate_power_loss(1, Some(&library)) else {
        bail!("no data was lost although fdatasync was disabled: the power loss simulation is ineffective");
    };
    let text = format!("{caught:#}");
    let loss = text.contains("was acknowledged as") || text.contains("cannot start on the data directory");
    ensure!(loss, "expected data loss, got: {text}");
    Ok(())
}

/// Simulates `rounds` power losses and returns the number of acknowledged objects verified.
fn simulate_power_loss(rounds: usize, preload: Option<&Path>) -> Result<usize> {
    let dir = tempfile::Builder::new().prefix("xebec-power-").tempdir()?;
    let mut image = DiskImage::create(dir.path(), "round-0")?;
    let mut acknowledged = Acknowledged::new();
    for round in 0..rounds {
        let cluster = Arc::new(Cluster::up_in(&image.path().join("cluster"), &FLAGS, preload)?);
        check(&cluster, &acknowledged)?;
        let before = acknowledged.len();
        let writing = Writing::start(&cluster, round)?;
        std::thread::sleep(WRITING);
        eventually("a write is acknowledged", TIMEOUT, || {
            ensure!(writing.count.load(Ordering::Relaxed) > 0, "no write was acknowledged");
            Ok(())
        })?;
        for master in MASTERS {
            cluster.pause(master)?;
        }
        let cut = image.simulate_power_loss(&format!("round-{}", round + 1))?;
        // The masters must acknowledge nothing after the disk was copied. They are killed before their supervisor,
        // because the kernel resumes a stopped process group that becomes orphaned.
        cluster.pause("supervisor")?;
        for process in MASTERS.into_iter().chain(["supervisor"]) {
            cluster.signal(process, "KILL")?;
        }
        writing.end(&mut acknowledged)?;
        ensure!(acknowledged.len() > before, "no write was acknowledged before the power loss");
        drop(cluster);
        drop(image);
        image = cut.mount()?;
    }
    let cluster = Cluster::up_in(&image.path().join("cluster"), &FLAGS, None)?;
    check(&cluster, &acknowledged)?;
    Ok(acknowledged.len())
}

/// Writers for every master that run until canceled.
struct Writing {
    runtime: tokio::runtime::Runtime,
    tasks: JoinSet<Result<Acknowledged>>,
    stop: CancellationToken,
    /// The number of writes acknowledged so far.
    count: Arc<AtomicU64>,
}

impl Writing {
    fn start(cluster: &Arc<Cluster>, round: usize) -> Result<Writing> {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        let (mut tasks, stop) = (JoinSet::new(), CancellationToken::new());
        let count: Arc<AtomicU64> = Arc::default();
        for master in MASTERS {
            for number in 0..WRITERS_PER_MASTER {
                let (cluster, stop, count) = (cluster.clone(), stop.clone(), count.clone());
                let prefix = format!("{master}-{round}-{number}");
                tasks.spawn_on(
                    async move {
                        let mut acknowledged = Acknowledged::new();
                        let work = write(&cluster, master, &prefix, &mut acknowledged, &count);
                        stop.run_until_cancelled(work).await.unwrap_or(Ok(()))?;
                        Ok(acknowledged)
                    },
                    runtime.handle(),
                );
            }
        }
        Ok(Writing { runtime, tasks, stop, count })
    }

    /// Stops the writers and merges their acknowledged writes into `acknowledged`.
    fn end(mut self, acknowledged: &mut Acknowledged) -> Result<()> {
        self.stop.cancel();
        while let Some(ended) = self.runtime.block_on(self.tasks.join_next()) {
            acknowledged.extend(ended??);
        }
        Ok(())
    }
}

/// Creates objects and increments a counter object until the master stops responding.
async fn write(
    cluster: &Cluster,
    master: &str,
    prefix: &str,
    acknowledged: &mut Acknowledged,
    count: &AtomicU64,
) -> Result<()> {
    let counter = format!("{prefix}-counter");
    for number in 0_u64.. {
        let created = if number == 0 { counter.clone() } else { format!("{prefix}-{number}") };
        for (method, name) in [(Method::POST, &created), (Method::PUT, &counter)] {
            let path =
                if method == Method::POST { CONFIG_MAPS.to_owned() } else { format!("{CONFIG_MAPS}/{name}") };
            let object = json!({
                "apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name},
                "data": {"number": number.to_string()},
            });
            let request = cluster.request(master, method, &path, Some(&object));
            let Ok(Ok((status, response))) = tokio::time::timeout(TIMEOUT, request).await else {
                return Ok(());
            };
            if matches!(status, StatusCode::OK | StatusCode::CREATED) {
                acknowledged.insert(name.clone(), (number, version_of(&response)?));
                count.fetch_add(1, Ordering::Relaxed);
            } else {
                ensure!(status.is_server_error(), "{name}: {status} {response}");
                return Ok(());
            }
        }
    }
    Ok(())
}

fn version_of(object: &Value) -> Result<u64> {
    let version = object["metadata"]["resourceVersion"].as_str();
    Ok(version.context("missing resourceVersion")?.parse()?)
}

/// Checks that every master has each object at its acknowledged version, or at a later one whose response was
/// lost.
fn check(cluster: &Cluster, acknowledged: &Acknowledged) -> Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    for master in MASTERS {
        let (status, list) = runtime.block_on(cluster.request(master, Method::GET, CONFIG_MAPS, None))?;
        ensure!(status == StatusCode::OK, "{master}: {status} {list}");
        let mut stored = Acknowledged::new();
        for item in list["items"].as_array().into_iter().flatten() {
            let name = item["metadata"]["name"].as_str().context("missing object name")?;
            let Some(number) = item["data"]["number"].as_str() else { continue };
            stored.insert(name.to_owned(), (number.parse()?, version_of(item)?));
        }
        for (name, (number, version)) in acknowledged {
            let found = stored.get(name);
            let kept = found
                .is_some_and(|(now, at)| (now, at) == (number, version) || (now > number && at > version));
            ensure!(kept, "{master}: {name} was acknowledged as {number} at {version}, found {found:?}");
        }
    }
    Ok(())
}
