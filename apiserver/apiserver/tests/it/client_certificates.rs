//! Client certificates over real TLS connections.

use std::sync::Arc;

use http_body_util::{BodyExt, Full};
use hyper_util::rt::TokioIo;
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, PublicKeyData, SigningKey};
use rustls::SupportedProtocolVersion;
use rustls::pki_types::CertificateDer;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::{TLS12, TLS13};
use serde_json::{Value, json};

use crate::api::Api;

fn der(tag: u8, parts: &[&[u8]]) -> Vec<u8> {
    let content = parts.concat();
    let length = match u16::try_from(content.len()).expect("a short value").to_be_bytes() {
        [0, low @ ..128] => vec![low],
        [0, low] => vec![0x81, low],
        [high, low] => vec![0x82, high, low],
    };
    [vec![tag], length, content].concat()
}

/// Builds a version 1 certificate for `/O=dev/O=ops/CN=jo` from the issuer `/CN=ca`, which `rcgen` cannot.
fn version_one(key: &KeyPair, ca: &KeyPair, expiry: &[u8]) -> Vec<u8> {
    let part = |kind: u8, text: &str| {
        der(0x31, &[&der(0x30, &[&[6, 3, 0x55, 4, kind], &der(0x0c, &[text.as_bytes()])])])
    };
    let ecdsa_with_sha256 = der(0x30, &[&[6, 8, 0x2a, 0x86, 0x48, 0xce, 0x3d, 4, 3, 2]]);
    let signed = der(
        0x30,
        &[
            &[2, 1, 1],
            &ecdsa_with_sha256,
            &der(0x30, &[&part(3, "ca")]),
            &der(0x30, &[&der(0x17, &[b"200101000000Z"]), &der(0x18, &[expiry])]),
            &der(0x30, &[&part(10, "dev"), &part(10, "ops"), &part(3, "jo")]),
            &key.subject_public_key_info(),
        ],
    );
    der(0x30, &[&signed, &ecdsa_with_sha256, &der(3, &[&[0], &ca.sign(&signed).expect("a signature")])])
}

fn named(name: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    params
}

/// Returns the user that the server sees, the status code of a failure, or `None` if the connection fails.
async fn whoami(
    api: &Api,
    version: &'static SupportedProtocolVersion,
    certificate: &[u8],
    key: &KeyPair,
) -> Option<Value> {
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let key = provider
        .key_provider
        .load_private_key(key.serialize_der().try_into().expect("a key"))
        .expect("a key");
    let identity = CertifiedKey::new(vec![CertificateDer::from(certificate.to_vec())], key);
    let mut roots = rustls::RootCertStore::empty();
    roots.add(api.certificate.clone()).expect("a root");
    let config = rustls::ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[version])
        .expect("a version")
        .with_root_certificates(roots)
        .with_client_cert_resolver(Arc::new(SingleCertAndKey::from(identity)));
    let tcp = tokio::net::TcpStream::connect(api.server.addresses()[0]).await.expect("a connection");
    let name = "localhost".try_into().expect("a name");
    let tls = tokio_rustls::TlsConnector::from(Arc::new(config)).connect(name, tcp).await.ok()?;
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(tls)).await.ok()?;
    let request = http::Request::post("/apis/authentication.k8s.io/v1/selfsubjectreviews")
        .header("host", "localhost")
        .body(Full::<bytes::Bytes>::from("{}"))
        .expect("a request");
    let exchange = async move { sender.send_request(request).await.ok()?.into_body().collect().await.ok() };
    let body: Value =
        serde_json::from_slice(&tokio::join!(exchange, connection).0?.to_bytes()).expect("JSON");
    Some(body.get("code").unwrap_or(&body["status"]["userInfo"]).clone())
}

#[tokio::test]
async fn only_valid_certificates_of_either_version_identify_a_user() {
    let [ca_key, foreign, key] =
        [(); 3].map(|()| KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key"));
    let mut ca = named("ca");
    ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let root = ca.self_signed(&ca_key).expect("a CA").der().clone();
    let api = Api::configured(|config| config.tls.client_authorities = vec![root]).await;
    let version_three = |signer: &KeyPair, expiry: i32| {
        let mut params = named("al");
        params.not_after = rcgen::date_time_ymd(expiry, 1, 1);
        params.signed_by(&key, &Issuer::from_params(&ca, signer)).expect("a certificate").der().to_vec()
    };
    let (future, past) = (b"29990101000000Z", b"20210101000000Z");
    let jo = json!({"username": "jo", "groups": ["dev", "ops", "system:authenticated"]});
    let al = json!({"username": "al", "groups": ["system:authenticated"]});
    let valid = version_one(&key, &ca_key, future);
    crate::api::eventually("the default roles", async || {
        whoami(&api, &TLS13, &valid, &key).await != Some(json!(403))
    })
    .await;
    for version in [&TLS12, &TLS13] {
        for (certificate, expected) in [
            (valid.clone(), &jo),
            (version_one(&key, &ca_key, past), &json!(401)),
            (version_one(&key, &foreign, future), &json!(401)),
            (version_three(&ca_key, 2999), &al),
            (version_three(&ca_key, 2021), &json!(401)),
            (version_three(&foreign, 2999), &json!(401)),
        ] {
            assert_eq!(whoami(&api, version, &certificate, &key).await.as_ref(), Some(expected));
            assert_eq!(whoami(&api, version, &certificate, &foreign).await, None, "the client lacks the key");
        }
    }
}
