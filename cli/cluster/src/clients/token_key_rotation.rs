//! Takes all masters through the steps of a rotation of the ServiceAccount signing key (ADR 23). An interrupted command
//! can be repeated.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use futures::future::LocalBoxFuture;
use http::{Method, StatusCode};
use serde_json::{Value, json};

use crate::clients::admin::{Admin, Masters};
use crate::clients::certificates::{Request, on_all};
use crate::pki::token_keys::{self, Step};

/// The time in which a running pod gets to use a new token: a worker asks for the key's ID every 10 s and updates
/// volumes every minute, and client-go rereads the file every minute.
const PROPAGATION_TIME: Duration = Duration::from_secs(150);
const TOKEN_SECRETS_PATH: &str =
    "/api/v1/secrets?fieldSelector=type%3Dkubernetes.io%2Fservice-account-token&limit=100";

/// Makes all masters sign with a new key, and returns its ID.
pub fn start(masters: &Masters) -> LocalBoxFuture<'_, Result<String>> {
    Box::pin(async move {
        let admin = masters.admin()?;
        let reports = on_all(&admin, masters, &Request::Status).await?;
        ensure!(
            reports.iter().all(|report| !report.token_keys.is_empty()),
            "a master runs a release that cannot rotate this key; upgrade all masters first"
        );
        let key = token_keys::generate()?;
        let id = token_keys::ids(&key)?.pop().context("the new key has no ID")?;
        for step in [Step::Trust(key), Step::Sign(id.clone())] {
            on_all(&admin, masters, &Request::TokenKey { step }).await?;
        }
        Ok(id)
    })
}

/// Makes all masters drop the keys that no longer sign, and returns the ID of the one that does. Unless `force` is set,
/// this first waits for pods to get new tokens.
pub fn finish(masters: &Masters, force: bool) -> LocalBoxFuture<'_, Result<String>> {
    Box::pin(async move {
        let admin = masters.admin()?;
        let reports = on_all(&admin, masters, &Request::Status).await?;
        let id = reports.first().and_then(|report| report.token_keys.first());
        let id =
            id.context("no rotation is in progress; start one with `xebec certs rotate --service-account`")?;
        ensure!(
            reports.iter().all(|report| report.token_keys.first() == Some(id)),
            "the masters sign with different keys; run `xebec certs rotate --service-account` again first"
        );
        let rotating = reports.iter().filter(|report| report.token_keys.len() > 1);
        if let Some(age) = rotating.map(|report| report.token_keys_age_seconds).min() {
            let left = PROPAGATION_TIME.saturating_sub(Duration::from_secs(age));
            if !force && !left.is_zero() {
                tracing::info!(seconds = left.as_secs(), "waiting for pods to get new tokens");
                tokio::time::sleep(left).await;
            }
        }
        on_all(&admin, masters, &Request::TokenKey { step: Step::Finish(id.clone()) }).await?;
        reissue_token_secrets(&admin, id)
            .await
            .context("the old key is gone, but Secrets still hold its tokens; run this command again")?;
        Ok(id.clone())
    })
}

/// Removes the tokens of other keys than `id` from Secrets, so that the token controller issues new ones.
async fn reissue_token_secrets(admin: &Admin, id: &str) -> Result<()> {
    let mut path = TOKEN_SECRETS_PATH.to_owned();
    loop {
        let (status, page) = admin.request_any(Method::GET, &path, None).await?;
        ensure!(status.is_success(), "failed to list Secrets: {}", page["message"]);
        for secret in page["items"].as_array().into_iter().flatten() {
            if key_id_of(secret).as_deref() == Some(id) {
                continue;
            }
            let text = |field: &str| secret["metadata"][field].as_str().unwrap_or_default();
            let path = format!("/api/v1/namespaces/{}/secrets/{}", text("namespace"), text("name"));
            if secret["immutable"] == true {
                tracing::warn!(path, "an immutable Secret holds a token of the old key; create it again");
                continue;
            }
            let mut emptied = secret.clone();
            emptied["data"]["token"] = json!("");
            let (status, body) = admin.request_any(Method::PUT, &path, Some(&emptied)).await?;
            ensure!(
                status.is_success() || status == StatusCode::NOT_FOUND,
                "failed to update {path}: {}",
                body["message"]
            );
        }
        let Some(next) = page["metadata"]["continue"].as_str().filter(|next| !next.is_empty()) else {
            return Ok(());
        };
        path = format!("{TOKEN_SECRETS_PATH}&continue={next}");
    }
}

fn key_id_of(secret: &Value) -> Option<String> {
    let token = STANDARD.decode(secret["data"]["token"].as_str()?).ok()?;
    let header = URL_SAFE_NO_PAD.decode(token.split(|byte| *byte == b'.').next()?).ok()?;
    Some(serde_json::from_slice::<Value>(&header).ok()?["kid"].as_str()?.to_owned())
}
