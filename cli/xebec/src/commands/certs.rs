//! `xebec certs`: checks and renews the certificates on this host. The upstream counterparts are `kubeadm certs
//! check-expiration` and `kubeadm certs renew`.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Result;
use clap::{Args, Subcommand};
use jiff::Timestamp;
use time::OffsetDateTime;

use crate::bootstrap::local_cluster::{Cluster, ClusterDir};
use crate::bootstrap::local_provisioning;
use crate::bootstrap::multi_host::{self, SharedConfig};
use crate::clients::admin::Masters;
use crate::files;
use crate::output::table;
use crate::pki::cluster_cas::{ClusterCas, ETCD_CA, ETCD_CLIENT, ETCD_SERVER};
use crate::pki::x509::{self, CA_LIFETIME, CertificateAuthority};

const DAY_SECONDS: i64 = 24 * 3600;
/// The remaining lifetime below which a certificate fails the check.
const WARNING_DAYS: i64 = 30;
/// The certificates in the shared directory, each with its CA.
const SHARED: [(&str, &str); 2] = [("admin", "ca"), (ETCD_CLIENT, ETCD_CA)];
/// The certificates in a master's own directory, each with its CA.
const PER_MASTER: [(&str, &str); 4] =
    [("apiserver", "ca"), ("kubelet-client", "ca"), (ETCD_SERVER, ETCD_CA), ("peer", "peer-ca")];

/// Check or renew the certificates on this host.
#[derive(Subcommand, Debug)]
pub(crate) enum CertsCommand {
    /// List the certificates; fails if one is invalid or expires within 30 days.
    Check(DirArgs),
    /// Replace the certificates and keys of the master and the admin, but not the CAs.
    ///
    /// A running master uses them within a second, except for its peer certificate.
    Rotate(DirArgs),
}

#[derive(Args, Debug)]
pub(crate) struct DirArgs {
    /// Directory of a master or of an `xebec up` cluster.
    #[arg(long, default_value = "/var/lib/xebec")]
    dir: PathBuf,
}

/// The locations of the certificates under a `--dir`.
struct Layout {
    pki: PathBuf,
    masters: Vec<PathBuf>,
    kubeconfig: PathBuf,
    contexts: Vec<(String, String)>,
}

impl Layout {
    fn load(dir: &Path) -> Result<Layout> {
        let (pki, local) = (Masters::load(dir)?.pki, ClusterDir::new(dir)?);
        if local.cluster().exists() {
            let cluster = Cluster::read(&local)?;
            let masters = cluster.masters.iter().map(|master| local.master(&master.name)).collect();
            let contexts = local_provisioning::urls(&cluster);
            return Ok(Layout { pki, masters, kubeconfig: local.admin_kubeconfig(), contexts });
        }
        let (dir, contexts) = (local.path(), SharedConfig::read(&pki)?.contexts(dir)?);
        let masters = vec![multi_host::master_dir(dir)];
        Ok(Layout { pki, masters, kubeconfig: multi_host::admin_kubeconfig(dir), contexts })
    }
}

/// Runs `xebec certs`.
pub(crate) fn run(command: &CertsCommand) -> Result<ExitCode> {
    let (CertsCommand::Check(args) | CertsCommand::Rotate(args)) = command;
    let (layout, now) = (Layout::load(&args.dir)?, OffsetDateTime::now_utc());
    if matches!(command, CertsCommand::Rotate(_)) {
        rotate(&layout, now)?;
    }
    let crt = |dir: &Path, name: &str| dir.join(format!("{name}.crt"));
    let mut all: Vec<_> = ["ca", "peer-ca", ETCD_CA].map(|ca| (crt(&layout.pki, ca), None)).into();
    all.extend(SHARED.map(|(name, ca)| (crt(&layout.pki, name), Some(crt(&layout.pki, ca)))));
    for dir in &layout.masters {
        all.extend(PER_MASTER.map(|(name, ca)| (crt(dir, name), Some(crt(&layout.pki, ca)))));
    }
    let mut rows = vec![["CERTIFICATE", "EXPIRES", "DAYS", "STATUS"].map(str::to_owned)];
    let mut code = ExitCode::SUCCESS;
    for (path, ca) in all {
        let end = files::read_to_string(&path)
            .and_then(|pem| x509::validity(&pem))
            .map(|validity| validity.end)
            .ok();
        let days = end.map(|end| (end - now.unix_timestamp()).div_euclid(DAY_SECONDS));
        let problem = match days {
            None => Some("unreadable"),
            Some(..0) => Some("expired"),
            _ if ca.as_ref().is_some_and(|ca| x509::ensure_signed(&path, ca).is_err()) => {
                Some("not signed by its CA")
            }
            Some(..WARNING_DAYS) => Some("expires soon"),
            Some(_) => None,
        };
        let status = match (problem, ca) {
            (None, _) => "ok".to_owned(),
            (Some(problem), Some(_)) => format!("{problem}; run `xebec certs rotate`"),
            (Some(problem), None) => problem.to_owned(),
        };
        if problem.is_some() {
            code = ExitCode::FAILURE;
        }
        let expires = end.and_then(|end| Timestamp::from_second(end).ok()).map(|end| end.to_string());
        let days = days.map(|days| days.to_string());
        rows.push([
            path.display().to_string(),
            expires.unwrap_or_default(),
            days.unwrap_or_default(),
            status,
        ]);
    }
    writeln!(std::io::stdout(), "{}", table::lines(&rows).join("\n"))?;
    Ok(code)
}

/// Reissues every certificate with a new key. Those of a master keep their names.
fn rotate(layout: &Layout, now: OffsetDateTime) -> Result<()> {
    for dir in &layout.masters {
        for (name, ca) in PER_MASTER {
            let file = |extension: &str| layout.pki.join(format!("{ca}.{extension}"));
            let ca = CertificateAuthority::from_pair(&x509::read_pair(&file("crt"), &file("key"))?)?;
            let subject = x509::subject(&files::read_to_string(&dir.join(format!("{name}.crt")))?)?;
            let mut pair = ca.issue(&subject, CA_LIFETIME, now)?;
            // A joining host knows only the hash of the CA, so the chain must include it.
            pair.cert += &ca.cert;
            x509::write_pair(dir, name, &pair)?;
        }
    }
    let cas = ClusterCas::load_or_create(&layout.pki, now)?;
    cas.issue_admin_credentials(&layout.pki, &layout.kubeconfig, &layout.contexts, now)
}
