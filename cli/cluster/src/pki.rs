//! Public key infrastructure: CAs, certificates, kubeconfigs and join tokens.

pub mod ca_rotation;
pub mod cluster_cas;
mod der;
pub mod dynamic_certificate;
pub mod encryption_keys;
pub mod etcd_tls;
pub mod join_token;
pub mod kubeconfig;
pub mod node_cert_rotation;
pub mod node_credentials;
pub mod node_renewal;
pub mod peer_tls;
pub mod reloading;
pub mod token_keys;
pub mod x509;

use std::path::Path;
use std::time::Duration;

use component_base::BlockingQueue;

/// The time that a request waits for the PKI directory.
const ACCESS_TIMEOUT: Duration = Duration::from_secs(20);

/// Returns a queue through which a request handler reads and writes the PKI directory `dir`.
pub fn access_queue(dir: &Path) -> BlockingQueue {
    BlockingQueue::new(&dir.display().to_string(), ACCESS_TIMEOUT)
}

/// Reads the wall clock, in the type that certificates use.
pub fn now() -> time::OffsetDateTime {
    std::time::SystemTime::from(component_base::env::now()).into()
}
