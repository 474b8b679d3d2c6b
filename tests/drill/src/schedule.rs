//! The drills that consist only of faults under traffic: each is a list of nemeses and a choice of victims.

use std::time::Duration;

use anyhow::Result;
use rand::Rng;
use tokio::time::{Instant, sleep};

use crate::harness::Harness;
use crate::nemesis::{self, Nemesis, Target};
use crate::options::Drill;

pub(crate) async fn run(harness: &mut Harness<'_>) -> Result<()> {
    let Harness { cluster, recorder, options, .. } = *harness;
    let masters = cluster.apis.len();
    let round = match options.drill {
        Drill::Partition => vec![Nemesis::Partition, Nemesis::Majority, Nemesis::Partition],
        Drill::OneWay => vec![Nemesis::OneWay; 3],
        Drill::Ring => vec![Nemesis::Ring; 2],
        Drill::Clock => vec![Nemesis::Clock; 2],
        Drill::Disk => vec![Nemesis::SlowDisk, Nemesis::FullDisk, Nemesis::DiskError, Nemesis::Corrupt],
        Drill::Member => vec![Nemesis::Member; masters],
        Drill::RollingRestart => vec![Nemesis::Restart; masters],
        Drill::Watch => vec![Nemesis::Flapping, Nemesis::Kill, Nemesis::Isolate],
        _ => options.by.clone(),
    };
    let (end, mut rounds) = (Instant::now() + options.duration, 0);
    while rounds < options.runs || Instant::now() < end {
        rounds += 1;
        for (position, nemesis) in round.iter().enumerate() {
            harness.phase(format!("Round {rounds}: {}", nemesis.name())).await;
            sleep(Duration::from_millis(harness.random.random_range(500..1000))).await;
            let victim = match options.drill {
                Drill::Failover => cluster.leader().await?,
                Drill::Member | Drill::RollingRestart => position,
                _ => nemesis::victim(cluster, &mut harness.random).await?,
            };
            let duration = Duration::from_millis(harness.random.random_range(1200..3000));
            if !nemesis::inject(
                cluster,
                recorder,
                &[(*nemesis, victim)],
                duration,
                options.converge,
                &mut harness.random,
            )
            .await?
            {
                return Ok(());
            }
        }
    }
    Ok(())
}
