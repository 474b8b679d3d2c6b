//! ID tokens shaped like those of Dex and Keycloak.

use auth::{TokenAuthenticator, UserInfo};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use identity::{Oidc, OidcFlags};
use jsonwebtoken::jwk::Jwk;
use jsonwebtoken::{Algorithm, EncodingKey, Header};
use serde_json::{Value, json};

use crate::{Server, at};

struct Signer {
    header: Header,
    key: EncodingKey,
}

impl Signer {
    fn new(id: &str, algorithm: Algorithm) -> Signer {
        let pem = |kind| rcgen::KeyPair::generate_for(kind).expect("a key").serialize_pem();
        let key = match algorithm {
            Algorithm::RS256 => EncodingKey::from_rsa_pem(pem(&rcgen::PKCS_RSA_SHA256).as_bytes()),
            _ => EncodingKey::from_ec_pem(pem(&rcgen::PKCS_ECDSA_P256_SHA256).as_bytes()),
        };
        let mut header = Header::new(algorithm);
        header.kid = Some(id.to_owned());
        Signer { header, key: key.expect("a key") }
    }

    /// Publishes this key, and no other signing key, as the issuer at `path`.
    fn publish(&self, server: &Server, path: &str) -> String {
        let mut jwk = json!(Jwk::from_encoding_key(&self.key, self.header.alg).expect("a JWK"));
        jwk["kid"] = json!(self.header.kid);
        let url = format!("{}{path}", server.url);
        let encryption = json!({"kty": "RSA", "use": "enc", "alg": "RSA-OAEP", "n": "AQAB", "e": "AQAB"});
        server.set(&format!("{path}/keys"), json!({"keys": [encryption, jwk]}));
        server.set(
            &format!("{path}/.well-known/openid-configuration"),
            json!({"issuer": url, "jwks_uri": format!("{url}/keys")}),
        );
        url
    }

    fn sign(&self, claims: &Value) -> String {
        jsonwebtoken::encode(&self.header, claims, &self.key).expect("a token")
    }
}

fn dex_claims(issuer: &str) -> Value {
    json!({
        "iss": issuer, "sub": "CgVhZG1pbhIFbG9jYWw", "aud": "kubernetes", "exp": at(3600).as_second(),
        "email": "jo@example.com", "email_verified": true, "groups": ["dev", "ops"],
    })
}

fn with(claims: &Value, name: &str, value: Value) -> Value {
    let mut claims = claims.clone();
    claims[name] = value;
    claims
}

fn config(jwt: Value) -> String {
    json!({"apiVersion": "apiserver.config.k8s.io/v1", "kind": "AuthenticationConfiguration", "jwt": jwt})
        .to_string()
}

fn by_subject(server: &Server, url: &str, prefix: &str) -> Value {
    json!({
        "issuer": {"url": url, "audiences": ["kubernetes"], "certificateAuthority": server.ca},
        "claimMappings": {"username": {"claim": "sub", "prefix": prefix}},
    })
}

async fn user(oidc: &Oidc, token: &str, seconds: i64) -> Result<Option<UserInfo>, String> {
    Ok(oidc
        .authenticate(token, &[], at(seconds))
        .await
        .map_err(|error| error.to_string())?
        .map(|found| found.user))
}

#[tokio::test]
async fn flags_accept_dex_tokens_and_reject_forgeries() {
    let (server, signer) = (Server::start().await, Signer::new("a", Algorithm::RS256));
    let url = signer.publish(&server, "/dex");
    let oidc = Oidc::from_flags(OidcFlags {
        issuer_url: url.clone(),
        client_id: "kubernetes".to_owned(),
        ca_pem: server.ca.clone(),
        username_claim: "email".to_owned(),
        groups_claim: "groups".to_owned(),
        groups_prefix: "dex:".to_owned(),
        signing_algorithms: vec!["RS256".to_owned()],
        ..OidcFlags::default()
    })
    .expect("valid flags");
    let claims = dex_claims(&url);
    let token = signer.sign(&claims);
    assert_eq!(
        user(&oidc, &token, 0).await,
        Ok(Some(UserInfo::new("jo@example.com", ["dex:dev", "dex:ops"])))
    );
    assert_eq!(oidc.authenticate(&token, &["vault".to_owned()], at(0)).await.ok(), Some(None));
    assert_eq!(
        user(&oidc, &signer.sign(&with(&claims, "iss", json!("https://other"))), 0).await.ok(),
        Some(None)
    );

    let payload = URL_SAFE_NO_PAD.encode(with(&claims, "email", json!("root@example.com")).to_string());
    let parts: Vec<&str> = token.split('.').collect();
    let secret = EncodingKey::from_secret(b"AQAB").expect("a secret that is not empty");
    let symmetric = jsonwebtoken::encode(&Header::default(), &claims, &secret);
    for (token, reason) in [
        (signer.sign(&with(&claims, "aud", json!(["other"]))), "expected audience"),
        (signer.sign(&with(&claims, "exp", json!(at(-1).as_second()))), "expired"),
        (signer.sign(&with(&claims, "exp", Value::Null)), "expired"),
        (signer.sign(&with(&claims, "nbf", json!(at(301).as_second()))), "not valid yet"),
        (signer.sign(&with(&claims, "email_verified", json!(false))), "email not verified"),
        (signer.sign(&with(&claims, "groups", json!([1]))), "list of strings"),
        (format!("{}.{payload}.{}", parts[0], parts[2]), "failed to verify signature"),
        (format!("{}.{payload}.", URL_SAFE_NO_PAD.encode(r#"{"alg":"none"}"#)), "malformed"),
        (symmetric.expect("a token"), "unsupported algorithm"),
    ] {
        let error = user(&oidc, &token, 0).await.expect_err(reason);
        assert!(error.contains(reason), "{error}");
    }
    assert_eq!(server.requests().len(), 2, "one discovery and one key request");
}

#[tokio::test]
async fn expressions_map_and_validate_keycloak_tokens_next_to_another_issuer() {
    let server = Server::start().await;
    let [dex, keycloak] = [(); 2].map(|()| Signer::new("a", Algorithm::ES256));
    let (dex_url, url) = (dex.publish(&server, "/dex"), keycloak.publish(&server, "/realms/corp"));
    let oidc = Oidc::from_config(&config(json!([by_subject(&server, &dex_url, "dex:"), {
        "issuer": {"url": url, "audiences": ["a", "kubernetes"], "audienceMatchPolicy": "MatchAny", "certificateAuthority": server.ca},
        "claimValidationRules": [{"claim": "typ", "requiredValue": "ID"}, {"expression": "claims.acr == '1'", "message": "log in again"}],
        "claimMappings": {
            "username": {"expression": "claims.preferred_username"},
            "groups": {"expression": "claims.realm_access.roles.map(role, 'corp:' + role)"},
            "uid": {"claim": "sub"},
            "extra": [{"key": "example.com/client", "valueExpression": "claims.azp"}],
        },
        "userValidationRules": [{"expression": "!user.username.startsWith('system:')", "message": "reserved"}],
    }])))
    .expect("a valid configuration");
    let claims = json!({
        "iss": url, "sub": "f3a1", "aud": ["account", "kubernetes"], "exp": at(300).as_second(), "jti": "7", "typ": "ID",
        "azp": "cli", "acr": "1", "preferred_username": "jo", "realm_access": {"roles": ["admin"]},
    });
    let extra =
        json!({"authentication.kubernetes.io/credential-id": ["JTI=7"], "example.com/client": ["cli"]});
    assert_eq!(
        json!(user(&oidc, &keycloak.sign(&claims), 0).await.expect("a user")),
        json!({"username": "jo", "uid": "f3a1", "groups": ["corp:admin"], "extra": extra})
    );
    assert!(matches!(user(&oidc, &dex.sign(&dex_claims(&dex_url)), 0).await, Ok(Some(_))));
    for (token, reason) in [
        (dex.sign(&claims), "failed to verify signature"),
        (keycloak.sign(&with(&claims, "typ", json!("Refresh"))), "required claim typ"),
        (keycloak.sign(&with(&claims, "acr", json!("0"))), "log in again"),
        (keycloak.sign(&with(&claims, "preferred_username", json!("system:admin"))), "reserved"),
        (keycloak.sign(&with(&claims, "preferred_username", json!(""))), "empty username"),
    ] {
        let error = user(&oidc, &token, 0).await.expect_err(reason);
        assert!(error.contains(reason), "{error}");
    }
}

#[tokio::test]
async fn keys_rotate_and_survive_an_outage_and_a_reload() {
    let server = Server::start().await;
    let [old, new] = ["old", "new"].map(|id| Signer::new(id, Algorithm::ES256));
    let url = old.publish(&server, "");
    let oidc =
        Oidc::from_config(&config(json!([by_subject(&server, &url, "")]))).expect("a valid configuration");
    let claims = with(&dex_claims(&url), "sub", json!("jo"));
    let name = async |signer: &Signer, seconds| {
        user(&oidc, &signer.sign(&claims), seconds).await.ok().flatten().map(|user| user.name)
    };
    assert_eq!(name(&old, 0).await.as_deref(), Some("jo"));
    new.publish(&server, "");
    assert_eq!(name(&new, 5).await.as_deref(), Some("jo"));
    assert_eq!(name(&old, 5).await, None);

    server.fail();
    assert!(oidc.reload("kind: Other").is_err());
    assert_eq!(name(&new, 1000).await.as_deref(), Some("jo"));
    oidc.reload(&config(json!([by_subject(&server, &url, "x:")]))).expect("a valid configuration");
    assert_eq!(name(&new, 1000).await.as_deref(), Some("x:jo"));
    oidc.reload(&config(json!([]))).expect("a valid configuration");
    assert_eq!(name(&new, 1000).await, None);
}

#[test]
fn invalid_configurations_name_the_field() {
    let valid = json!({"issuer": {"url": "https://a", "audiences": ["k"]}, "claimMappings": {"username": {"claim": "sub", "prefix": ""}}});
    assert!(Oidc::from_config(&config(json!([valid]))).is_ok());
    for (pointer, value, expected) in [
        ("/issuer/url", json!("http://a"), "jwt[0]: issuer: url: URL scheme must be https"),
        ("/issuer/audiences", json!(["a", "b"]), "must be MatchAny"),
        ("/claimMappings/username", json!({"claim": "sub"}), "prefix is required"),
        ("/claimMappings/username", json!({"expression": "claims.email"}), "email_verified"),
        ("/claimMappings/username", json!({"expression": "claims."}), "claimMappings.username: "),
        ("/claimMappings/username", json!({"clam": "sub"}), "unknown field `clam`"),
    ] {
        let mut jwt = valid.clone();
        *jwt.pointer_mut(pointer).expect("a field") = value;
        let error = Oidc::from_config(&config(json!([jwt]))).err().expect(expected).to_string();
        assert!(error.contains(expected), "{error}");
    }
}
