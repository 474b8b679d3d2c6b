//! Upgrades and rollbacks under load, as `docs/guide/upgrade.md` describes them: by hand here, and with `xebec upgrade`
//! in [`command`]. `$XEBEC_PREVIOUS` names a binary of the previous release.

mod command;

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::binary::binary;
use e2e::masters::Masters;
use e2e::{Scenario, eventually, note};
use serde_json::{Value, json};

pub(crate) const ACCEPTANCE_SCENARIOS: &[Scenario] = &[
    Scenario { name: "upgrade::under_load", run: under_load },
    Scenario { name: "upgrade::with_fenced_pods", run: command::with_fenced_pods },
    Scenario { name: "upgrade::from_previous_release", run: command::from_previous_release },
    Scenario { name: "upgrade::late_crashes", run: command::late_crashes },
    Scenario { name: "upgrade::refusals", run: command::refusals },
    Scenario { name: "upgrade::feature_level", run: command::feature_level },
];

const TIMEOUT: Duration = Duration::from_secs(30);
const SECRETS: &str = "/api/v1/namespaces/default/secrets";

/// Restarts a master with `program` while a client writes through each of the others, as behind a load balancer.
/// No write is retried. Returns the names that were written.
fn replace(masters: &mut Masters, host: usize, program: &Path, step: usize) -> Result<Vec<String>> {
    let others = (0..3).filter(|other| *other != host).map(|other| masters.api(other));
    let (others, done) = (others.collect::<Result<Vec<_>>>()?, &AtomicBool::new(false));
    std::thread::scope(|scope| {
        let writers = others.iter().enumerate().map(|(writer, api)| {
            scope.spawn(move || {
                let names = (0..).map(|number| format!("load-{step}-{writer}-{number}"));
                let names = names.take_while(|_| !done.load(Ordering::Relaxed));
                names.map(|name| api.create_config_map(&name).map(|_| name)).collect::<Result<Vec<_>>>()
            })
        });
        let writers: Vec<_> = writers.collect();
        let replaced = restart(masters, host, program);
        done.store(true, Ordering::Relaxed);
        let written = writers.into_iter().map(|writer| writer.join().ok().context("the writer panicked")?);
        let written = written.collect::<Result<Vec<_>>>();
        replaced.and(written).map(|names| names.concat())
    })
}

fn restart(masters: &mut Masters, host: usize, program: &Path) -> Result<()> {
    masters.stop(host)?;
    masters.spawn(host, program, "master", &[])?;
    masters.wait_ready(host)?;
    let status = eventually("the cluster is healthy", TIMEOUT, || {
        masters.run(host, &["status", "--dir", &masters.path(masters.name(host)), "-o", "json"])?.ok()
    })?;
    let status: Value = serde_json::from_str(&status)?;
    let members = status["members"].as_array().context("members")?;
    ensure!(members.iter().all(|member| member["version"].is_string()), "a version is missing: {status}");
    Ok(())
}

fn under_load() -> Result<()> {
    let new = binary()?;
    let old = command::other_build("XEBEC_PREVIOUS")?;
    let mut masters = Masters::new(3)?;
    masters.create(&old, &[])?;
    let (dir, backup) = (masters.path("a"), masters.path("before.xebec"));
    masters.run(0, &["snapshot", "save", &backup, "--dir", &dir])?.ok()?;
    let secret =
        masters.api(0)?.post(SECRETS, &json!({"metadata": {"name": "kept"}, "stringData": {"a": "b"}}))?;

    // An upgrade that is abandoned, one that completes, and a rollback of that.
    let steps = [(0, &new), (0, &old), (0, &new), (1, &new), (2, &new), (0, &old), (1, &old), (2, &old)];
    let mut written = Vec::new();
    for (step, (host, program)) in steps.into_iter().enumerate() {
        written.extend(replace(&mut masters, host, program, step).with_context(|| format!("step {step}"))?);
    }
    for host in 0..3 {
        let api = masters.api(host)?;
        api.expect_config_maps(&written)?;
        ensure!(api.get(&format!("{SECRETS}/kept"))?["data"] == secret["data"], "the Secret changed");
    }
    note(format!("{} writes and no failure during {} restarts", written.len(), steps.len()));
    Ok(())
}
