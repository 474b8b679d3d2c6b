//! Public key infrastructure: CAs, certificates, kubeconfigs and join tokens.

pub mod ca_rotation;
pub mod cluster_cas;
pub mod dynamic_certificate;
pub mod encryption_keys;
pub mod join_token;
pub mod kubeconfig;
pub mod node_cert_rotation;
pub mod peer_tls;
pub mod reloading;
pub mod x509;
