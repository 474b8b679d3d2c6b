//! The target for snapshot frames. An input is a snapshot whose frame checksums are recomputed, so that mutations
//! reach the decoders behind them.

use anyhow::Result;
use bytes::Bytes;
use store_api::{Command, LogIndex, Op, Revision, StoreLeaseId, Term, Txn};
use store_mvcc::{Mvcc, SnapshotReader};

use crate::Fixture;

pub(crate) fn start() -> Result<Fixture> {
    let run = |input: &[u8]| {
        let mut reader = SnapshotReader::new();
        Ok(reader.push(&with_checksums(input)).is_ok() && reader.finish().is_ok())
    };
    Ok(Fixture { seeds: vec![seed()?], run: Box::new(run) })
}

fn with_checksums(input: &[u8]) -> Vec<u8> {
    let (mut output, mut rest) = (Vec::new(), input);
    while let Some((length, after)) = rest.split_first_chunk()
        && let Some(after) = after.get(size_of::<u32>()..)
        && let Some((payload, after)) = after.split_at_checked(u32::from_le_bytes(*length) as usize)
    {
        output.extend([length, &crc32c::crc32c(payload).to_le_bytes(), payload].concat());
        rest = after;
    }
    output.extend(rest);
    output
}

/// Returns a snapshot with keys, history, a lease and a setting.
fn seed() -> Result<Vec<u8>> {
    let lease = StoreLeaseId(7);
    let put = |key: &'static str| {
        let success = vec![Op::Put { key: key.into(), value: "value".into(), lease }];
        Command::Txn(Txn { compare: Vec::new(), success, failure: Vec::new() })
    };
    let commands = [
        Command::LeaseGrant { id: lease, ttl_seconds: 60 },
        put("a"),
        put("b"),
        put("a"),
        Command::Compact { revision: Revision(3) },
        Command::LeaseRevoke { id: lease },
        Command::LeaseGrant { id: lease, ttl_seconds: 60 },
        put("b"),
        Command::Set { name: "setting".into(), expected: 0, value: "1".into() },
    ];
    let mut mvcc = Mvcc::new();
    for (index, command) in (1..).zip(&commands) {
        mvcc.apply(LogIndex(index), Term(1), command, None).outcome?;
    }
    tokio::runtime::Builder::new_current_thread().build()?.block_on(async {
        let (mut frames, mut snapshot) = (mvcc.view().snapshot(Bytes::from("extra"), 64), Vec::new());
        while let Some(frame) = frames.next().await? {
            snapshot.extend(frame);
        }
        Ok(snapshot)
    })
}
