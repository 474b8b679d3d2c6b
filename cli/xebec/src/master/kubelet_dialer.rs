//! Mutual TLS connections from the API server to kubelets. The kubelet's certificate must match the node
//! name. The upstream counterpart is `pkg/kubelet/client`.

use std::io;
use std::sync::Arc;

use anyhow::{Context, Result};
use apiserver::{NodeAddress, NodeDialer, NodeStream};
use async_trait::async_trait;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use crate::pki::x509::CertKeyPair;

/// A TLS dialer for kubelet connections (logs, exec and port-forward).
pub(crate) struct KubeletDialer {
    tls: TlsConnector,
}

impl KubeletDialer {
    /// Creates a dialer from the master's kubelet client certificate and the cluster CA, both PEM-encoded.
    pub(crate) fn new(pair: &CertKeyPair, ca: &str) -> Result<KubeletDialer> {
        let mut roots = RootCertStore::empty();
        for cert in CertificateDer::pem_slice_iter(ca.as_bytes()) {
            roots.add(cert.context("invalid PEM in the CA certificate")?)?;
        }
        let chain = CertificateDer::pem_slice_iter(pair.cert.as_bytes()).collect::<Result<Vec<_>, _>>()?;
        let key = PrivateKeyDer::from_pem_slice(pair.key.as_bytes())?;
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let config = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_client_auth_cert(chain, key)?;
        Ok(KubeletDialer { tls: TlsConnector::from(Arc::new(config)) })
    }
}

#[async_trait]
impl NodeDialer for KubeletDialer {
    async fn dial(&self, address: &NodeAddress) -> io::Result<Box<dyn NodeStream>> {
        let name = ServerName::try_from(address.node.clone()).map_err(io::Error::other)?;
        let tcp = TcpStream::connect((address.host.as_str(), address.port)).await?;
        tcp.set_nodelay(true)?;
        Ok(Box::new(self.tls.connect(name, tcp).await?))
    }
}
