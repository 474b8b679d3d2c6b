//! A second process on a copy of a member's data directory.

use std::process::Command;

use store_env::real::{RealDisk, RealEnv};

use super::Cluster;
use super::cluster::{WAIT, get, put};
use crate::error::StartError;
use crate::replica::Replica;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn copy_of_a_running_member_stops_for_good_and_the_original_serves() {
    let mut cluster = Cluster::start(3).await;
    let (original, copies) = (cluster.follower().await, [11, 12]);
    cluster.kill(original).await;
    for copy in copies {
        let copied =
            Command::new("cp").arg("-a").args([original, copy].map(|id| cluster.data_dir(id))).status();
        assert!(copied.expect("cp runs").success());
    }
    let start = async |cluster: &Cluster, copy| {
        let disk = cluster
            .eventually("the copy is unlocked", |_| RealDisk::open(&cluster.data_dir(copy)).ok())
            .await;
        Replica::start(
            RealEnv::new(disk, cluster.net(original).at_another_address()),
            cluster.config(original),
        )
        .await
    };

    let early = start(&cluster, copies[0]).await.expect("nothing shows yet that this is a copy");
    cluster.run(original).await;
    assert!(matches!(start(&cluster, copies[1]).await, Err(StartError::Cloned(_))));
    let reason = tokio::time::timeout(WAIT, early.stopped()).await.expect("the early copy stops");
    assert!(reason.contains("another process is running as member"), "{reason}");
    put(&cluster.handle(original), "key", "value").await.expect("the original serves");

    cluster.kill(original).await;
    assert!(
        matches!(start(&cluster, copies[1]).await, Err(StartError::Cloned(_))),
        "a copy never takes over"
    );
    cluster.run(original).await;
    assert_eq!(get(&cluster.handle(original), "key").await.as_deref(), Some("value"));
}
