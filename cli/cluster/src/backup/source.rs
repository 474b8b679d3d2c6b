//! Takes a backup of a cluster for a command: through the API server, or from data directories on this host.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use futures::TryStreamExt;
use futures::future::LocalBoxFuture;
use rest::Api;
use store::backup::{Format, State};
use transport::Route;

use crate::backup::backup_file::{BackupFile, ReadOptions};
use crate::backup::cluster_keys::pki_of;
use crate::backup::sealed;
use crate::bootstrap::local_cluster::ClusterDir;
use crate::bootstrap::master_config::MasterConfig;
use crate::bootstrap::multi_host;
use crate::clients::admin::Masters;
use crate::clients::backups;
use crate::files;

/// The time allowed for a running master to write a snapshot.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(600);
const POLL: Duration = Duration::from_millis(200);

/// Returns an administrator's client for a master of the cluster in `dir`. It runs on this host, so no proxy applies.
fn api_of(dir: &Path, master: &str) -> Result<Api> {
    Api::from_file(&ClusterDir::new(dir)?.admin_kubeconfig(), Some(master), Route::Cluster)
}

/// Returns the name and data directory of each master that has its data in `dir`.
pub(crate) fn data_dirs(dir: &Path) -> Result<Vec<(String, PathBuf)>> {
    let cluster_dir = ClusterDir::new(dir)?;
    if cluster_dir.cluster().exists() {
        let names = Masters::load(dir)?.urls.into_iter().map(|(name, _)| name);
        return Ok(names.map(|name| (name.clone(), cluster_dir.master(&name).join("data"))).collect());
    }
    let data_dir = multi_host::data_dir(cluster_dir.path());
    let name = files::read_to_string(&data_dir.with_file_name("name")).ok();
    Ok(name.map(|name| (name, data_dir)).into_iter().collect())
}

/// Backs up the cluster in `dir`, whether or not its masters run.
pub fn from_cluster_dir(dir: &Path) -> LocalBoxFuture<'_, Result<BackupFile>> {
    Box::pin(async move {
        let pki = pki_of(dir)?;
        let masters = Masters::load(dir)?;
        let mut newest: Option<State> = None;
        let mut readable = 0;
        for (name, data_dir) in data_dirs(dir)? {
            match State::from_data_dir(&data_dir).await {
                Ok(state) => {
                    readable += 1;
                    if newest.as_ref().is_none_or(|newest| state.is_ahead_of(newest)) {
                        newest = Some(state);
                    }
                }
                Err(store::Error::DataDirInUse(_)) => {
                    let api = api_of(dir, &name)?;
                    match backups::download(&api).await {
                        Ok(bytes) => return verify(bytes, Some(pki)),
                        Err(error) => tracing::warn!(
                            master = name,
                            error = format!("{error:#}"),
                            "download failed; reading the master's own state, which may lack the latest writes"
                        ),
                    }
                    return encode(&read_running(&api, &data_dir).await?, Some(pki)).await;
                }
                Err(error) => {
                    let error = format!("{:#}", anyhow::Error::new(error));
                    tracing::warn!(master = name, error, "failed to read data directory");
                }
            }
        }
        let state = newest.filter(|_| readable > masters.urls.len() / 2).context(
            "the data of a majority of masters cannot be read, so acknowledged writes may be missing; use --kubeconfig \
             if other masters are running, or --data-dir to back up a single master",
        )?;
        encode(&state, Some(pki)).await
    })
}

/// Reads the state of a running master from its data directory. This needs no quorum.
async fn read_running(api: &Api, data_dir: &Path) -> Result<State> {
    let index = backups::request_snapshot(api).await?;
    let deadline = Instant::now() + SNAPSHOT_TIMEOUT;
    loop {
        let state = State::from_latest_snapshot(data_dir, index);
        if let Some(state) =
            state.with_context(|| format!("failed to read a snapshot in {}", data_dir.display()))?
        {
            return Ok(state);
        }
        ensure!(
            Instant::now() < deadline,
            "no snapshot appeared in {} within {SNAPSHOT_TIMEOUT:?}",
            data_dir.display()
        );
        tokio::time::sleep(POLL).await;
    }
}

/// Backs up a stopped member, with the keys of the master that it belongs to, if any.
pub fn from_data_dir(data_dir: &Path) -> LocalBoxFuture<'_, Result<BackupFile>> {
    Box::pin(async move {
        let (state, data_dir) = (State::from_data_dir(data_dir).await?, std::path::absolute(data_dir)?);
        let local =
            || Some(files::read_json::<MasterConfig>(&data_dir.with_file_name("config.json")).ok()?.pki);
        let pki = multi_host::dir_of(&data_dir).map(multi_host::shared_dir).or_else(local);
        encode(&state, pki).await
    })
}

async fn encode(state: &State, pki: Option<PathBuf>) -> Result<BackupFile> {
    let bytes = match &pki {
        Some(pki) => {
            sealed::seal(state.snapshot(), pki, &crate::pki::access_queue(pki))
                .await?
                .map_ok(Vec::from)
                .try_concat()
                .await?
        }
        None => state.encode(Format::Native).await?,
    };
    let backup = verify(bytes, pki)?;
    ensure!(backup.summary.revision == state.revision(), "backup verification failed: revision mismatch");
    Ok(backup)
}

fn verify(bytes: Vec<u8>, pki: Option<PathBuf>) -> Result<BackupFile> {
    let backup = BackupFile::parse(bytes, &ReadOptions { pki, ..ReadOptions::default() })?;
    ensure!(backup.is_verified(), "backup verification failed: the cluster's root keys do not open it");
    Ok(backup)
}
