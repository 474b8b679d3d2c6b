//! The split-brain drill: applies and heals random network partitions between the masters.

use std::time::Duration;

use anyhow::Result;
use checker::Verdict;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{Rng, SeedableRng};

use crate::api::{converged, holder};
use crate::cluster::Link;
use crate::harness::Harness;
use crate::leases::LeaseWatch;
use crate::record;
use crate::traffic::{Request, Traffic};

const MASTERS: usize = 3;
const HOLDER_WAIT: Duration = Duration::from_secs(30);

/// An interval during which a master was partitioned from the majority.
struct Minority {
    master: usize,
    from: u64,
    until: u64,
}

/// The kinds of partition.
#[derive(Clone, Copy, Debug)]
enum Partition {
    IsolateHolder,
    IsolateFollower,
    DeafHolder,
    MuteHolder,
    DeafFollower,
    MuteFollower,
    OneLink,
    OneWay,
    Everything,
}

const PARTITIONS: [Partition; 9] = [
    Partition::IsolateHolder,
    Partition::IsolateFollower,
    Partition::DeafHolder,
    Partition::MuteHolder,
    Partition::DeafFollower,
    Partition::MuteFollower,
    Partition::OneLink,
    Partition::OneWay,
    Partition::Everything,
];

impl Partition {
    fn links(self, holder: usize, random: &mut StdRng) -> Vec<Link> {
        let follower = (holder + random.random_range(1..MASTERS)) % MASTERS;
        let all = (0..MASTERS).flat_map(|from| (0..MASTERS).map(move |to| (from, to)));
        let all = all.filter(|(from, to)| from != to);
        match self {
            Partition::IsolateHolder => all.filter(|(from, to)| *from == holder || *to == holder).collect(),
            Partition::IsolateFollower => {
                all.filter(|(from, to)| *from == follower || *to == follower).collect()
            }
            Partition::DeafHolder => all.filter(|(_, to)| *to == holder).collect(),
            Partition::MuteHolder => all.filter(|(from, _)| *from == holder).collect(),
            Partition::DeafFollower => all.filter(|(_, to)| *to == follower).collect(),
            Partition::MuteFollower => all.filter(|(from, _)| *from == follower).collect(),
            Partition::OneLink => vec![(holder, follower), (follower, holder)],
            Partition::OneWay => {
                vec![if random.random_bool(0.5) { (holder, follower) } else { (follower, holder) }]
            }
            Partition::Everything => all.collect(),
        }
    }
}

/// Returns the masters that have no bidirectional link to any other. With three masters, these are in the
/// minority.
fn minorities(links: &[Link]) -> Vec<usize> {
    let open = |a: usize, b: usize| !links.contains(&(a, b)) && !links.contains(&(b, a));
    (0..MASTERS).filter(|&a| (0..MASTERS).all(|b| a == b || !open(a, b))).collect()
}

pub(crate) async fn run(harness: &mut Harness<'_>) -> Result<Verdict> {
    let (clock, seed) = (harness.clock, harness.options.seed);
    let mut random = StdRng::seed_from_u64(seed);
    let since = record::now(&harness.apis[0]).await?;
    let claims = LeaseWatch::start(&harness.apis, clock);
    let traffic = Traffic::start(&harness.apis, clock, seed, "split-");
    let end = tokio::time::Instant::now() + Duration::from_secs(harness.options.seconds);
    let mut minority: Vec<Minority> = Vec::new();
    let mut verdict = Verdict::Pass;
    while tokio::time::Instant::now() < end && verdict.is_pass() {
        let (holder, _) = holder(&harness.apis, HOLDER_WAIT, None).await?;
        let partition = PARTITIONS.choose(&mut random).copied().unwrap_or(Partition::IsolateHolder);
        let links = partition.links(holder, &mut random);
        let partition_duration = Duration::from_millis(random.random_range(1200..3000));
        harness.cluster.partition(&links)?;
        // The interval starts immediately. Reads need a quorum too, so a partitioned holder must not serve
        // them even while its lease is still valid.
        let from = clock.now();
        tokio::time::sleep(partition_duration).await;
        let until = clock.now();
        harness.cluster.partition(&[])?;
        minority.extend(minorities(&links).into_iter().map(|master| Minority { master, from, until }));
        let name = &harness.cluster.masters[holder].name;
        let healed = converged(&harness.apis, harness.options.converge()).await;
        let text =
            healed.map_or("not converged".to_owned(), |t| format!("converged in {} ms", t.as_millis()));
        writeln!(
            harness.out,
            "{partition:?} for {} ms ({name} held the lease), healed: {text}",
            partition_duration.as_millis()
        )?;
        if healed.is_none() {
            let stale = format!("not converged {:?} after healing", harness.options.converge());
            verdict = Verdict::violation(stale, format!("{partition:?}"));
        }
        tokio::time::sleep(Duration::from_millis(300)).await;
    }
    let requests = traffic.stop().await?;
    let claims = claims.stop().await?;
    writeln!(harness.out, "{}; {} claims of the leader lease", record::summary(&requests), claims.len())?;
    if !verdict.is_pass() {
        return Ok(verdict);
    }
    let watches = record::changes(&harness.apis, since, "split-").await?;
    let check_result = harness.judge(&watches, &requests, claims)?;
    Ok(check_minority_is_silent(&minority, &requests).and(|| check_result))
}

/// Checks that no master acknowledged a request made while it was in the minority.
fn check_minority_is_silent(minority: &[Minority], requests: &[Request]) -> Verdict {
    for Minority { master, from, until } in minority {
        let inside = |request: &&Request| {
            request.master == *master
                && (*from..*until).contains(&request.called)
                && request.returned <= *until
                && request.is_acknowledged()
        };
        if let Some(request) = requests.iter().find(inside) {
            return Verdict::violation(
                format!("master-{} acknowledged a request while partitioned from the majority", master + 1),
                format!("partitioned during [{from}, {until}]: {request:?}"),
            );
        }
    }
    Verdict::Pass
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::traffic::{Op, Response};

    fn check(partition: Partition, expected: &[usize]) {
        // Master 0 holds the lease.
        let links = partition.links(0, &mut StdRng::seed_from_u64(1));
        assert_eq!(minorities(&links), expected, "{partition:?}: {links:?}");
    }

    #[test]
    fn isolated_masters_are_the_minority() {
        check(Partition::IsolateHolder, &[0]);
        check(Partition::DeafHolder, &[0]);
        check(Partition::MuteHolder, &[0]);
        check(Partition::OneLink, &[]);
        check(Partition::OneWay, &[]);
        check(Partition::Everything, &[0, 1, 2]);
    }

    #[test]
    fn write_acknowledged_by_minority_is_caught() {
        let minority = [Minority { master: 1, from: 100, until: 200 }];
        let check = |master, (called, returned), response, passes| {
            let op = Op::Get { key: "k".to_owned() };
            let request = Request { client: 0, master, called, returned, op, response };
            assert_eq!(
                check_minority_is_silent(&minority, std::slice::from_ref(&request)).is_pass(),
                passes,
                "{request:?}"
            );
        };
        check(1, (101, 150), Response::Object(None), false);
        check(1, (101, 150), Response::Wrote(7), false);
        check(1, (101, 150), Response::Rejected, true);
        check(1, (101, 201), Response::Wrote(7), true);
        check(1, (99, 150), Response::Wrote(7), true);
        check(0, (101, 150), Response::Wrote(7), true);
    }
}
