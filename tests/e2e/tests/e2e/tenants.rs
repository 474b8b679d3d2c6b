//! One tenant runs every known attack at once, helped by accounts without any role, and neither the cluster nor
//! another tenant notices.

mod addresses;
mod attacks;
mod tenant;

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use e2e::{Cluster, Scenario, check_interrupt, is_acceptance, note, p50_and_max, rounds};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde_json::{Value, json};

use self::attacks::{Attacker, restricted};
use self::tenant::{Request, Tenant};
use crate::fixtures::{get, object};
use crate::heavy_workloads::Suite;

pub(crate) const SCENARIOS: &[Scenario] =
    &[Scenario { name: "tenants::all_attacks_at_once", run: all_attacks_at_once }];

/// These measure nothing, so they can run beside other groups.
pub(crate) const ADDRESS_SCENARIOS: &[Scenario] = &[Scenario {
    name: "tenants::attacks_with_addresses_and_node_identities",
    run: addresses::attacks_with_addresses_and_node_identities,
}];

pub(crate) const ACCEPTANCE_SCENARIOS: &[Scenario] =
    &[Scenario { name: "tenants::attacks_beside_heavy_use", run: attacks_beside_heavy_use }];

const MEMORY_MIB_MAX: u64 = 512;
/// This many rounds of the heavy workloads fit into a namespace's share of the history, which is 512 MiB (ADR 36).
/// The masters are meant to slow down a tenant that writes more, so the number cannot depend on the machine's speed.
const HEAVY_ROUNDS: usize = 4;

/// In acceptance runs, longer than the time after which a silent node leaves Ready, and than the timeout of an
/// unread response.
fn duration() -> Duration {
    Duration::from_secs(rounds(15, 75) as u64)
}

/// Writes and reads through every master for [`duration`], and returns the latencies.
fn work(tenant: &Tenant, masters: &[SocketAddr]) -> Result<Vec<Duration>> {
    let (mut latencies, until) = (Vec::new(), Instant::now() + duration());
    let release =
        json!({"metadata": {"name": "release"}, "stringData": {"a": "x".repeat(600_000)}}).to_string();
    let spec = json!({"ports": Vec::from_iter(0..100), "filter": {"pattern": r"^\pL+$", "text": "a"}});
    let widget = object("example.com/v1", "Widget", "a", spec);
    for (n, master) in masters.iter().cycle().take_while(|_| Instant::now() < until).enumerate() {
        check_interrupt()?;
        let (all, one) = (&tenant.config_maps, format!("{}/c{n}", tenant.config_maps));
        let body = json!({"metadata": {"name": format!("c{n}")}, "data": {"a": "x".repeat(n % 4 * 20_000)}});
        for request in [
            Request::new("POST", all, &body.to_string()),
            Request::new("GET", all, ""),
            Request::new("GET", &format!("{all}?watch=1"), ""),
            Request::new("GET", "/api/v1/namespaces/other/pods/a/log", ""),
            Request::new("DELETE", &one, ""),
            Request::new("POST", "/api/v1/namespaces/other/secrets?dryRun=All", &release),
            Request::new("POST", "/apis/example.com/v1/namespaces/other/widgets?dryRun=All", &widget),
        ] {
            let started = Instant::now();
            tenant.ok(*master, request).context("a request of the other tenant failed")?;
            latencies.push(started.elapsed());
        }
        thread::sleep(Duration::from_millis(200));
    }
    Ok(latencies)
}

/// Returns what an election, a restart or a node that leaves Ready would change.
fn stable_state(cluster: &Cluster) -> Result<Value> {
    let kubectl = cluster.kubectl()?;
    let leader: Value = serde_json::from_str(&kubectl.ok(&["get", "--raw", "/xebec/v1/leader"])?)?;
    let processes = [cluster.masters()?, cluster.workers()?].concat();
    let pids = processes.iter().map(|process| cluster.pid(process)).collect::<Result<Vec<_>>>()?;
    let condition = |field| {
        get(&kubectl, &["nodes"], &format!(r#".items[*].status.conditions[?(@.type=="Ready")].{field}"#))
    };
    let ready = [condition("status")?, condition("lastTransitionTime")?];
    Ok(json!({"term": leader["term"].as_u64().context("a term")?, "pids": pids, "ready": ready}))
}

fn peak_mib(pid: u32) -> Result<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).context("missing VmHWM")?;
    Ok(line.trim_end_matches("kB").trim().parse::<u64>()? / 1024)
}

/// A cluster with an attacker that is ready to start.
struct Target {
    masters: Vec<SocketAddr>,
    image: String,
    attacker: Attacker,
    /// Not the shared one, because the peak memory of a process cannot be attributed to one scenario.
    cluster: Cluster,
}

impl Target {
    fn start() -> Result<Target> {
        let files = getrlimit(Resource::Nofile);
        setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files })?;
        // Three masters of a debug build on a shared host have elections without any attack.
        let cluster = Cluster::up(&["--masters", &rounds(1, 3).to_string(), "--workers", "1"])?;
        let mut masters = Vec::new();
        for master in cluster.masters()? {
            masters.push(cluster.url(&master)?.trim_start_matches("https://").trim_end_matches('/').parse()?);
        }
        let image = cluster.registry()?;
        let attacker = Attacker::prepare(Tenant::create(&cluster, &masters, "hostile")?, masters[0], &image)?;
        Ok(Target { masters, image, attacker, cluster })
    }

    /// Runs `honest_work` during the attacks, which must not disturb the cluster. Returns the peak memory of each
    /// master in MiB.
    fn attack_during(&self, honest_work: &dyn Fn() -> Result<()>) -> Result<Vec<u64>> {
        let Target { masters, attacker, cluster, .. } = self;
        let (before, is_over) = (stable_state(cluster)?, &AtomicBool::new(false));
        attacker.attack_with_objects(masters[0])?;
        let (outcome, connections) = thread::scope(|scope| {
            let attack = |master: &SocketAddr| {
                let master = *master;
                scope.spawn(move || attacker.attack_with_requests(master, is_over))
            };
            let attacks: Vec<_> = masters.iter().map(attack).collect();
            let outcome = honest_work();
            is_over.store(true, Ordering::Relaxed);
            (outcome, attacks.into_iter().map(|attack| attack.join().unwrap_or(0)).min().unwrap_or(0))
        });

        let mut peaks = Vec::new();
        for master in cluster.masters()? {
            peaks.push(peak_mib(cluster.pid(&master)?)?);
        }
        let after = stable_state(cluster)?;
        note(format!(
            "the masters peaked at {peaks:?} MiB; term {} before, {} after",
            before["term"], after["term"]
        ));
        outcome?;
        ensure!(connections > 3000, "the attack opened only {connections} connections to a master");
        ensure!(after == before, "before: {before}\nafter: {after}");
        attacker.wait_for_cleanup()?;
        Ok(peaks)
    }
}

fn all_attacks_at_once() -> Result<()> {
    let target = Target::start()?;
    let Target { masters, image, cluster, .. } = &target;
    let other = Tenant::create(cluster, masters, "other")?;
    let pod = object("v1", "Pod", "a", restricted(image, "echo started; sleep 3600", &[]));
    other.ok(masters[0], Request::new("POST", "/api/v1/namespaces/other/pods", &pod))?;
    other.kubectl.ok(&["wait", "--for=condition=Ready", "pod/a", "--timeout=120s"])?;
    // This needs the controllers, the scheduler and the worker while they are under attack.
    let mut spec = restricted(image, "true", &[]);
    spec["restartPolicy"] = json!("Never");
    let job = object("batch/v1", "Job", "a", json!({"template": {"spec": spec}}));

    let peaks = target.attack_during(&|| {
        other.ok(masters[0], Request::new("POST", "/apis/batch/v1/namespaces/other/jobs", &job))?;
        let latencies = work(&other, masters)?;
        note(format!("{} requests of the other tenant: {}", latencies.len(), p50_and_max(&latencies)));
        if !is_acceptance() {
            // The short run goes on for as long as the Job needs.
            other.kubectl.ok(&["wait", "--for=condition=Complete", "job/a", "--timeout=120s"])?;
        }
        let succeeded = get(&other.kubectl, &["job", "a"], ".status.succeeded")?;
        ensure!(succeeded == "1", "the other tenant's Job did not complete");
        Ok(())
    })?;
    ensure!(peaks.iter().all(|peak| *peak < MEMORY_MIB_MAX), "the masters peaked at {peaks:?} MiB");
    Ok(())
}

/// The defaults that stop the attacks also serve heavy workloads, at the same time.
fn attacks_beside_heavy_use() -> Result<()> {
    let target = Target::start()?;
    let suite = Suite::prepare(&target.cluster.url("master-1")?, &target.cluster.admin_tls()?)?;
    target.attack_during(&|| {
        let until = Instant::now() + duration();
        for _ in 0..HEAVY_ROUNDS {
            suite.run()?;
        }
        while Instant::now() < until {
            suite.run_without_large_writes()?;
        }
        Ok(())
    })?;
    Ok(())
}
