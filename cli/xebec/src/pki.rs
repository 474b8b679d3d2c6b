//! Public key infrastructure: CAs, certificates, CSR signing, kubeconfigs and join tokens.

pub(crate) mod ca_rotation;
pub(crate) mod cluster_cas;
pub(crate) mod csr_signer;
pub(crate) mod dynamic_certificate;
pub(crate) mod encryption_keys;
pub(crate) mod front_proxy;
pub(crate) mod join_token;
pub(crate) mod kubeconfig;
pub(crate) mod node_cert_rotation;
pub(crate) mod peer_tls;
pub(crate) mod reloading;
pub(crate) mod x509;
