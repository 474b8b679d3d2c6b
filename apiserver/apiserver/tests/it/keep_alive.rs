//! Reuse of HTTP/1 connections.

use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::api::Api;

#[tokio::test]
async fn rejection_before_the_body_is_read_keeps_the_connection_or_announces_its_end() {
    let api = Api::start().await;
    let mut roots = rustls::RootCertStore::empty();
    roots.add(api.certificate.clone()).expect("a root");
    let config =
        rustls::ClientConfig::builder_with_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()))
            .with_safe_default_protocol_versions()
            .expect("versions")
            .with_root_certificates(roots)
            .with_no_client_auth();
    let tcp = tokio::net::TcpStream::connect(api.server.addresses()[0]).await.expect("a connection");
    let connector = tokio_rustls::TlsConnector::from(Arc::new(config));
    let mut tls = connector.connect("localhost".try_into().expect("a name"), tcp).await.expect("a handshake");
    let head = "POST /api/v1/nodes HTTP/1.1\r\nhost: localhost\r\ncontent-length: 2\r\n\r\n";
    tls.write_all(head.as_bytes()).await.expect("sent");
    tokio::time::sleep(Duration::from_millis(50)).await;
    // The body of the second request never arrives. The first may be too late as well on a loaded machine.
    let _ = tls.write_all(format!("{{}}{head}").as_bytes()).await;
    let mut responses = Vec::new();
    let _ = tls.read_to_end(&mut responses).await;
    let responses = String::from_utf8_lossy(&responses);
    let last = responses.rsplit("HTTP/1.1 ").next().unwrap_or_default();
    assert!(last.contains("connection: close"), "{responses}");
}
