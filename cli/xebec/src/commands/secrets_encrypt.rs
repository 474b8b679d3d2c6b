//! `xebec secrets-encrypt`: shows and changes how Secrets are encrypted at rest. The counterpart is `k3s
//! secrets-encrypt`.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use clap::{Args, Subcommand};
use cluster::clients::admin::Admin;
use cluster::clients::secrets_encrypt::{Report, Request, call};
use cluster::pki::encryption_keys;
use futures::future::join_all;
use registry::encryption::{DataKeyId, Policy, RootKeyId};
use serde_json::json;

use crate::flags::cluster::ClusterArgs;
use crate::output::format::OutputArgs;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The time without progress after which the command stops waiting for re-encryption.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// Show or change how Secrets are encrypted at rest.
#[derive(Args, Debug)]
pub(crate) struct SecretsEncrypt {
    #[command(flatten)]
    cluster: ClusterArgs,
    #[command(flatten)]
    output: OutputArgs,
    #[command(subcommand)]
    action: Action,
}

#[derive(Subcommand, Debug)]
enum Action {
    /// Print the active key, the number of Secrets under each key, and the root keys of each master.
    Status,
    /// Switch to a new data key and re-encrypt all Secrets.
    RotateKeys {
        /// Also replace the root key. Every master must be running, and the key file must be backed up again.
        #[arg(long)]
        root: bool,
    },
    /// Encrypt all Secrets. This is the default.
    Enable,
    /// Store all Secrets as plaintext.
    Disable,
}

/// Runs `xebec secrets-encrypt`.
pub(crate) async fn run(command: &SecretsEncrypt) -> Result<()> {
    let masters = command.cluster.masters().await?;
    let admin = masters.admin()?;
    let (url, report) = first_report(&admin, &masters.urls, &Request::Status).await?;
    let Policy { enabled: is_enabled, key: current } = report.policy;
    let next = |root| DataKeyId { root, generation: current.generation.saturating_add(1) };
    let policy = match command.action {
        Action::Status => return print_status(&admin, &report, command.output).await,
        Action::Disable => Policy { enabled: false, key: current },
        Action::Enable if is_enabled => Policy { enabled: true, key: current },
        Action::Enable => {
            require_on_all(&admin, &report, &Request::Status, current.root).await?;
            Policy { enabled: true, key: next(current.root) }
        }
        Action::RotateKeys { root } => {
            ensure!(is_enabled, "encryption is not enabled; run `xebec secrets-encrypt enable` first");
            let root = if root { distribute_root_key(&admin, &report).await? } else { current.root };
            Policy { enabled: true, key: next(root) }
        }
    };
    call(&admin, &url, &Request::SetPolicy { policy, expected: report.revision }).await?;
    let report = wait_for_reencryption(&admin, &report.masters).await?;
    print_status(&admin, &report, command.output).await
}

/// Sends `request` to all masters and returns the URL and the report of the first one that responded.
async fn first_report(
    admin: &Admin,
    masters: &[(String, String)],
    request: &Request,
) -> Result<(String, Report)> {
    let reports = join_all(masters.iter().map(|(_, url)| call(admin, url, request))).await;
    let mut last = anyhow!("the cluster has no masters");
    for ((_, url), report) in masters.iter().zip(reports) {
        match report {
            Ok(report) => return Ok((url.clone(), report)),
            Err(error) => last = error,
        }
    }
    Err(last)
}

/// Sends `request` to one master after the other and fails unless each of them then has `root`.
async fn require_on_all(admin: &Admin, cluster: &Report, request: &Request, root: RootKeyId) -> Result<()> {
    for (name, url) in &cluster.masters {
        let report = call(admin, url, request).await.with_context(|| {
            format!("the active key is unchanged: every master must be running, but {name} is not")
        })?;
        ensure!(
            report.root_keys.contains(&root),
            "{name} lacks root key {root}; copy `encryption-keys` from another master"
        );
    }
    Ok(())
}

/// Generates a root key and stores it on every master, including any that joins meanwhile.
async fn distribute_root_key(admin: &Admin, cluster: &Report) -> Result<RootKeyId> {
    let key = encryption_keys::generate();
    let request = Request::AddRootKey { key: key.to_hex() };
    require_on_all(admin, cluster, &request, key.id()).await?;
    let (_, latest) = first_report(admin, &cluster.masters, &Request::Status).await?;
    require_on_all(admin, &latest, &request, key.id()).await?;
    tracing::info!(key = %key.id(), "added a root key; take a new backup");
    Ok(key.id())
}

async fn wait_for_reencryption(admin: &Admin, masters: &[(String, String)]) -> Result<Report> {
    let (mut fewest, mut progressed) = (u64::MAX, Instant::now());
    loop {
        match first_report(admin, masters, &Request::Reencrypt).await {
            Ok((_, report)) if report.usage.pending == 0 => return Ok(report),
            Ok((_, report)) if report.usage.pending < fewest => {
                (fewest, progressed) = (report.usage.pending, Instant::now());
            }
            _ => ensure!(
                progressed.elapsed() < STALL_TIMEOUT,
                "the policy is changed, but re-encryption makes no progress; the masters keep trying, and the \
                 log of the leader lease holder has the reason"
            ),
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn print_status(admin: &Admin, report: &Report, output: OutputArgs) -> Result<()> {
    let mut lines = match report.policy {
        Policy { enabled: true, key } => {
            vec!["Encryption Status: Enabled".to_owned(), format!("Active Key: {key} (AES-256-GCM)")]
        }
        Policy { enabled: false, .. } => vec!["Encryption Status: Disabled".to_owned()],
    };
    lines.push(format!("Secrets to rewrite: {}", report.usage.pending));
    lines.push(format!("Secrets in plaintext: {}", report.usage.plaintext));
    lines.extend(report.usage.encrypted.iter().map(|(key, count)| format!("Secrets under {key}: {count}")));
    let reports = join_all(report.masters.iter().map(|(_, url)| call(admin, url, &Request::Status))).await;
    let mut masters = Vec::new();
    for ((name, _), report) in report.masters.iter().zip(reports) {
        let keys = report.map(|report| report.root_keys.iter().map(ToString::to_string).collect::<Vec<_>>());
        let keys = keys.map_err(|error| format!("{error:#}"));
        masters.push(json!({"name": name, "rootKeys": keys.as_ref().ok(), "error": keys.as_ref().err()}));
        let keys = keys.map_or_else(|error| format!("unknown ({error})"), |keys| keys.join(", "));
        lines.push(format!("Root keys of {name}: {keys}"));
    }
    let active = report.policy.enabled.then(|| report.policy.key.to_string());
    let value = json!({"enabled": active.is_some(), "activeKey": active, "secrets": report.usage, "masters": masters});
    output.print(&value, &lines.join("\n"))
}
