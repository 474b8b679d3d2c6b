//! Join token generation. A join token combines a Kubernetes bootstrap token with the hash of the cluster CA,
//! like kubeadm's `--token` and `--discovery-token-ca-cert-hash`.

use anyhow::{Context, Result};
use auth::{BootstrapToken, JoinToken};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

/// Generates a random join token pinned to the PEM-encoded CA certificate `ca`.
pub fn generate(ca: &str) -> Result<String> {
    let random_string = |count: usize| -> String {
        (0..count)
            .map(|_| char::from(b"0123456789abcdefghijklmnopqrstuvwxyz"[rand::random_range(0..36)]))
            .collect()
    };
    let token = BootstrapToken::new(&random_string(6), &random_string(16))
        .context("invariant: a generated token is well-formed")?;
    let ca = CertificateDer::from_pem_slice(ca.as_bytes()).context("invalid PEM in the CA certificate")?;
    Ok(JoinToken::new(&ca, token).to_string())
}
