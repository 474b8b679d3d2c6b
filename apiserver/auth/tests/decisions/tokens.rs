//! Tests of service account tokens and the TokenRequest API.

use std::collections::HashMap;
use std::sync::Arc;

use async_trait::async_trait;
use auth::{
    Authenticator, AuthnError, Credentials, ISSUER, LookupError, ObjectLookup, TokenError, TokenSigner,
};
use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use jiff::Timestamp;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

/// Objects by `resource/namespace/name`.
#[derive(Clone, Default)]
pub(crate) struct Objects(pub(crate) HashMap<String, Value>);

#[async_trait]
impl ObjectLookup for Objects {
    async fn lookup(
        &self,
        _group: &str,
        resource: &str,
        namespace: &str,
        name: &str,
    ) -> Result<Option<Arc<Value>>, LookupError> {
        Ok(self.0.get(&format!("{resource}/{namespace}/{name}")).cloned().map(Arc::new))
    }
}

pub(crate) fn at(seconds: i64) -> Timestamp {
    Timestamp::from_second(1_800_000_000 + seconds).expect("a time in range")
}

fn signer() -> TokenSigner {
    let key =
        rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a P-256 key").serialize_pem();
    TokenSigner::from_pem(key.as_bytes(), ISSUER, Vec::new()).expect("a signer")
}

#[test]
fn key_id_is_the_hash_of_the_public_key_as_in_kube_apiserver() {
    for algorithm in [&rcgen::PKCS_ECDSA_P256_SHA256, &rcgen::PKCS_RSA_SHA256] {
        let key = rcgen::KeyPair::generate_for(algorithm).expect("a key");
        let signer =
            TokenSigner::from_pem(key.serialize_pem().as_bytes(), ISSUER, Vec::new()).expect("a signer");
        let expected =
            URL_SAFE_NO_PAD.encode(Sha256::digest(rcgen::PublicKeyData::subject_public_key_info(&key)));
        assert_eq!(signer.jwks().keys[0].common.key_id, Some(expected));
    }
}

fn objects() -> Objects {
    let account = json!({"metadata": {"namespace": "dev", "name": "bot", "uid": "sa-1"}});
    let pod = json!({
        "metadata": {"namespace": "dev", "name": "web", "uid": "pod-1"},
        "spec": {"serviceAccountName": "bot", "nodeName": "n1"},
    });
    let node = json!({"metadata": {"name": "n1", "uid": "node-1"}});
    Objects(HashMap::from([
        ("serviceaccounts/dev/bot".to_owned(), account),
        ("pods/dev/web".to_owned(), pod),
        ("nodes//n1".to_owned(), node),
    ]))
}

async fn request(signer: &TokenSigner, objects: &Objects, spec: Value) -> Result<Value, String> {
    let account = &objects.0["serviceaccounts/dev/bot"];
    let response = signer.request_token(account, &json!({"spec": spec}), objects, at(0), "id-1").await;
    response.map_err(|e| format!("{} {}", e.code, e.message))
}

fn bound_to_pod(uid: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "Pod", "name": "web", "uid": uid})
}

async fn present(
    signer: &TokenSigner,
    objects: Objects,
    token: &str,
    now: Timestamp,
) -> Result<auth::UserInfo, AuthnError> {
    let authenticator = Authenticator::new(signer.verifier(), Arc::new(objects));
    let credentials = Credentials { bearer_token: Some(token), path: "/api", ..Default::default() };
    authenticator.authenticate(&credentials, now).await.map(|found| found.user)
}

fn token_of(response: &Value) -> &str {
    response["status"]["token"].as_str().expect("a token")
}

#[tokio::test]
async fn bound_token_identifies_account_pod_and_node() {
    let (signer, objects) = (signer(), objects());
    let spec = json!({"expirationSeconds": 3607, "boundObjectRef": bound_to_pod("pod-1")});
    let response = request(&signer, &objects, spec).await.expect("a token");
    assert_eq!(response["status"]["expirationTimestamp"], at(3607).to_string());
    let user = present(&signer, objects, token_of(&response), at(10)).await.expect("accepted");
    assert_eq!(
        serde_json::to_value(user).expect("JSON"),
        json!({
            "username": "system:serviceaccount:dev:bot",
            "uid": "sa-1",
            "groups": ["system:serviceaccounts", "system:serviceaccounts:dev", "system:authenticated"],
            "extra": {
                "authentication.kubernetes.io/pod-name": ["web"],
                "authentication.kubernetes.io/pod-uid": ["pod-1"],
                "authentication.kubernetes.io/node-name": ["n1"],
                "authentication.kubernetes.io/node-uid": ["node-1"],
                "authentication.kubernetes.io/credential-id": ["JTI=id-1"],
            },
        })
    );
}

#[tokio::test]
async fn invalid_tokens_are_rejected_with_the_cause() {
    let (signer, stored) = (signer(), objects());
    let spec = json!({"expirationSeconds": 600, "boundObjectRef": bound_to_pod("pod-1")});
    let response = request(&signer, &stored, spec).await.expect("a token");
    let token = token_of(&response).to_owned();
    let check = async |objects: Objects, now: Timestamp, expected: TokenError| {
        let error = present(&signer, objects, &token, now).await.expect_err("rejected");
        assert!(matches!(&error, AuthnError::ServiceAccount(found) if *found == expected), "{error:?}");
    };
    check(stored.clone(), at(600), TokenError::Expired).await;
    check(stored.clone(), at(-1), TokenError::NotYetValid).await;

    let mut deleted = stored.clone();
    deleted.0.remove("pods/dev/web");
    check(deleted, at(1), TokenError::Invalidated).await;
    let mut recreated = stored.clone();
    recreated.0.get_mut("serviceaccounts/dev/bot").expect("the object exists")["metadata"]["uid"] =
        json!("sa-2");
    check(recreated, at(1), TokenError::Invalidated).await;
    let mut terminating = stored.clone();
    terminating.0.get_mut("pods/dev/web").expect("the object exists")["metadata"]["deletionTimestamp"] =
        json!(at(1).to_string());
    assert!(
        present(&signer, terminating.clone(), &token, at(60)).await.is_ok(),
        "the token stays valid during the deletion leeway"
    );
    check(terminating, at(61), TokenError::Invalidated).await;

    let other = self::signer();
    let error = present(&other, stored.clone(), &token, at(1)).await.expect_err("another key");
    assert_eq!((error.code(), error.to_string().as_str()), (401, "invalid bearer token"));
    let mut changed = token.clone().into_bytes();
    let middle = changed.len() / 2;
    changed[middle] = if changed[middle] == b'A' { b'B' } else { b'A' };
    let changed = String::from_utf8(changed).expect("ASCII");
    assert!(present(&signer, stored, &changed, at(1)).await.is_err());
}

#[tokio::test]
async fn audiences_separate_tokens() {
    let (signer, objects) = (signer(), objects());
    let response = request(&signer, &objects, json!({"audiences": ["vault"]})).await.expect("a token");
    let token = token_of(&response);
    let error = present(&signer, objects.clone(), token, at(1)).await.expect_err("not for the API server");
    assert_eq!(
        error.to_string(),
        format!(r#"token audiences ["vault"] is invalid for the target audiences [{ISSUER:?}]"#)
    );
    let authenticator = Authenticator::new(signer.verifier(), Arc::new(objects));
    let review = json!({"spec": {"token": token, "audiences": ["vault", "x"]}});
    let review = auth::reviews::token_review(&review, &authenticator, at(1)).await.expect("a review");
    assert_eq!(review["status"]["authenticated"], true);
    assert_eq!(review["status"]["audiences"], json!(["vault"]));
}

#[tokio::test]
async fn token_requests_are_checked() {
    let (signer, objects) = (signer(), objects());
    for (spec, message) in [
        (
            json!({"expirationSeconds": 5}),
            "422 TokenRequest.authentication.k8s.io \"\" is invalid: spec.expirationSeconds: Invalid value: 5: may not \
             specify a duration less than 10 minutes",
        ),
        (
            json!({"boundObjectRef": bound_to_pod("pod-0")}),
            "409 Operation cannot be fulfilled on Pod \"web\": the UID in the bound object reference (pod-0) does not \
             match the UID in record. The object might have been deleted and then recreated",
        ),
        (
            json!({"boundObjectRef": {"apiVersion": "v1", "kind": "Pod", "name": "no"}}),
            "404 pods \"no\" not found",
        ),
        (
            json!({"boundObjectRef": {"apiVersion": "v1", "kind": "Service", "name": "no"}}),
            "400 cannot bind token to object of type v1, Kind=Service",
        ),
    ] {
        assert_eq!(request(&signer, &objects, spec).await, Err(message.to_owned()));
    }
}

#[tokio::test]
async fn secret_token_is_valid_while_the_secret_contains_it() {
    let (signer, mut objects) = (signer(), objects());
    let mut secret = json!({
        "metadata": {"namespace": "dev", "name": "kept", "uid": "secret-1"},
        "type": "kubernetes.io/service-account-token",
    });
    objects.0.insert("secrets/dev/kept".to_owned(), secret.clone());
    let bound = json!({"apiVersion": "v1", "kind": "Secret", "name": "kept", "uid": "secret-1"});
    let spec = json!({"expirationSeconds": 1_i64 << 32, "boundObjectRef": bound});
    let response = request(&signer, &objects, spec).await.expect("a token");
    let rejected = present(&signer, objects.clone(), token_of(&response), at(1)).await;
    assert!(rejected.is_err(), "the Secret holds no token yet");

    secret["data"] = json!({"token": STANDARD.encode(token_of(&response))});
    objects.0.insert("secrets/dev/kept".to_owned(), secret);
    let years = 100 * 365 * 24 * 3600;
    let user = present(&signer, objects.clone(), token_of(&response), at(years)).await.expect("accepted");
    assert_eq!(user.name, "system:serviceaccount:dev:bot");
    objects.0.remove("secrets/dev/kept");
    assert!(present(&signer, objects, token_of(&response), at(1)).await.is_err(), "the Secret was deleted");
}
