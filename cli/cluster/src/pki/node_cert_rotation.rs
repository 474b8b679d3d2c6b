//! Rotation of a worker's client and serving certificates. The upstream counterpart is
//! `pkg/kubelet/certificate`.
//!
//! Joining issues one certificate for both purposes. Each is then renewed near the end of its lifetime
//! through a CertificateSigningRequest (CSR) made with the node's own credentials. Both are also renewed when
//! another CA starts to sign. For a certificate that the masters no longer accept, see [`node_renewal`].

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use client::k8s_openapi::ByteString;
use client::k8s_openapi::api::certificates::v1::{CertificateSigningRequest, CertificateSigningRequestSpec};
use client::k8s_openapi::api::core::v1::Node;
use client::k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use client::kube::api::{Patch, PatchParams, PostParams};
use client::kube::{Api, Client};
use client::metrics::{Gauge, Metric};
use component_base::{Backoff, Health, Impact, Job};
use http::Uri;
use serde_json::json;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::files;
use crate::pki::node_credentials::{NodeCertificates, Purpose};
use crate::pki::node_renewal::{self, KEY_ANNOTATION, Outcome};
use crate::pki::x509::{self, CertKeyPair, Subject, is_due};

/// The interval between expiry checks. Polling is more robust against clock changes and suspend than one long
/// timer.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
const RETRY: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(3600));
/// The interval at which a node checks that the masters accept a certificate that is valid on its own clock.
const CONFIRM_INTERVAL: Duration = Duration::from_secs(300);
const CONFIRM_RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(20));
const ADMISSION_JOB: Job = Job::new(
    "expired-certificate",
    Impact::Degraded,
    "check that a master is reachable, and this host's clock (timedatectl)",
);
const JOB: Job = Job::new(
    "certificate-renewal",
    Impact::Warning,
    "check the node's requests with `kubectl get csr`, and this host's clock (timedatectl)",
);
/// The time to wait for a CSR to be signed, as in the upstream kubelet.
const SIGNING_WAIT: Duration = Duration::from_secs(900);
const SIGNING_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The metrics of one certificate. Failures are gauges, because a counter would get the suffix `_total`, which
/// upstream's alerts do not expect.
struct Metrics {
    ttl: Metric<Gauge, 0>,
    failures: Metric<Gauge, 0>,
}

impl Metrics {
    const fn new(ttl: &'static str, failures: &'static str) -> Metrics {
        Metrics {
            ttl: Metric::new(ttl, "Remaining lifetime of the certificate.", [], Gauge::default),
            failures: Metric::new(failures, "Failed renewals of the certificate.", [], Gauge::default),
        }
    }
}

static CLIENT_METRICS: Metrics = Metrics::new(
    "kubelet_certificate_manager_client_ttl_seconds",
    "kubelet_certificate_manager_client_expiration_renew_errors",
);
static SERVING_METRICS: Metrics =
    Metrics::new("kubelet_certificate_manager_server_ttl_seconds", "kubelet_server_expiration_renew_errors");

/// Renews the certificates of one node.
pub struct CertificateRotator<'a> {
    /// The directory in which the certificates are stored.
    pub dir: &'a Path,
    /// The node's name.
    pub name: &'a str,
    /// The masters of `--server`.
    pub servers: &'a [Uri],
    /// The client that submits the CSRs.
    pub client: Client,
    /// The trusted CAs, starting with the one that signs.
    pub ca: watch::Receiver<String>,
    /// Whether the node belongs to a master, which replaces the files itself.
    pub is_colocated: bool,
    /// Where failed renewals are reported.
    pub health: &'a Health,
}

impl CertificateRotator<'_> {
    /// Renews a certificate before each expiry and passes the new one to `install`, which is also called when the
    /// CAs change. Returns only on a fatal error.
    pub async fn rotate(
        &self,
        purpose: Purpose,
        mut pem: String,
        install: impl Fn(&str) -> Result<()>,
    ) -> anyhow::Error {
        // Renew at 70–90% of the lifetime, as upstream does, so that nodes that joined together spread their
        // requests.
        let percent = rand::random_range(70..=90);
        let metrics = match purpose {
            Purpose::Client => &CLIENT_METRICS,
            Purpose::Serving => &SERVING_METRICS,
        };
        let failures = metrics.failures.with([]);
        let task = self.health.register(JOB);
        let mut ca = self.ca.clone();
        let (mut backoff, mut next_attempt) = (RETRY, Instant::now());
        let is_fresh = |pem: &str| {
            let now = crate::pki::now().unix_timestamp();
            let is_in_time = x509::validity(pem).is_ok_and(|validity| match purpose {
                // Whether the masters accept a client certificate is up to their clocks; see `stay_admitted`.
                Purpose::Client => !is_due(&validity, percent, now),
                Purpose::Serving => !is_due(&validity, percent, now) && validity.start <= now,
            });
            // The certificate of a master's node lasts as long as the CA.
            self.is_from_signer(pem) && (self.is_colocated || is_in_time)
        };
        loop {
            if let Some(saved) = self.replaced(purpose, &pem).await {
                match install(&saved) {
                    Ok(()) => pem = saved,
                    Err(error) => task.fail(&error.context(format!("invalid {}", purpose.file()))),
                }
            }
            if is_fresh(&pem) {
                backoff.reset();
                next_attempt = Instant::now();
                task.succeed();
            } else if next_attempt <= Instant::now() {
                let renewed = self.renew(purpose, &install).await.and_then(|renewed| {
                    pem = renewed;
                    ensure!(is_fresh(&pem), "the dates of the new certificate do not fit this host's clock");
                    Ok(())
                });
                if let Err(error) = renewed {
                    failures.inc();
                    task.fail(&error.context(format!("failed to renew {}", purpose.file())));
                    next_attempt = Instant::now() + backoff.next_delay();
                }
            }
            let expiry = x509::validity(&pem).map_or(0, |validity| validity.end);
            let _scrape_hook = client::metrics::before_scrape(move || {
                metrics.ttl.with([]).set((expiry - crate::pki::now().unix_timestamp()) as f64);
            });
            tokio::select! {
                () = tokio::time::sleep(CHECK_INTERVAL) => {}
                Ok(()) = ca.changed() => {
                    if let Err(error) = install(&pem) {
                        return error;
                    }
                }
            }
        }
    }

    /// Records the node's key on its Node, and renews the certificate if the masters reject it. [`Self::rotate`] installs
    /// the result. Never returns.
    pub async fn stay_admitted(&self) -> ! {
        if self.is_colocated {
            std::future::pending::<!>().await;
        }
        let task = self.health.register(ADMISSION_JOB);
        let mut confirmed: Option<(String, Instant)> = None;
        let mut backoff = CONFIRM_RETRY;
        loop {
            let pem =
                tokio::fs::read_to_string(self.dir.join(Purpose::Client.file())).await.unwrap_or_default();
            let now = crate::pki::now().unix_timestamp();
            let is_valid = x509::validity(&pem).is_ok_and(|validity| validity.contains(&now));
            // Where the clocks disagree, the masters' may be corrected at any moment.
            let interval = if is_valid { CONFIRM_INTERVAL } else { CONFIRM_RETRY.max() };
            if confirmed.as_ref().is_some_and(|(known, at)| *known == pem && at.elapsed() < interval) {
                tokio::time::sleep(CHECK_INTERVAL).await;
                continue;
            }
            // If the clock is corrected after a failure, the longer interval must not postpone the retry.
            confirmed = None;
            match self.record_key(&pem).await {
                Ok(true) => {
                    confirmed = Some((pem, Instant::now()));
                    backoff.reset();
                    task.succeed();
                    continue;
                }
                Ok(false) => task.succeed(),
                // A rejected certificate and a cluster without a leader look alike here, so the masters are asked.
                Err(_) => match node_renewal::renew(self.dir, self.servers).await {
                    Ok(Outcome::Rejected) if !is_valid => task.fail(&node_renewal::ADVICE),
                    Err(error) if !is_valid => task.fail(&error),
                    _ => task.succeed(),
                },
            }
            backoff.wait().await;
        }
    }

    /// Annotates the Node with the key of the certificate in `pem`. Returns false if the Node does not exist yet.
    async fn record_key(&self, pem: &str) -> Result<bool> {
        let (nodes, hash) = (Api::<Node>::all(self.client.clone()), node_renewal::key_hash(pem)?);
        let Some(node) = nodes.get_opt(self.name).await? else { return Ok(false) };
        if node.metadata.annotations.unwrap_or_default().get(KEY_ANNOTATION) != Some(&hash) {
            let patch = json!({"metadata": {"annotations": {KEY_ANNOTATION: hash}}});
            nodes.patch(self.name, &PatchParams::default(), &Patch::Merge(patch)).await?;
        }
        Ok(true)
    }

    /// Returns the saved certificate if someone has replaced `current` with it.
    async fn replaced(&self, purpose: Purpose, current: &str) -> Option<String> {
        let saved = tokio::fs::read_to_string(self.dir.join(purpose.file())).await.ok()?;
        // The end of a CA rotation takes the serving certificate as proof that the node knows the new CA.
        let is_usable = x509::validity(&saved).is_ok() && (!self.is_colocated || self.is_from_signer(&saved));
        (saved != current && is_usable).then_some(saved)
    }

    fn is_from_signer(&self, pem: &str) -> bool {
        x509::is_issued_by(pem, &self.ca.borrow())
    }

    async fn renew(&self, purpose: Purpose, install: impl Fn(&str) -> Result<()>) -> Result<String> {
        // The end of a CA rotation takes the serving certificate as proof that both have been renewed.
        if matches!(purpose, Purpose::Serving) {
            let deadline = Instant::now() + SIGNING_WAIT;
            while !self.is_from_signer(&NodeCertificates::read(self.dir)?.client) {
                ensure!(Instant::now() < deadline, "the client certificate must be renewed first");
                tokio::time::sleep(SIGNING_POLL_INTERVAL).await;
            }
        }
        let path = self.dir.join(purpose.file());
        ensure!(!self.is_colocated, "this node's master has not reissued {} yet", path.display());
        let pem = self.request(purpose).await?.pem();
        ensure!(self.is_from_signer(&pem), "the masters have not all switched to the new CA yet");
        install(&pem)?;
        files::write_secret(&path, pem.as_bytes())?;
        tracing::info!(?purpose, "renewed node certificate");
        Ok(pem)
    }

    /// Generates a key and obtains a certificate for it through a CSR.
    async fn request(&self, purpose: Purpose) -> Result<CertKeyPair> {
        let (signer, usage, dns_names) = match purpose {
            Purpose::Client => ("kubernetes.io/kube-apiserver-client-kubelet", "client auth", Vec::new()),
            Purpose::Serving => ("kubernetes.io/kubelet-serving", "server auth", vec![self.name.to_owned()]),
        };
        let subject = Subject { dns_names, ..Subject::node(self.name) };
        let (key, request) = x509::certificate_request(&subject)?;
        let request = CertificateSigningRequest {
            metadata: ObjectMeta { generate_name: Some("csr-".to_owned()), ..ObjectMeta::default() },
            spec: CertificateSigningRequestSpec {
                request: ByteString(request.into_bytes()),
                signer_name: signer.to_owned(),
                usages: Some(vec!["digital signature".to_owned(), usage.to_owned()]),
                ..CertificateSigningRequestSpec::default()
            },
            status: None,
        };
        let requests: Api<CertificateSigningRequest> = Api::all(self.client.clone());
        let created = requests.create(&PostParams::default(), &request).await?;
        let name = created.metadata.name.unwrap_or_default();
        let signed = tokio::time::timeout(SIGNING_WAIT, signed(&requests, &name)).await;
        let cert = signed.with_context(|| {
            format!("timed out waiting for CertificateSigningRequest {name} to be approved")
        })??;
        Ok(CertKeyPair { cert, key })
    }
}

/// Polls a CSR until it is signed, denied or failed.
async fn signed(requests: &Api<CertificateSigningRequest>, name: &str) -> Result<String> {
    loop {
        let status = requests.get(name).await?.status.unwrap_or_default();
        if let Some(ByteString(pem)) = status.certificate {
            return Ok(String::from_utf8(pem)?);
        }
        let mut conditions = status.conditions.into_iter().flatten();
        if let Some(failure) = conditions.find(|it| matches!(it.type_.as_str(), "Denied" | "Failed")) {
            let message = failure.message.unwrap_or_default();
            bail!("the CertificateSigningRequest {name} is {}: {message}", failure.type_);
        }
        tokio::time::sleep(SIGNING_POLL_INTERVAL).await;
    }
}
