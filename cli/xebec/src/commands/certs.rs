//! `xebec certs`: checks and replaces the certificates and CAs. The upstream counterparts are `kubeadm certs` and
//! `k3s certificate`.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use anyhow::{Context, Result};
use clap::{Args, Subcommand};
use cluster::bootstrap::host_certificates::{CertificateStatus, HostCertificates};
use cluster::clients::certificates::{Request, call};
use cluster::clients::{ca_rotation, token_key_rotation};
use cluster::pki::ca_rotation::Rotation;
use cluster::pki::{token_keys, x509};
use serde_json::json;
use time::OffsetDateTime;

use crate::flags::cluster::AdminArgs;
use crate::output::table;

/// Check or replace the certificates, the CAs and the ServiceAccount signing key.
#[derive(Subcommand, Debug)]
pub(crate) enum CertsCommand {
    /// List the certificates; fails if one is invalid or expires within 30 days.
    ///
    /// With a kubeconfig, this checks all masters. Otherwise it checks the files on this host.
    Check(AdminArgs),
    /// Replace the certificates and keys of the masters and the admin, or with --ca the CAs.
    ///
    /// Without --ca or --service-account, this acts on all masters if it uses a kubeconfig, and otherwise on this host.
    /// Nothing needs a restart.
    Rotate(Rotate),
}

#[derive(Args, Debug)]
pub(crate) struct Rotate {
    /// Replace the CAs on all masters, which must be running. The old CAs stay trusted until --finish.
    #[arg(long)]
    ca: bool,
    /// Your own new cluster CA, followed by its chain [default: generate one].
    #[arg(long, value_name = "FILE", requires_all = ["ca", "key"], conflicts_with = "finish")]
    cert: Option<PathBuf>,
    /// Private key of --cert.
    #[arg(long, value_name = "FILE", requires = "cert")]
    key: Option<PathBuf>,
    /// Replace the key that signs ServiceAccount tokens on all masters, which must be running. Tokens of the old key
    /// stay valid until --service-account --finish.
    #[arg(long, conflicts_with = "ca")]
    service_account: bool,
    /// Stop trusting the old CAs, once every node has renewed its certificates. With --service-account, stop trusting
    /// the old signing key instead.
    #[arg(long)]
    finish: bool,
    /// With --finish, do not wait for nodes or pods. Nodes that have not renewed must join again.
    #[arg(long, requires = "finish")]
    force: bool,
    #[command(flatten)]
    common: AdminArgs,
}

/// Runs `xebec certs`.
pub(crate) async fn run(command: &CertsCommand) -> Result<ExitCode> {
    let rotate = match command {
        CertsCommand::Check(common) => return list(common, false).await,
        CertsCommand::Rotate(rotate) if rotate.service_account => return rotate_token_key(rotate).await,
        CertsCommand::Rotate(rotate) if !rotate.ca && !rotate.finish => {
            return list(&rotate.common, true).await;
        }
        CertsCommand::Rotate(rotate) => rotate,
    };
    let masters = rotate.common.cluster.masters().await?;
    let (id, phase, text) = if rotate.finish {
        let text =
            "The old CAs are no longer trusted. Take a backup: earlier ones contain only the old keys.";
        (ca_rotation::finish(&masters, rotate.force).await?, "finished", text)
    } else {
        let own = rotate.cert.as_ref().zip(rotate.key.as_ref()).map(|(cert, key)| x509::read_pair(cert, key));
        let text = "The new CAs sign, and the old ones are still trusted. Workers renew their certificates by \
                    themselves.\nCopy admin.kubeconfig from a master again and reissue the kubeconfigs of users. Then \
                    run:\n\n  xebec certs rotate --finish\n";
        (ca_rotation::start(&masters, own.transpose()?).await?, "switched", text)
    };
    rotate.common.output.print(&json!({"caSha256": id, "phase": phase}), text)?;
    Ok(ExitCode::SUCCESS)
}

async fn rotate_token_key(rotate: &Rotate) -> Result<ExitCode> {
    let masters = rotate.common.cluster.masters().await?;
    let (id, phase, text) = if rotate.finish {
        let text =
            "Tokens of the old key are no longer valid. Take a backup: earlier ones contain the old key.";
        (token_key_rotation::finish(&masters, rotate.force).await?, "finished", text)
    } else {
        let text = "The new key signs, and tokens of the old one are still valid. Pods get new tokens by themselves.\n\
                    Replace the tokens that are used outside the cluster. Then run:\n\n  \
                    xebec certs rotate --service-account --finish\n";
        (token_key_rotation::start(&masters).await?, "switched", text)
    };
    rotate.common.output.print(&json!({"keyId": id, "phase": phase}), text)?;
    Ok(ExitCode::SUCCESS)
}

/// Names `dir` on stderr unless the returned guard is dropped within three seconds. A read from a failing disk can block
/// for ever, and cannot be canceled.
fn warn_while_blocked(dir: &Path) -> mpsc::Sender<()> {
    let (guard, dropped) = mpsc::channel();
    let notice = format!("still waiting for the certificates in {}; check that disk", dir.display());
    std::thread::spawn(move || {
        if dropped.recv_timeout(Duration::from_secs(3)) == Err(RecvTimeoutError::Timeout) {
            ctl::terminal::notice(&notice);
        }
    });
    guard
}

/// Prints the state of the certificates, after replacing them if `reissue` is set.
async fn list(common: &AdminArgs, reissue: bool) -> Result<ExitCode> {
    // The name of the master is empty for this host's files.
    let mut found: Vec<(String, CertificateStatus)> = Vec::new();
    let mut is_rotating = false;
    let mut has_old_token_keys = false;
    let masters = common.cluster.masters().await?;
    if let Some(dir) = common.cluster.local_dir() {
        let _reading = warn_while_blocked(&dir);
        let (host, now) = (HostCertificates::load(&dir)?, OffsetDateTime::now_utc());
        if reissue {
            host.reissue(now)?;
        }
        found.extend(host.check(now).into_iter().map(|status| (String::new(), status)));
        is_rotating = Rotation::read(&host.pki)?.is_some();
        has_old_token_keys = token_keys::describe(&host.pki).is_ok_and(|(ids, _)| ids.len() > 1);
    } else {
        let (admin, request) = (masters.admin()?, if reissue { Request::Reissue } else { Request::Status });
        for (name, url) in &masters.urls {
            let report = call(&admin, url, &request).await;
            let report =
                report.with_context(|| format!("{name} failed; run this command on its host instead"))?;
            found.extend(report.certificates.into_iter().map(|status| (name.clone(), status)));
            is_rotating |= report.rotation.is_some();
            has_old_token_keys |= report.token_keys.len() > 1;
        }
    }
    let mut rows = vec![["CERTIFICATE", "EXPIRES", "DAYS", "STATUS"].map(str::to_owned)];
    let mut items = Vec::new();
    for (master, status) in &found {
        let separator = if master.is_empty() { "" } else { ":" };
        rows.push([
            format!("{master}{separator}{}", status.path.display()),
            status.expires.map(|at| at.to_string()).unwrap_or_default(),
            status.days.map(|days| days.to_string()).unwrap_or_default(),
            status.problem.clone().unwrap_or_else(|| "ok".to_owned()),
        ]);
        let mut item = serde_json::to_value(status)?;
        item["master"] = json!(Some(master).filter(|name| !name.is_empty()));
        items.push(item);
    }
    let mut lines = table::lines(&rows);
    if is_rotating {
        lines.push("a CA rotation is in progress; end it with `xebec certs rotate --finish`".to_owned());
    }
    if has_old_token_keys {
        lines.push("an old ServiceAccount key is trusted; drop it with `xebec certs rotate --service-account --finish`".to_owned());
    }
    common
        .output
        .print(&json!({"certificates": items, "caRotationInProgress": is_rotating, "serviceAccountRotationInProgress": has_old_token_keys}), &lines.join("\n"))?;
    Ok(if found.iter().any(|(_, status)| status.problem.is_some()) {
        ExitCode::FAILURE
    } else {
        ExitCode::SUCCESS
    })
}
