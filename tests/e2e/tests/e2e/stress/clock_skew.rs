//! Wall clock skew of several hours, injected into individual processes through `LD_PRELOAD`.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use e2e::latency::with_latency_probe;
use e2e::{Cluster, Kubectl, PodResources, eventually, rounds};

use super::{TIMEOUT, containers, delete_namespace, node_is_ready};
use crate::fixtures::{create_namespace, server};

/// The processes whose clock is ahead, and by how much.
const AHEAD: [&str; 2] = ["master-2", "worker-1"];
const AHEAD_SECONDS: u32 = 8 * 3600;
/// Maximum number of lease holders to kill until the skewed master is elected.
const KILLS_MAX: u32 = 20;
/// How long the cluster is observed with skewed clocks.
const QUIET: Duration = Duration::from_secs(3);

/// Shifts the wall clock, and no other clock, of processes whose command line names a directory in `AHEAD`.
const SOURCE: &str = r#"
#define _GNU_SOURCE
#include <fcntl.h>
#include <string.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <time.h>
#include <unistd.h>

static const char *const ahead[] = {DIRS};
static long seconds;

__attribute__((constructor)) static void look(void) {
    static char line[65536];
    int file = open("/proc/self/cmdline", O_RDONLY);
    long bytes = file < 0 ? 0 : read(file, line, sizeof line - 1);
    if (file >= 0) close(file);
    for (unsigned each = 0; each < sizeof ahead / sizeof *ahead; each++)
        if (bytes > 0 && memmem(line, bytes, ahead[each], strlen(ahead[each]))) seconds = SECONDS;
}
int clock_gettime(clockid_t clock, struct timespec *now) {
    long failed = syscall(SYS_clock_gettime, clock, now);
    if (!failed && (clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE)) now->tv_sec += seconds;
    return (int)failed;
}
int gettimeofday(struct timeval *now, void *zone) {
    long failed = syscall(SYS_gettimeofday, now, zone);
    if (!failed && now) now->tv_sec += seconds;
    return (int)failed;
}
time_t time(time_t *now) {
    struct timespec exact;
    clock_gettime(CLOCK_REALTIME, &exact);
    if (now) *now = exact.tv_sec;
    return exact.tv_sec;
}
"#;

fn library(dir: &Path) -> Result<PathBuf> {
    let (source, library) = (dir.join("clock.c"), dir.join("clock.so"));
    std::fs::write(&source, SOURCE)?;
    let dirs = AHEAD.map(|name| {
        let kind = if name.starts_with("master") { "masters" } else { "workers" };
        format!("\"/{kind}/{name}\"")
    });
    let compiled = Command::new("cc")
        .args(["-shared", "-fPIC", &format!("-DDIRS={}", dirs.join(","))])
        .arg(format!("-DSECONDS={AHEAD_SECONDS}"))
        .arg("-o")
        .arg(&library)
        .arg(&source)
        .status();
    ensure!(compiled.context("failed to start cc")?.success(), "failed to compile the preload library");
    Ok(library)
}

/// Neither leader election nor node health depends on wall clocks. A master that is eight hours ahead can
/// hold the leader lease, a skewed worker stays ready, and moving the lease between clocks restarts or evicts
/// nothing.
pub(super) fn skewed_master_and_worker() -> Result<()> {
    let dir = tempfile::Builder::new().prefix("xebec-clock-").tempdir()?;
    let library = library(dir.path())?;
    let flags = ["--masters", "3", "--workers", "2"];
    let cluster = Arc::new(Cluster::up_in(&dir.path().join("cluster"), &flags, Some(&library))?);
    let image = cluster.registry()?;
    let before = PodResources::of(&cluster, "stress-clock")?;
    let kubectl = create_namespace(&cluster.kubectl()?, "stress-clock")?;
    kubectl.apply(&server("web", &image, 4))?;
    kubectl.ok(&["rollout", "status", "deployment/web", "--timeout=120s"])?;
    let running = containers(&kubectl)?;
    with_latency_probe(&cluster, || {
        for _ in 0..rounds(1, 5) {
            lead(&cluster, AHEAD[0])?;
            assert_healthy(&cluster, &kubectl, AHEAD[0], 6)?;
            cluster.signal(AHEAD[0], "KILL")?;
            assert_healthy(&cluster, &kubectl, "master-1", 4)?;
            cluster.wait_ready(AHEAD[0], TIMEOUT)?;
        }
        Ok(())
    })?;
    // Confirm that the skew was actually injected.
    let log = std::fs::read_to_string(cluster.dir().join("logs/master-2.log"))?;
    let right = std::fs::read_to_string(cluster.dir().join("logs/master-1.log"))?;
    let hour = |log: &str| log.lines().next().and_then(|line| line.get(..13)).map(str::to_owned);
    ensure!(hour(&log) != hour(&right), "the clock was not skewed: {:?}", hour(&log));
    let now = containers(&kubectl)?;
    let kept = now.iter().filter(|(pod, container)| running.get(*pod) == Some(container)).count();
    ensure!(kept >= 2, "{running:?} became {now:?}");
    delete_namespace(&kubectl, "stress-clock")?;
    before.assert_no_leaks(&cluster)
}

/// Kills lease holders until `wanted` is elected.
fn lead(cluster: &Cluster, wanted: &str) -> Result<()> {
    for _ in 0..KILLS_MAX {
        let holder = cluster.holder()?;
        if holder == wanted {
            return Ok(());
        }
        cluster.signal(&holder, "KILL")?;
        cluster.wait_ready(&holder, TIMEOUT)?;
    }
    bail!("{wanted} was never elected")
}

/// Checks that a Deployment scales, nodes stay ready and no container restarts.
fn assert_healthy(cluster: &Cluster, kubectl: &Kubectl, master: &str, replicas: u32) -> Result<()> {
    let kubectl = kubectl.at(master);
    let scale = ["scale", "deployment/web", &format!("--replicas={replicas}")];
    eventually("the Deployment is scaled", TIMEOUT, || kubectl.ok(&scale).map(|_| ()))?;
    kubectl.ok(&["rollout", "status", "deployment/web", "--timeout=120s"])?;
    std::thread::sleep(QUIET);
    for worker in cluster.workers()? {
        node_is_ready(&kubectl, &worker)?;
    }
    eventually("the expected pods are running", TIMEOUT, || {
        let now = containers(&kubectl)?;
        ensure!(now.len() == usize::try_from(replicas)?, "{now:?}");
        ensure!(now.values().all(|(_, restarts)| *restarts == 0), "restarts: {now:?}");
        Ok(())
    })?;
    let events =
        kubectl.ok(&["get", "events", "-A", "--field-selector=reason=NodeNotReady", "-o", "name"])?;
    ensure!(events.is_empty(), "a node was not ready: {events}");
    Ok(())
}
