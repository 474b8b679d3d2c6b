//! Mutual TLS connections from the API server to kubelets. The kubelet's certificate must match the node
//! name. The upstream counterpart is `pkg/kubelet/client`.

use std::io;
use std::sync::Arc;

use anyhow::{Context, Result};
use apiserver::{NodeAddress, NodeDialer, NodeStream};
use async_trait::async_trait;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use crate::pki::dynamic_certificate::DynamicCertificate;

/// A TLS dialer for kubelet connections (logs, exec and port-forward).
pub(crate) struct KubeletDialer {
    tls: TlsConnector,
}

impl KubeletDialer {
    /// Creates a dialer from the master's kubelet client certificate and the PEM-encoded cluster CA.
    pub(crate) fn new(certificate: Arc<DynamicCertificate>, ca: &str) -> Result<KubeletDialer> {
        let mut roots = RootCertStore::empty();
        for cert in CertificateDer::pem_slice_iter(ca.as_bytes()) {
            roots.add(cert.context("invalid PEM in the CA certificate")?)?;
        }
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let config = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_client_cert_resolver(certificate);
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
