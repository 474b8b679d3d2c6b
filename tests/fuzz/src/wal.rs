//! The target for WAL frames. An input replaces the start of a valid segment. The WAL must then refuse to open, or
//! serve a prefix of the entries that were written.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use bytes::Bytes;
use store_api::{LogIndex, Member, MemberId, Term};
use store_env::real::{RealDisk, RealEnv};
use store_env::{PeerCallError, PeerMethod, PeerNet, PeerService};
use store_log::{Log, LogConfig, LogEntry, LogPosition, Recovered};
use tokio::runtime::Runtime;

use crate::Fixture;

const SEGMENT: &str = "log/0000000000000001.seg";
const SEGMENT_BYTES: u64 = 32 << 10;

pub(crate) fn start() -> Result<Fixture> {
    let entry = |index| LogEntry {
        position: LogPosition { term: Term(1), leader: MemberId(1), index: LogIndex(index) },
        payload: Bytes::from(format!("entry {index}")),
    };
    let written: Vec<LogEntry> = (0..8).map(entry).collect();
    let (runtime, original) = (Runtime::new()?, tempfile::tempdir()?);
    runtime.block_on(async {
        let (log, _) = open(original.path()).await?;
        for entries in written.chunks(2) {
            let (done, synced) = tokio::sync::oneshot::channel();
            log.append(entries.to_vec(), move |result| drop(done.send(result))).await?;
            synced.await??;
        }
        anyhow::Ok(())
    })?;
    let segment = fs::read(original.path().join(SEGMENT))?;
    let used = segment.iter().rposition(|byte| *byte != 0).unwrap_or(0);
    let seeds = vec![segment[..=used].to_vec()];
    let run = move |input: &[u8]| {
        let dir = tempfile::tempdir()?;
        fs::create_dir(dir.path().join("log"))?;
        fs::write(
            dir.path().join(SEGMENT),
            [input, segment.get(input.len()..).unwrap_or_default()].concat(),
        )?;
        runtime.block_on(async {
            let Ok((log, recovered)) = open(dir.path()).await else { return Ok(false) };
            let end = recovered.state.last.map_or(0, |last| last.index.0 + 1);
            let served = log.entries(LogIndex(0), LogIndex(end), u64::MAX).await?;
            ensure!(written.starts_with(&served), "the WAL served entries that were not written: {served:?}");
            Ok(served == written)
        })
    };
    Ok(Fixture { seeds, run: Box::new(run) })
}

async fn open(dir: &Path) -> Result<(Log<RealEnv<NoPeers>>, Recovered)> {
    let config = LogConfig {
        segment_bytes: SEGMENT_BYTES,
        first_segment_bytes: SEGMENT_BYTES,
        ..LogConfig::default()
    };
    Ok(Log::open(&RealEnv::new(RealDisk::open(dir)?, NoPeers), Path::new("log"), config).await?)
}

#[derive(Clone, Debug)]
struct NoPeers;

impl PeerNet for NoPeers {
    async fn call(&self, _: &Member, _: PeerMethod, _: Bytes, _: Duration) -> Result<Bytes, PeerCallError> {
        Err(PeerCallError::Unreachable("no peers".to_owned()))
    }

    fn serve(&self, _: Arc<dyn PeerService>) {}
}
