//! The protocol of a master's backup endpoints. Each has its own path, so that a role can allow one of them.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use futures::future::LocalBoxFuture;
use http::Request;
use http::header::ACCEPT;
use rest::{Api, JSON};
use serde::{Deserialize, Serialize};
use store::LogIndex;

use crate::backup::recovery_key::Recipient;
use crate::backup::uncollected_key::UncollectedKey;

/// Long enough for the largest store over a slow link.
const TIMEOUT: Duration = Duration::from_secs(1800);

/// Streams a backup to a client that accepts `application/octet-stream`. Otherwise it makes the master write a Raft
/// snapshot to its data directory.
pub const SNAPSHOT_PATH: &str = "/xebec/v1/snapshot";
/// Replaces the public recovery key with the request body. Access to it and to backups amounts to the CA keys.
pub const RECOVERY_KEY_PATH: &str = "/xebec/v1/recovery-key";
/// Responds with a [`BackupStatus`].
pub const BACKUP_STATUS_PATH: &str = "/xebec/v1/backup-status";

/// The response of [`SNAPSHOT_PATH`] to a client that does not download.
#[derive(Debug, Serialize, Deserialize)]
pub struct SnapshotStarted {
    /// The log index that the snapshot will cover.
    pub covers: u64,
}

/// The state of one master's scheduled backups.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct BackupStatus {
    /// The ID of the cluster's recovery key.
    pub recovery_key: Option<String>,
    /// The newest backup that this master knows of.
    pub newest: Option<String>,
    /// A recovery key that this master has left for its operator in vain. It may have been replaced since.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uncollected_key: Option<UncollectedKey>,
}

fn post<'a>(api: &'a Api, path: &'a str, accept: &'a str, body: String) -> LocalBoxFuture<'a, Result<Bytes>> {
    Box::pin(async move {
        let response = api.exchange(Request::post(path).header(ACCEPT, accept).body(body.into())?);
        let reply = tokio::time::timeout(TIMEOUT, response).await.context("request timed out")??;
        ensure!(reply.status.is_success(), "POST {path} failed with {}: {}", reply.status, reply.message());
        Ok(reply.body)
    })
}

/// Downloads a backup that includes every acknowledged write.
pub async fn download(api: &Api) -> Result<Vec<u8>> {
    Ok(post(api, SNAPSHOT_PATH, "application/octet-stream", String::new()).await?.into())
}

/// Makes a master write a Raft snapshot, and returns the log index that it will cover.
pub(crate) async fn request_snapshot(api: &Api) -> Result<LogIndex> {
    let started: SnapshotStarted =
        serde_json::from_slice(&post(api, SNAPSHOT_PATH, JSON, String::new()).await?)?;
    Ok(LogIndex(started.covers))
}

/// Makes `recipient` the one that later backups are encrypted to.
pub async fn set_recipient(api: &Api, recipient: Recipient) -> Result<()> {
    post(api, RECOVERY_KEY_PATH, JSON, recipient.to_string()).await.map(drop)
}
