//! The standalone store with real TCP behind a token bucket. The scenario has a group of its own, because it changes
//! the loopback interface of its sandbox.

use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::binary::run;
use e2e::store::StoreCluster;
use e2e::{Scenario, eventually, host};

pub(crate) const SCENARIOS: &[Scenario] = &[Scenario { name: "thin_link::large_write", run: large_write }];

const WAIT: Duration = Duration::from_secs(60);

/// A write whose copies need about ten seconds is reported in `/health` meanwhile, and then commits.
fn large_write() -> Result<()> {
    let dir = tempfile::Builder::new().prefix("xebec-thin-link-").tempdir()?;
    host::ip(&["link", "set", "lo", "mtu", "1500"])?;
    // The timeout is fixed, because an election on a busy test machine could discard the write.
    let stores = StoreCluster::start_plain(dir.path(), 3, &["--election-timeout", "3000"])?;
    tc("qdisc add dev lo root handle 1: htb")?;
    tc("class add dev lo parent 1: classid 1:1 htb rate 1200kbit")?;
    tc("qdisc add dev lo parent 1:1 tbf rate 1200kbit burst 16k latency 50ms")?;
    for name in ["m1", "m2", "m3"] {
        let (_, port) = stores.peer(name)?.rsplit_once(':').context("the peer URL has no port")?;
        tc(&format!("filter add dev lo parent 1: protocol ip u32 match ip dport {port} 0xffff flowid 1:1"))?;
    }
    let statuses = stores.json(&["endpoint", "status"])?;
    let mut members = statuses.as_array().into_iter().flatten();
    let leader = members.find(|member| member["Status"]["leader"] == member["Status"]["header"]["member_id"]);
    let leader = leader.and_then(|member| member["Endpoint"].as_str()).context("there is no leader")?;

    // The client gives up, but its write is in the log by then.
    stores.ctl_with(leader, &["--command-timeout=3s", "put", "large"], &"x".repeat(1_000_000))?;
    let health_says = |expected: &str| {
        let health =
            run(Command::new("curl").args(["-s", "--noproxy", "*", &format!("{leader}/health")]))?.ok()?;
        ensure!(health.contains(expected), "{health}");
        Ok(())
    };
    eventually("the link is named", WAIT, || health_says("waiting for the link from"))?;
    eventually("the report ends", WAIT, || health_says(r#""health":"true""#))?;
    stores.ctl_with(leader, &["put", "small", "value"], "")?.ok()?;
    let stored = stores.ctl_with(leader, &["get", "large", "--keys-only"], "")?.ok()?;
    ensure!(stored.contains("large"), "the large write was not committed");
    tc("qdisc del dev lo root")?;
    host::ip(&["link", "set", "lo", "mtu", "65536"])
}

fn tc(arguments: &str) -> Result<()> {
    run(Command::new("tc").args(arguments.split(' ')))?.ok().map(drop)
}
