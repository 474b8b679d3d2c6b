//! Failover: agents follow the leader lease without restarting containers or relisting, and no address is
//! allocated twice.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use e2e::watcher::Watchers;
use e2e::{
    Cluster, Kubectl, Scenario, check_interrupt, eventually, is_acceptance, note, p50_and_max, rounds,
    scaled_timeout,
};
use futures::{StreamExt, stream};
use http::{Method, StatusCode};
use serde_json::{Value, json};

use crate::fixtures::{create_namespace, server, shared};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario {
        name: "ha::agents_follow_the_lease_without_listing",
        run: agents_follow_the_lease_without_listing,
    },
    Scenario {
        name: "ha::workers_leave_a_frozen_holder_without_polling",
        run: workers_leave_a_frozen_holder,
    },
    Scenario { name: "ha::no_address_is_allocated_twice", run: no_address_is_allocated_twice },
];

const MASTERS: [&str; 3] = ["master-1", "master-2", "master-3"];
/// A generous timeout. Acceptance runs check the actual failover times separately.
const TIMEOUT: Duration = Duration::from_secs(20);

/// Retries a write through the surviving masters until it succeeds, and returns the elapsed time.
pub(crate) fn outage(kubectl: &Kubectl, others: &[&str], name: &str) -> Result<Duration> {
    let started = Instant::now();
    eventually("a write succeeds again", TIMEOUT, || {
        let master = others[usize::try_from(started.elapsed().subsec_micros())? % others.len()];
        let output = kubectl.at(master).run(&["create", "configmap", name, "--request-timeout=2s"])?;
        // An earlier attempt may have succeeded after its client timed out.
        ensure!(output.code == 0 || output.err.contains("already exists"), "{}", output.err);
        Ok(())
    })?;
    Ok(started.elapsed())
}

/// Returns the number of list requests that `masters` have served to `workers`, apart from the check for
/// NetworkPolicies that precedes the start of each pod.
fn lists_by_workers(kubectl: &Kubectl, masters: &[&str], workers: &[String]) -> Result<u64> {
    let mut total = 0;
    for master in masters {
        let metrics = kubectl.at(master).ok(&["get", "--raw", "/metrics"])?;
        let counted = metrics
            .lines()
            .filter(|line| line.starts_with("xebec_user_requests_total{verb=\"list\""))
            .filter(|line| !line.contains("resource=\"networkpolicies\""))
            .filter(|line| workers.iter().any(|worker| line.contains(&format!("system:node:{worker}"))))
            .filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok());
        total += counted.sum::<u64>();
    }
    Ok(total)
}

/// Returns the term of the holder that a worker follows, according to its log; 0 before the first failover.
fn followed_term(cluster: &Cluster, worker: &str) -> Result<u64> {
    let log = std::fs::read_to_string(cluster.dir().join("logs").join(format!("{worker}.log")))?;
    let line = log.lines().rfind(|line| line.contains("switched to new leader")).unwrap_or_default();
    let term = line.split("term=").nth(1).and_then(|rest| rest.split(' ').next());
    Ok(term.and_then(|term| term.parse().ok()).unwrap_or(0))
}

/// Returns the leader lease term as reported by one master.
fn term(kubectl: &Kubectl) -> Result<u64> {
    let leader: Value = serde_json::from_str(&kubectl.ok(&["get", "--raw", "/xebec/v1/leader"])?)?;
    leader["term"].as_u64().context("a term")
}

/// Returns the container ID and start time of each pod of an application.
fn containers(kubectl: &Kubectl, app: &str) -> Result<BTreeMap<String, Value>> {
    let pods = kubectl.json(&["get", "pods", "-l", &format!("app={app}")])?;
    let containers = pods["items"].as_array().into_iter().flatten().map(|pod| {
        let status = &pod["status"]["containerStatuses"][0];
        let known = json!([status["containerID"], status["state"]["running"]["startedAt"]]);
        Ok((pod["metadata"]["name"].as_str().context("missing pod name")?.to_owned(), known))
    });
    containers.collect()
}

fn workers_leave_a_frozen_holder() -> Result<()> {
    let cluster = shared()?;
    let (kubectl, workers) = (cluster.kubectl()?, cluster.workers()?);
    let timeout = TIMEOUT * 3;
    for master in MASTERS {
        cluster.wait_ready(master, timeout)?;
    }
    let (holder, old_term) = eventually("a worker does not poll the holder", timeout, || {
        let holder = cluster.holder()?;
        let user = format!("system:node:{}", workers[0]);
        let polls = || -> Result<u64> {
            let metrics = kubectl.at(&holder).ok(&["get", "--raw", "/metrics"])?;
            let counted =
                metrics.lines().filter(|line| line.contains(",resource=\"\"") && line.contains(&user));
            Ok(counted.filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok()).sum())
        };
        let (old_term, before) = (term(&kubectl.at(&holder))?, polls()?);
        std::thread::sleep(Duration::from_secs(2));
        // A read of the CA bundle has the same labels.
        ensure!(before > 0 && polls()? <= before + 1, "it still does");
        ensure!(cluster.holder()? == holder, "the lease has moved");
        Ok((holder, old_term))
    })?;
    cluster.pause(&holder)?;
    let frozen = Instant::now();
    let moved = eventually("every worker follows the new holder", timeout, || {
        for worker in &workers {
            ensure!(followed_term(&cluster, worker)? > old_term, "{worker} does not");
        }
        Ok(frozen.elapsed())
    });
    cluster.signal(&holder, "CONT")?;
    let moved = moved?;
    // Pings alone would take at least 12 s.
    ensure!(!is_acceptance() || moved < Duration::from_secs(5), "the workers moved after {moved:?}");
    cluster.wait_ready(&holder, timeout)
}

fn agents_follow_the_lease_without_listing() -> Result<()> {
    let cluster = shared()?;
    let image = cluster.registry()?;
    let kubectl = cluster.kubectl()?;
    let web = create_namespace(&kubectl, "ha")?;
    web.run_with_input(&["apply", "-f", "-"], &server("web", &image, 4))?.ok()?;
    // This Deployment is never updated, so its containers must survive every failover.
    web.run_with_input(&["apply", "-f", "-"], &server("bystander", &image, 3))?.ok()?;
    for deployment in ["deployment/web", "deployment/bystander"] {
        web.ok(&["rollout", "status", deployment, "--timeout=90s"])?;
    }
    let bystanders = containers(&web, "bystander")?;
    ensure!(bystanders.len() == 3, "{bystanders:?}");

    let workers = cluster.workers()?;
    let mut watchers = Watchers::start(&cluster, "ha")?;
    let mut received = 0;
    let (mut outages, mut moves) = (Vec::new(), Vec::new());
    for round in 0..rounds(2, 20) {
        for master in MASTERS {
            cluster.wait_ready(master, TIMEOUT)?;
        }
        let (holder, old_term) = eventually("a master holds the leader lease", TIMEOUT, || {
            let lease = cluster.status()?["leaderLease"].clone();
            let holder = lease["holder"].as_str().context("the leader lease has no holder")?.to_owned();
            Ok((holder, lease["term"].as_u64().context("a term")?))
        })?;
        let others: Vec<&str> = MASTERS.into_iter().filter(|master| **master != holder).collect();
        let before = lists_by_workers(&kubectl, &others, &workers)?;
        let writers = watchers.write(round)?;
        // Kill the holder in the middle of a rollout.
        let release = if round % 2 == 0 { image.replace("busybox:1", "busybox:2") } else { image.clone() };
        web.at(others[0]).ok(&["set", "image", "deployment/web", &format!("web={release}")])?;
        cluster.signal(&holder, "KILL")?;
        let killed = Instant::now();
        outages.push(outage(&kubectl, &others, &format!("ha-{round}"))?);
        // The killed master may restart and win again, so compare terms rather than names.
        let survivor = kubectl.at(others[0]);
        eventually("every worker follows the new holder", TIMEOUT, || {
            let now = term(&survivor)?;
            ensure!(now > old_term, "the term is still {now}");
            for worker in &workers {
                let followed = followed_term(&cluster, worker)?;
                ensure!(followed == now, "{worker} follows term {followed}, not {now}");
            }
            Ok(())
        })?;
        moves.push(killed.elapsed());
        let at = web.at(others[0]);
        at.ok(&["rollout", "status", "deployment/web", "--timeout=90s"])?;
        let restarts = at.ok(&[
            "get",
            "pods",
            "-l",
            "app=web",
            "-o",
            "jsonpath={.items[*].status.containerStatuses[*].restartCount}",
        ])?;
        ensure!(restarts.split_whitespace().all(|count| count == "0"), "containers restarted: {restarts}");
        let now = containers(&at, "bystander")?;
        ensure!(now == bystanders, "{bystanders:?} became {now:?}");
        let listed = lists_by_workers(&kubectl, &others, &workers)? - before;
        ensure!(listed == 0, "workers listed {listed} times");
        received += watchers.compare(writers, &survivor)?;
    }
    for master in MASTERS {
        cluster.wait_ready(master, TIMEOUT)?;
    }
    note(format!("{received} events delivered to each kube-rs watcher without a gap, duplicate or relist"));
    note(format!("{} unrelated containers survived all rounds", bystanders.len()));
    note(format!("write outage: {}", p50_and_max(&outages)));
    note(format!("worker failover: {}", p50_and_max(&moves)));
    if is_acceptance() {
        moves.sort();
        let (middle, last) = (moves.get(moves.len() / 2), moves.last());
        let within = |time: Option<&Duration>, bound| time.is_some_and(|time| *time <= bound);
        ensure!(
            within(middle, Duration::from_secs(1)),
            "half of the workers took longer than 1 s: {moves:?}"
        );
        ensure!(within(last, Duration::from_secs(3)), "a worker took longer than 3 s: {moves:?}");
    }
    kubectl.ok(&["delete", "namespace", "ha", "--timeout=90s"])?;
    Ok(())
}

/// The number of Services created while the holder is killed, and the request concurrency.
const SERVICES: usize = 60;
const AT_A_TIME: usize = 12;
/// Timeout after which a request is retried.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Creates a NodePort Service, trying the masters in rotation until one succeeds.
async fn create_service(cluster: &Cluster, number: usize) -> Result<()> {
    let object = json!({
        "apiVersion": "v1", "kind": "Service", "metadata": {"name": format!("s{number}")},
        "spec": {"type": "NodePort", "ports": [{"port": 80}]},
    });
    let started = Instant::now();
    for turn in number.. {
        let master = MASTERS[turn % MASTERS.len()];
        let path = "/api/v1/namespaces/grants/services";
        let request = cluster.request(master, Method::POST, path, Some(&object));
        let response = tokio::time::timeout(REQUEST_TIMEOUT, request).await;
        // An earlier attempt may have succeeded without its response arriving.
        if let Ok(Ok((status, output))) = &response
            && (*status == StatusCode::CREATED || output["reason"] == "AlreadyExists")
        {
            break;
        }
        ensure!(started.elapsed() < scaled_timeout(TIMEOUT), "failed to create s{number}: {response:?}");
        check_interrupt()?;
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    Ok(())
}

fn no_address_is_allocated_twice() -> Result<()> {
    let cluster = shared()?;
    for master in MASTERS {
        cluster.wait_ready(master, TIMEOUT)?;
    }
    let kubectl = cluster.kubectl()?;
    let grants = create_namespace(&kubectl, "grants")?;
    let holder = cluster.holder()?;
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let creating = stream::iter(0..SERVICES).map(|number| create_service(&cluster, number));
        let mut created = creating.buffer_unordered(AT_A_TIME).enumerate();
        while let Some((count, outcome)) = created.next().await {
            outcome?;
            if count == SERVICES / 3 {
                cluster.signal(&holder, "KILL")?;
            }
        }
        anyhow::Ok(())
    })?;
    // The restarted master must see the same allocations as the others.
    cluster.wait_ready(&holder, TIMEOUT)?;
    let grants = grants.at(&holder);
    let mut services = grants.json(&["get", "services"])?;
    let (mut addresses, mut ports) = (BTreeMap::new(), BTreeSet::new());
    for service in services["items"].as_array_mut().into_iter().flatten() {
        let name = service["metadata"]["name"].clone();
        let port = service["spec"]["ports"][0]["nodePort"].as_u64().context("a node port")?;
        ensure!(ports.insert(port), "node port {port} was allocated twice: {service}");
        let address = service["spec"]["clusterIP"].as_str().context("an address")?.to_owned();
        let other = addresses.insert(address, name.clone());
        ensure!(other.is_none(), "{name} has the address of {other:?}: {service}");
        // Strip the server-set metadata so that the Service can be recreated.
        service["metadata"] = json!({"name": name});
    }
    ensure!(addresses.len() == SERVICES, "found {} of {SERVICES} Services", addresses.len());
    let objects = grants.json(&["get", "ipaddresses"])?;
    let shown = objects["items"].as_array().into_iter().flatten().filter_map(|object| {
        let parent = &object["spec"]["parentRef"];
        let address = object["metadata"]["name"].as_str().filter(|_| parent["namespace"] == "grants")?;
        Some((address.to_owned(), parent["name"].clone()))
    });
    let shown: BTreeMap<String, Value> = shown.collect();
    ensure!(shown == addresses, "IPAddress objects {shown:?} do not match Services {addresses:?}");
    grants.ok(&["delete", "--raw", "/api/v1/namespaces/grants/services"])?;
    let again = grants.run_with_input(&["create", "-f", "-"], &services.to_string())?;
    again.ok().context("failed to reuse the released addresses and node ports")?;
    kubectl.ok(&["delete", "namespace", "grants", "--timeout=90s"])?;
    Ok(())
}
