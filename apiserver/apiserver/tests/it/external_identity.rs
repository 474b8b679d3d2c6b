//! Where the API server consults external authenticators and authorizers.

use std::sync::Arc;

use async_trait::async_trait;
use auth::{Attributes, Authenticated, AuthorizerChain, Decision, TokenAuthenticator, UserInfo};
use http::Method;
use jiff::Timestamp;
use serde_json::json;

use crate::api::{Api, send_as};

/// Knows the token `open-sesame`, lets `jo` do anything but create, and lets `mo` patch.
struct Provider;

#[async_trait]
impl TokenAuthenticator for Provider {
    async fn authenticate(
        &self,
        token: &str,
        _: &[String],
        _: Timestamp,
    ) -> Result<Option<Authenticated>, auth::ExternalError> {
        Ok((token == "open-sesame")
            .then(|| Authenticated { user: UserInfo::new("jo", ["dev"]), audiences: Vec::new() }))
    }
}

#[async_trait]
impl AuthorizerChain for Provider {
    async fn authorize(&self, attributes: &Attributes<'_>, built_in: Decision, _: Timestamp) -> Decision {
        // Like a webhook, it does not respond at once.
        tokio::task::yield_now().await;
        match (attributes.user.name.as_str(), attributes.verb) {
            ("jo", "create") => Decision::Deny("not jo".to_owned()),
            ("jo", _) | ("mo", "patch") => Decision::Allow(String::new()),
            _ => built_in,
        }
    }
}

#[tokio::test]
async fn providers_decide_requests_reviews_impersonation_and_create_on_update() {
    let api = Api::configured(|config| {
        config.token_authenticators = vec![Arc::new(Provider)];
        config.authorizer_chain = Some(Arc::new(Provider));
    })
    .await;
    let review = json!({"spec": {"token": "open-sesame"}});
    let review = api.post("/apis/authentication.k8s.io/v1/tokenreviews", &review).await.expect(201);
    assert_eq!(
        review["status"]["user"],
        json!({"username": "jo", "groups": ["dev", "system:authenticated"]})
    );

    let (jo, maps) = (api.user("jo"), "/api/v1/namespaces/default/configmaps");
    send_as(&jo, Method::GET, maps, &[], "").await.expect(200);
    let as_master = [("impersonate-user", "x"), ("impersonate-group", "system:masters")];
    send_as(&jo, Method::GET, maps, &as_master, "").await.expect(200);
    send_as(&api.user("al"), Method::GET, maps, &as_master, "").await.expect(403);
    let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "a"}}).to_string();
    let apply = [("content-type", "application/apply-patch+yaml")];
    send_as(&jo, Method::PATCH, &format!("{maps}/a?fieldManager=t"), &apply, &map).await.expect(403);

    // The chain lets `jo` escalate and bind, but not `mo`.
    let rbac = "/apis/rbac.authorization.k8s.io/v1/namespaces/default";
    api.post(&format!("{rbac}/roles"), &json!({"metadata": {"name": "r"}})).await.expect(201);
    let role_ref =
        json!({"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "cluster-admin"});
    api.post(&format!("{rbac}/rolebindings"), &json!({"metadata": {"name": "r"}, "roleRef": role_ref}))
        .await
        .expect(201);
    let rules = json!({"rules": [{"apiGroups": [""], "resources": ["secrets"], "verbs": ["get"]}]});
    for (resource, patch) in
        [("roles", rules), ("rolebindings", json!({"subjects": [{"kind": "User", "name": "al"}]}))]
    {
        let (path, merge) =
            (format!("{rbac}/{resource}/r"), [("content-type", "application/merge-patch+json")]);
        send_as(&api.user("mo"), Method::PATCH, &path, &merge, &patch.to_string()).await.expect(403);
        send_as(&jo, Method::PATCH, &path, &merge, &patch.to_string()).await.expect(200);
    }

    let review =
        json!({"spec": {"user": "jo", "resourceAttributes": {"verb": "create", "resource": "pods"}}});
    let review = api.post("/apis/authorization.k8s.io/v1/subjectaccessreviews", &review).await.expect(201);
    assert_eq!(review["status"], json!({"allowed": false, "denied": true, "reason": "not jo"}));
}

#[tokio::test]
async fn expressions_of_policies_wait_for_the_provider() {
    let api = Api::configured(|config| config.authorizer_chain = Some(Arc::new(Provider))).await;
    let expression = "authorizer.requestResource.check('get').allowed() && !authorizer.requestResource.check('create').allowed()";
    let rule = json!({"apiGroups": [""], "apiVersions": ["v1"], "operations": ["DELETE"], "resources": ["configmaps"]});
    let policy =
        json!({"matchConstraints": {"resourceRules": [rule]}, "validations": [{"expression": expression}]});
    let binding = json!({"policyName": "a", "validationActions": ["Deny"]});
    for (plural, spec) in [("policies", policy), ("policybindings", binding)] {
        let path = format!("/apis/admissionregistration.k8s.io/v1/validatingadmission{plural}");
        api.post(&path, &json!({"metadata": {"name": "a"}, "spec": spec})).await.expect(201);
    }
    let maps = "/api/v1/namespaces/default/configmaps";
    api.post(maps, &json!({"metadata": {"name": "a"}})).await.expect(201);
    api.delete(&format!("{maps}/a")).await.expect(422);
    send_as(&api.user("jo"), Method::DELETE, &format!("{maps}/a"), &[], "").await.expect(200);
}

/// Allows every URL to everyone, and everything to `root`.
struct AnyUrl;

#[async_trait]
impl AuthorizerChain for AnyUrl {
    async fn authorize(&self, attributes: &Attributes<'_>, built_in: Decision, _: Timestamp) -> Decision {
        if attributes.user.name == "root" || matches!(attributes.target, auth::Target::Path(_)) {
            return Decision::Allow(String::new());
        }
        built_in
    }
}

#[tokio::test]
async fn provider_grants_restricted_endpoints_only_to_administrators() {
    let api = Api::configured(|config| config.authorizer_chain = Some(Arc::new(AnyUrl))).await;
    send_as(&api.user("al"), Method::GET, "/xebec/v1/status", &[], "").await.expect(200);
    send_as(&api.user("al"), Method::POST, "/xebec/v1/snapshot", &[], "").await.expect(403);
    // This server has no extensions, so an authorized request finds nothing.
    send_as(&api.user("root"), Method::POST, "/xebec/v1/snapshot", &[], "").await.expect(404);
}
