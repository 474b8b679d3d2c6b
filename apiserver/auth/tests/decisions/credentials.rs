//! Tests of client certificates, bootstrap tokens, join tokens and impersonation.

use std::collections::HashMap;
use std::sync::Arc;

use auth::{
    Authenticator, BootstrapToken, CertificateError, ClientCertificate, Credentials, Decision, ISSUER,
    Impersonation, JoinToken, TokenSigner, UserInfo,
};
use jiff::Timestamp;
use serde_json::Value;

use crate::tokens::{Objects, at};
use crate::{cluster, decide};

fn certificate(name: Option<&str>, organizations: &[&str]) -> Vec<u8> {
    let key = rcgen::KeyPair::generate().expect("a key");
    let mut params = rcgen::CertificateParams::default();
    params.distinguished_name = rcgen::DistinguishedName::new();
    if let Some(name) = name {
        params.distinguished_name.push(rcgen::DnType::CommonName, name);
    }
    for organization in organizations {
        params.distinguished_name.push(rcgen::DnType::OrganizationName, *organization);
    }
    params.self_signed(&key).expect("a certificate").der().to_vec()
}

#[test]
fn certificate_subject_maps_to_user_and_groups() {
    let jane = ClientCertificate::read(&certificate(Some("jane"), &["ops"]));
    assert_eq!(jane.user(at(0)), Ok(UserInfo::new("jane", ["ops"])));
    let late = Timestamp::from_second(99_999_999_999).expect("a time");
    assert_eq!(jane.user(late), Err(CertificateError::NotValidNow(late)));
    let unnamed = ClientCertificate::read(&certificate(None, &["ops"]));
    assert_eq!(unnamed.user(at(0)), Err(CertificateError::NoCommonName));
    let malformed = ClientCertificate::read(b"no certificate").user(at(0));
    assert!(matches!(malformed, Err(CertificateError::Malformed(_))));
}

fn bootstrap(text: &str) -> BootstrapToken {
    text.parse().expect("a bootstrap token")
}

async fn authenticate(secret: Option<Value>, credentials: Credentials<'_>) -> Result<UserInfo, String> {
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key").serialize_pem();
    let signer = TokenSigner::from_pem(key.as_bytes(), ISSUER, Vec::new()).expect("a signer");
    let stored = secret.map(|s| ("secrets/kube-system/bootstrap-token-abcdef".to_owned(), s));
    let objects = Arc::new(Objects(HashMap::from_iter(stored)));
    let authenticator = Authenticator::new(signer.verifier(), objects);
    authenticator.authenticate(&credentials, at(0)).await.map(|f| f.user).map_err(|e| e.to_string())
}

#[tokio::test]
async fn bootstrap_token_errors_name_the_cause() {
    let right = bootstrap("abcdef.0123456789abcdef");
    let token = |text| Credentials { bearer_token: Some(text), path: "/", ..Default::default() };
    let good = Some(right.to_secret(Some(at(60)), "a worker"));
    assert_eq!(
        authenticate(good.clone(), token("abcdef.0123456789abcdef")).await,
        Ok(UserInfo::new("system:bootstrap:abcdef", ["system:bootstrappers", "system:authenticated"]))
    );
    for (secret, text, part) in [
        (good.clone(), "abcdef.0123456789abcdee", "invalid secret for bootstrap token"),
        (None, "abcdef.0123456789abcdef", "bootstrap token \"abcdef\" not found"),
        (
            Some(right.to_secret(Some(at(0)), "")),
            "abcdef.0123456789abcdef",
            "\"abcdef\" expired at 2027-01-15",
        ),
        (good, "nonsense", "invalid bearer token"),
    ] {
        let error = authenticate(secret, token(text)).await.expect_err("rejected");
        assert!(error.contains(part), "{error}");
    }
}

#[tokio::test]
async fn anonymous_access_is_limited_to_public_paths() {
    for path in ["/livez", "/livez/ping", "/readyz", "/healthz", "/version", "/xebec/v1/leader"] {
        let found = authenticate(None, Credentials { path, ..Default::default() }).await;
        assert_eq!(found, Ok(UserInfo::anonymous()), "{path}");
    }
    for path in ["/api", "/livezz", "/xebec/v1/join", "/metrics"] {
        let found = authenticate(None, Credentials { path, ..Default::default() }).await;
        assert_eq!(found, Err("Unauthorized".to_owned()), "{path}");
    }
}

#[test]
fn join_token_round_trips_and_reports_malformed_input() {
    let token = JoinToken::new(b"the CA", bootstrap("abcdef.0123456789abcdef"));
    let text = token.to_string();
    assert_eq!(text.parse(), Ok(token.clone()));
    assert_eq!(token.check_ca(b"the CA"), Ok(()));
    let error = token.check_ca(b"another").expect_err("another CA").to_string();
    assert!(error.contains("the token belongs to another cluster"), "{error}");
    for (text, part) in [
        ("abcdef.0123456789abcdef".to_owned(), "2 parts instead of 4"),
        (text.replace("xebec1", "xebec9"), "does not begin with xebec1"),
        (text.replace(".abcdef.", ".ABC."), "last two parts"),
        (format!("xebec1.+{}", &text["xebec1.0".len()..]), "not 64 hex digits"),
    ] {
        let error = text.parse::<JoinToken>().expect_err("malformed").to_string();
        assert!(error.contains(part), "{text}: {error}");
    }
}

#[test]
fn impersonation_needs_the_permission_for_each_part() {
    let authorizer = cluster(&[]);
    let authorize = |a: &auth::Attributes<'_>| authorizer.authorize(a);
    let wanted =
        |headers: &[(&'static str, &'static str)]| Impersonation::from_headers(headers.iter().copied());
    let admin = UserInfo::new("admin", ["system:masters"]);
    let headers =
        [("Impersonate-User", "jane"), ("Impersonate-Group", "ops"), ("Impersonate-Extra-a%2fb", "c")];
    let jane = wanted(&headers).expect("headers").expect("an impersonation");
    let user = jane.resolve(&admin, authorize).expect("allowed");
    assert_eq!(
        (user.name.as_str(), user.groups),
        ("jane", vec!["ops".into(), "system:authenticated".into()])
    );
    assert_eq!(user.extra["a/b"], ["c"]);
    let error = jane.resolve(&UserInfo::new("bob", ["dev"]), authorize).expect_err("rejected");
    assert_eq!(
        error.message,
        "users \"jane\" is forbidden: User \"bob\" cannot impersonate resource \"users\" in API group \"\" at the \
         cluster scope"
    );
    assert_eq!(wanted(&[("Accept", "x")]), Ok(None));
    assert_eq!(wanted(&[("Impersonate-Group", "ops")]).map_err(|e| e.code), Err(400));
    let account = wanted(&[("Impersonate-User", "system:serviceaccount:dev:bot")]).expect("headers");
    let user = account.expect("an impersonation").resolve(&admin, authorize).expect("allowed");
    assert_eq!(user.groups, ["system:serviceaccounts", "system:serviceaccounts:dev", "system:authenticated"]);
    assert!(matches!(decide(&authorizer, &admin, "get core/pods a/b"), Decision::Allow(_)));
}
