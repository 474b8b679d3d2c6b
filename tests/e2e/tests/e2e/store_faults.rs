//! The standalone store under load with random kills and power losses: no acknowledged write is lost and
//! transactions stay atomic.

use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use e2e::store::StoreCluster;
use e2e::store_load::Load;
use e2e::{Scenario, eventually, note, rounds};
use testbed::disk_image::DiskImage;

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario { name: "store_faults::kills", run: kills },
    Scenario { name: "store_faults::power_losses", run: power_losses },
];

pub(crate) const ACCEPTANCE_SCENARIOS: &[Scenario] =
    &[Scenario { name: "store_faults::member_joins_a_large_store", run: member_joins_a_large_store }];

const MEMBERS: [&str; 3] = ["m1", "m2", "m3"];
const WRITERS: usize = 16;
/// Maximum time after the last fault for the watcher to receive all events.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(20);
/// Number of rounds between intermediate checks.
const CHECK_EVERY: usize = 20;
/// Disables compaction so that the watcher can replay the whole history.
const FLAGS: [&str; 2] = ["--auto-compaction-retention", "0"];

/// A deterministic linear congruential generator with Knuth's MMIX constants.
struct Lcg(u64);

impl Lcg {
    /// Returns a number in `0..end`.
    fn below(&mut self, end: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % end
    }
}

fn kills() -> Result<()> {
    let rounds = rounds(4, 200);
    let dir = tempfile::Builder::new().prefix("xebec-kills-").tempdir()?;
    let mut stores = StoreCluster::start_plain(dir.path(), MEMBERS.len(), &FLAGS)?;
    let mut load = Load::start(&stores.endpoints(), WRITERS)?;
    let mut rng = Lcg(7);
    for round in 1..=rounds {
        std::thread::sleep(Duration::from_millis(200 + rng.below(1300)));
        eventually("a write is acknowledged", DELIVERY_TIMEOUT, || {
            ensure!(load.acknowledged() > 0, "no write was acknowledged by round {round}");
            Ok(())
        })?;
        // Kill a single member more often than two or three.
        let victims = [1, 1, 2, 3][usize::try_from(rng.below(4))?];
        let first = usize::try_from(rng.below(3))?;
        let victims: Vec<&str> = (0..victims).map(|n| MEMBERS[(first + n) % 3]).collect();
        for victim in &victims {
            stores.kill(victim)?;
        }
        std::thread::sleep(Duration::from_millis(rng.below(500)));
        for victim in &victims {
            stores.restart(victim)?;
        }
        stores.wait_ready().with_context(|| {
            let members =
                MEMBERS.map(|name| describe(&stores, name).unwrap_or_else(|error| error.to_string()));
            format!("round {round}, after killing {victims:?}:\n{}\n", members.join("\n"))
        })?;
        if round % CHECK_EVERY == 0 || round == rounds {
            load.stop_writers();
            load.check(DELIVERY_TIMEOUT)?;
            load.resume(WRITERS);
        }
    }
    load.stop_writers();
    note(format!("{rounds} rounds, {} acknowledged writes verified", load.check(DELIVERY_TIMEOUT)?));
    Ok(())
}

/// Returns a member's process state, CPU time and latest log lines, which tell a slow start from a failed one.
fn describe(stores: &StoreCluster, name: &str) -> Result<String> {
    let stat = fs::read_to_string(format!("/proc/{}/stat", stores.process(name)?))?;
    // The fields are numbered in proc_pid_stat(5).
    let field = |number: usize| stat.split(' ').nth(number - 1).unwrap_or_default();
    let log = fs::read_to_string(stores.data(name).with_extension("log"))?;
    let lines: Vec<&str> = log.lines().collect();
    let latest = lines[lines.len().saturating_sub(5)..].join("\n");
    Ok(format!("{name}: state {}, {} user and {} system ticks\n{latest}", field(3), field(14), field(15)))
}

fn power_losses() -> Result<()> {
    let rounds = rounds(1, 50);
    let dir = tempfile::Builder::new().prefix("xebec-power-").tempdir()?;
    let mut image = DiskImage::create(dir.path(), "round-0")?;
    let mut stores = StoreCluster::start_plain(image.path(), MEMBERS.len(), &FLAGS)?;
    let mut load = Load::start(&stores.endpoints(), WRITERS)?;
    let mut rng = Lcg(11);
    for round in 1..=rounds {
        std::thread::sleep(Duration::from_millis(500 + rng.below(1500)));
        for member in MEMBERS {
            stores.pause(member)?;
        }
        let cut = image.simulate_power_loss(&format!("round-{round}"))?;
        load.stop_writers();
        let powered = cut.mount()?;
        stores.move_to(powered.path())?;
        image = powered;
        load.check(DELIVERY_TIMEOUT)?;
        load.resume(WRITERS);
    }
    load.stop_writers();
    note(format!("{rounds} power losses, {} acknowledged writes verified", load.check(DELIVERY_TIMEOUT)?));
    drop(stores);
    drop(image);
    Ok(())
}

fn member_joins_a_large_store() -> Result<()> {
    let dir = tempfile::Builder::new().prefix("xebec-large-").tempdir()?;
    let flags = [&FLAGS[..], &["--quota-backend-bytes", "4294967296"]].concat();
    let mut stores = StoreCluster::start_plain(dir.path(), MEMBERS.len(), &flags)?;
    let endpoints = stores.endpoints();
    let mut load = Load::start(&endpoints, 0)?;
    load.fill(2048)?;
    load.resume(WRITERS);

    let term = |stores: &StoreCluster| {
        let statuses = stores.json(&["endpoint", "status"])?;
        let terms = statuses.as_array().into_iter().flatten();
        terms.filter_map(|status| status["Status"]["raftTerm"].as_u64()).max().context("no term")
    };
    let (term_before, writes_before, started) = (term(&stores)?, load.acknowledged(), Instant::now());
    let peer = stores.prepare("m4")?;
    stores.ctl_with(&endpoints, &["member", "add", "m4", "--peer-urls", &peer], "")?.ok()?;
    stores.join("m4")?;
    eventually("the member serves as a voter", Duration::from_secs(600), || {
        let ctl = |args: &[&str]| stores.ctl_with(stores.endpoint("m4")?, args, "")?.ok();
        ensure!(
            !ctl(&["endpoint", "status", "-w", "json"])?.contains("\"isLearner\":true"),
            "it is a learner"
        );
        ctl(&["endpoint", "health"]).map(drop)
    })?;
    let (took, writes) = (started.elapsed(), load.acknowledged() - writes_before);
    load.stop_writers();
    ensure!(term(&stores)? == term_before, "there was an election after term {term_before}");
    load.check(DELIVERY_TIMEOUT)?;
    note(format!("joined 2 GiB in {took:.0?} without an election, during {writes} writes"));
    Ok(())
}
