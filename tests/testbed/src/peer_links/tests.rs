//! Sends bytes through the proxy on virtual time.

use std::num::NonZeroU32;

use anyhow::Result;
use rand::SeedableRng;
use rand::rngs::StdRng;
use tokio::io::{duplex, sink};
use tokio::time::sleep;

use super::*;

const SECOND: Duration = Duration::from_secs(1);

/// Returns the milliseconds that `bytes` take on a connection of their own.
async fn transfer(links: &PeerLinks, link: Link, bytes: usize) -> io::Result<u128> {
    let started = Instant::now();
    links.pump(link, &vec![0; bytes][..], sink()).await?;
    Ok(started.elapsed().as_millis())
}

#[tokio::test(start_paused = true)]
async fn connections_share_the_bandwidth_of_their_member() -> Result<()> {
    let links = PeerLinks::default();
    let bandwidth = Bandwidth { members: vec![0], mbit: NonZeroU32::try_from(4)? };
    links.change(|conditions| conditions.bandwidth = Some(bandwidth));
    let heartbeat = async {
        sleep(SECOND).await;
        transfer(&links, (0, 1), 100).await
    };
    let (first, second, inbound, elsewhere, heartbeat) = tokio::try_join!(
        transfer(&links, (0, 1), 1_000_000),
        transfer(&links, (0, 2), 1_000_000),
        transfer(&links, (1, 0), 1_000_000),
        transfer(&links, (1, 2), 1_000_000),
        heartbeat,
    )?;
    assert!((4000..4300).contains(&first) && (4000..4300).contains(&second), "{first}, {second}");
    assert!((2000..2200).contains(&inbound), "{inbound}");
    assert_eq!(elsewhere, 0);
    assert!((1..100).contains(&heartbeat), "{heartbeat}");
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_held_direction_is_released_in_order_and_in_stages() -> Result<()> {
    let links = PeerLinks::default();
    let hold = |since| links.change(|conditions| conditions.held = [((0, 1), since)].into());
    let (mut sender, near) = duplex(64);
    let (far, mut receiver) = duplex(64);
    let members = async {
        let started = Instant::now();
        hold(started);
        for byte in [1, 2] {
            sender.write_u8(byte).await?;
            sleep(SECOND).await;
        }
        drop(sender);
        assert_eq!(transfer(&links, (1, 0), 1).await?, 0, "the other direction is open");
        assert!(timeout(SECOND, receiver.read_u8()).await.is_err());
        hold(started + SECOND / 2);
        assert_eq!(receiver.read_u8().await?, 1);
        assert!(timeout(SECOND, receiver.read_u8()).await.is_err());
        links.change(|conditions| conditions.held.clear());
        assert_eq!(receiver.read_u8().await?, 2);
        Ok(())
    };
    tokio::try_join!(links.pump((0, 1), near, far), members)?;
    assert_eq!(links.account(|conditions| conditions.reached[&ChunkState::ReleasedInStage]), 1);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn most_delays_are_short_and_a_few_last_many_seconds() -> Result<()> {
    let links = PeerLinks::default();
    links.change(|conditions| conditions.heavy_tail = Some(StdRng::seed_from_u64(1)));
    let mut delays = Vec::new();
    for _ in 0..4000 {
        delays.push(transfer(&links, (0, 1), 1).await?);
    }
    delays.sort_unstable();
    assert!(delays[2000] < 30 && (5000..=10_001).contains(&delays[3999]));
    assert!(links.account(|conditions| conditions.reached.contains_key(&ChunkState::DelayedFiveSeconds)));
    Ok(())
}
