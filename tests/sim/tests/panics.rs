//! A member must stop if one of its long-running tasks panics. Otherwise it would look healthy while it no longer
//! archives, compacts or takes snapshots (ADR 18).

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use sim::env::{self, WorldConfig};
use store_api::{MemberId, Op, Revision, StoreLeaseId, Txn, WriteContext, WriteError};
use store_mvcc::{BlockMark, History, HistoryError};
use store_raft::{Replica, ReplicaConfig};

const MEMBER: MemberId = MemberId(1);
const VALUE_BYTES: usize = 1 << 20;
/// The old values of this many writes exceed what a member keeps in memory.
const WRITES_MAX: u8 = 120;

/// An empty history database that panics in the task that archives old values.
#[derive(Debug)]
struct PanickingHistory;

#[async_trait]
impl History for PanickingHistory {
    async fn blocks(&self) -> Result<Vec<BlockMark>, HistoryError> {
        Ok(Vec::new())
    }

    async fn append(&self, _: Vec<(BlockMark, Bytes)>) -> Result<(), HistoryError> {
        panic!("injected by the test")
    }

    async fn read(&self, _: BlockMark) -> Result<Bytes, HistoryError> {
        unreachable!("there are no blocks")
    }

    async fn prune_below(&self, _: Revision) -> Result<(), HistoryError> {
        Ok(())
    }

    async fn clear(&self) -> Result<(), HistoryError> {
        Ok(())
    }

    fn disk_bytes(&self) -> u64 {
        0
    }
}

#[test]
fn panic_of_a_background_task_stops_the_member() {
    let config = WorldConfig { members: 1, time_max: Duration::from_secs(3600), ..WorldConfig::new(1) };
    assert!(env::passes(config, |world| async move {
        let member = world.clone().start(MEMBER, move |env| async move {
            let config = ReplicaConfig::new("simulated", world.member(MEMBER), vec![world.member(MEMBER)]);
            let started = Replica::start_with_history(env, config, Arc::new(PanickingHistory)).await;
            let replica = started.expect("the replica starts");
            let write = async |byte| {
                let put = Op::Put {
                    key: "k".into(),
                    value: vec![byte; VALUE_BYTES].into(),
                    lease: StoreLeaseId(0),
                };
                let txn = Txn { success: vec![put], ..Txn::default() };
                replica.handle().txn(txn, WriteContext::default(), Duration::from_secs(4)).await
            };
            for byte in 0..WRITES_MAX {
                write(byte).await.ok();
                world.sleep(Duration::from_secs(1)).await;
                if !world.panics().is_empty() {
                    break;
                }
            }
            assert_eq!(world.panics().len(), 1, "the simulator must still see the panic");
            let refused = write(0).await;
            assert!(matches!(refused, Err(WriteError::Stopped(_))), "{refused:?}");
            assert!(replica.stopped().await.contains("panicked"));
            replica.shutdown().await;
        });
        member.await.expect("the scenario ends");
    }));
}
