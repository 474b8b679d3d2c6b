//! Token and authorization webhooks.

use auth::{Attributes, AuthorizerChain, Decision, ResourceTarget, Target, TokenAuthenticator, UserInfo};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use identity::{Authorizers, ReviewVersion, TokenWebhook};
use jiff::SignedDuration;
use serde_json::json;
use tempfile::NamedTempFile;

use crate::{Server, at};

const TTL: SignedDuration = SignedDuration::from_secs(60);

fn kubeconfig(server: &Server) -> NamedTempFile {
    let cluster = json!({"server": format!("{}/review", server.url), "certificate-authority-data": STANDARD.encode(&server.ca)});
    let content = json!({
        "apiVersion": "v1", "kind": "Config", "current-context": "w",
        "clusters": [{"name": "w", "cluster": cluster}],
        "users": [{"name": "w", "user": {"token": "t"}}],
        "contexts": [{"name": "w", "context": {"cluster": "w", "user": "w"}}],
    });
    let file = NamedTempFile::new().expect("a file");
    std::fs::write(file.path(), content.to_string()).expect("write the kubeconfig");
    file
}

async fn decide(
    chain: &Authorizers,
    user: &UserInfo,
    resource: &str,
    built_in: Decision,
    seconds: i64,
) -> Decision {
    let target = Target::Resource(ResourceTarget { resource, ..ResourceTarget::default() });
    chain.authorize(&Attributes { user, verb: "get", target }, built_in, at(seconds)).await
}

#[tokio::test]
async fn token_reviews_are_cached_and_failures_are_not() {
    let server = Server::start().await;
    let webhook =
        TokenWebhook::new(kubeconfig(&server).path(), ReviewVersion::V1, TTL).await.expect("a webhook");
    assert!(webhook.authenticate("t", &[], at(0)).await.is_err());
    server.set(
        "/review",
        json!({"status": {"authenticated": true, "user": {"username": "jo", "groups": null}}}),
    );
    for seconds in [0, 59] {
        let found = webhook.authenticate("t", &[], at(seconds)).await.expect("a response");
        assert_eq!(found.expect("a user").user.name, "jo");
    }
    assert_eq!(server.requests().len(), 2);
    assert_eq!(server.requests()[1]["spec"]["token"], "t");
    assert_eq!(webhook.authenticate("t", &["vault".to_owned()], at(0)).await.ok(), Some(None));
    server.set("/review", json!({"status": {"authenticated": false, "user": {"username": "jo"}}}));
    assert_eq!(webhook.authenticate("t", &[], at(60)).await.ok(), Some(None));
    let reviews = server.requests().len();
    webhook.authenticate("t", &[], at(0)).await.expect("a response");
    assert_eq!(server.requests().len(), reviews + 1, "the clock has moved back");
}

#[tokio::test]
async fn webhook_after_rbac_decides_only_what_rbac_does_not() {
    let (server, jo) = (Server::start().await, UserInfo::new("jo", ["dev"]));
    let chain = Authorizers::with_webhook(kubeconfig(&server).path(), ReviewVersion::V1Beta1, TTL, TTL)
        .await
        .expect("a chain");
    let undecided = || Decision::NoOpinion(String::new());
    server.set("/review", json!({"status": {"allowed": true}}));
    assert!(decide(&chain, &jo, "pods", Decision::Allow(String::new()), 0).await.allowed());
    assert!(server.requests().is_empty());
    assert!(decide(&chain, &jo, "pods", undecided(), 0).await.allowed());
    assert_eq!(server.requests()[0]["spec"]["group"], json!(["dev"]));
    server.fail();
    assert!(decide(&chain, &jo, "pods", undecided(), 59).await.allowed());
    assert!(!decide(&chain, &jo, "secrets", undecided(), 59).await.allowed());
    assert!(!decide(&chain, &jo, "pods", undecided(), 60).await.allowed());
}

#[tokio::test]
async fn webhook_before_rbac_denies_matching_requests_and_fails_closed() {
    let (server, jo) = (Server::start().await, UserInfo::new("jo", ["dev"]));
    let file = kubeconfig(&server);
    let webhook = json!({"type": "Webhook", "name": "guard", "webhook": {
        "timeout": "30s", "unauthorizedTTL": "1m30s", "subjectAccessReviewVersion": "v1", "failurePolicy": "Deny",
        "connectionInfo": {"type": "KubeConfigFile", "kubeConfigFile": file.path()},
        "matchConditionSubjectAccessReviewVersion": "v1",
        "matchConditions": [{"expression": "request.resourceAttributes.resource == 'secrets'"}],
    }});
    let config = |authorizers| {
        json!({"apiVersion": "apiserver.config.k8s.io/v1", "kind": "AuthorizationConfiguration", "authorizers": authorizers}).to_string()
    };
    assert!(Authorizers::from_config(&config(json!([webhook]))).await.is_err());
    let complete =
        config(json!([webhook, {"type": "Node", "name": "node"}, {"type": "RBAC", "name": "rbac"}]));
    let chain = Authorizers::from_config(&complete).await.expect("a chain");
    let allow = || Decision::Allow(String::new());
    assert!(decide(&chain, &jo, "pods", allow(), 0).await.allowed());
    assert!(decide(&chain, &UserInfo::new("root", [auth::MASTERS]), "secrets", allow(), 0).await.allowed());
    assert!(server.requests().is_empty());
    assert!(matches!(decide(&chain, &jo, "secrets", allow(), 0).await, Decision::Deny(_)));
    server.set("/review", json!({"status": {"allowed": false, "denied": true, "reason": "no"}}));
    assert_eq!(decide(&chain, &jo, "secrets", allow(), 0).await, Decision::Deny("no".to_owned()));
    server.set("/review", json!({"status": {"allowed": false}}));
    assert!(decide(&chain, &jo, "secrets", allow(), 90).await.allowed());

    server.fail();
    chain.reload(&complete).await.expect("the same configuration");
    assert!(chain.reload("kind: Other").await.is_err());
    assert!(!decide(&chain, &jo, "secrets", allow(), 90).await.allowed());
    let built_in = config(json!([{"type": "Node", "name": "node"}, {"type": "RBAC", "name": "rbac"}]));
    chain.reload(&built_in).await.expect("a configuration without the webhook");
    assert!(decide(&chain, &jo, "secrets", allow(), 90).await.allowed());
}
