//! The failover drill: kills the leader lease holder under write load.

use std::time::Duration;

use anyhow::Result;
use checker::Verdict;
use nix::sys::signal::Signal;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use crate::api::{converged, holder};
use crate::clock::p50_and_max;
use crate::harness::Harness;
use crate::leases::LeaseWatch;
use crate::record;
use crate::traffic::{Request, Traffic};

const HOLDER_WAIT: Duration = Duration::from_secs(30);
/// Maximum wait for a killed master to rejoin. The supervisor backs off after each restart.
const REJOIN: Duration = Duration::from_secs(30);

pub(crate) async fn run(harness: &mut Harness<'_>) -> Result<Verdict> {
    let mut random = StdRng::seed_from_u64(harness.options.seed);
    let (mut outages, mut rejoins) = (Vec::new(), Vec::new());
    let mut verdict = Verdict::Pass;
    for run in 0..harness.options.runs {
        let prefix = format!("failover-{run}-");
        let since = record::now(&harness.apis[0]).await?;
        let claims = LeaseWatch::start(&harness.apis, harness.clock);
        let traffic = Traffic::start(&harness.apis, harness.clock, random.random(), &prefix);
        tokio::time::sleep(Duration::from_millis(random.random_range(500..1000))).await;
        let (killed, lease) = holder(&harness.apis, HOLDER_WAIT, None).await?;
        harness.cluster.signal(killed, Signal::SIGKILL)?;
        let at = harness.clock.now();
        tokio::time::sleep(Duration::from_secs(2)).await;
        let rejoined = converged(&harness.apis, REJOIN).await;
        let back = Duration::from_nanos(harness.clock.now() - at);
        let requests = traffic.stop().await?;
        let claims = claims.stop().await?;
        let outage = outage(&requests, killed, at);
        let text = outage.map_or("no write succeeded".to_owned(), |t| {
            format!("writes resumed after {} ms", t.as_millis())
        });
        let name = &harness.cluster.masters[killed].name;
        let summary = record::summary(&requests);
        writeln!(harness.out, "run {run}: {name} killed in term {}: {text}; {summary}", lease.term)?;
        let Some(outage) = outage else {
            return Ok(Verdict::violation("no write succeeded after the holder was killed", summary));
        };
        if rejoined.is_none() {
            return Ok(Verdict::violation(format!("{name} did not rejoin within {REJOIN:?}"), summary));
        }
        outages.push(outage);
        rejoins.push(back);
        let watches = record::changes(&harness.apis, since, &prefix).await?;
        let check_result = harness.judge(&watches, &requests, claims)?;
        verdict = verdict.and(|| check_result);
        if !verdict.is_pass() {
            break;
        }
    }
    writeln!(harness.out, "write outage: {}", p50_and_max(&outages))?;
    writeln!(harness.out, "time to rejoin: {}", p50_and_max(&rejoins))?;
    Ok(verdict)
}

/// Returns the time from `at` until a write invoked after `at` first succeeded through a surviving master.
fn outage(requests: &[Request], killed: usize, at: u64) -> Option<Duration> {
    let invoked_since = requests.iter().filter(|request| request.master != killed && request.called >= at);
    let first =
        invoked_since.filter(|request| request.is_acknowledged_write()).map(|request| request.returned).min();
    first.map(|returned| Duration::from_nanos(returned - at))
}
