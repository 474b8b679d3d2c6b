//! Authorization of requests that could bypass a check through another path or verb.

use apiserver::InProcess;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::Method;
use rcgen::{CertificateParams, DnType, KeyPair};
use serde_json::{Value, json};

use crate::api::{Api, eventually, send_as};

const OWN: &str = "/api/v1/namespaces/default";

/// Creates a user with `rule` in the `default` namespace and waits until the authorizer has seen it.
async fn user_with(api: &Api, name: &str, rule: Value) -> InProcess {
    let rbac = "/apis/rbac.authorization.k8s.io/v1/namespaces/default";
    let probe_rule = json!({"apiGroups": [""], "resources": ["podtemplates"], "verbs": ["list"]});
    let role = json!({"metadata": {"name": name}, "rules": [rule, probe_rule]});
    let binding = json!({
        "metadata": {"name": name},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "Role", "name": name},
        "subjects": [{"kind": "User", "apiGroup": "rbac.authorization.k8s.io", "name": name}],
    });
    api.post(&format!("{rbac}/roles"), &role).await.expect(201);
    api.post(&format!("{rbac}/rolebindings"), &binding).await.expect(201);
    let user = api.user(name);
    for _ in 0..1000 {
        if send_as(&user, Method::GET, &format!("{OWN}/podtemplates"), &[], "").await.code == 200 {
            return user;
        }
        tokio::time::sleep(std::time::Duration::from_millis(5)).await;
    }
    panic!("the role of {name} never took effect");
}

#[tokio::test]
async fn namespace_admin_cannot_reach_other_namespaces() {
    let api = Api::start().await;
    api.post("/api/v1/namespaces", &json!({"metadata": {"name": "other"}})).await.expect(201);
    let everything = json!({"apiGroups": ["*"], "resources": ["*"], "verbs": ["*"]});
    let owner = user_with(&api, "owner", everything).await;
    send_as(&owner, Method::GET, OWN, &[], "").await.expect(200);
    send_as(&owner, Method::GET, "/api/v1/namespaces/other", &[], "").await.expect(403);
    for method in [Method::GET, Method::DELETE] {
        for path in [format!("{OWN}/namespaces"), format!("{OWN}/namespaces/other")] {
            send_as(&owner, method.clone(), &path, &[], "").await.expect(404);
        }
    }
    api.get("/api/v1/namespaces/other").await.expect(200);
}

#[tokio::test]
async fn update_permission_does_not_allow_create() {
    let api = Api::start().await;
    let rule = json!({
        "apiGroups": ["", "coordination.k8s.io"],
        "resources": ["configmaps", "leases"],
        "verbs": ["patch", "update"],
    });
    let editor = user_with(&api, "editor", rule).await;
    let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "a"}}).to_string();
    let lease = json!({"metadata": {"name": "l"}, "spec": {"holderIdentity": "x"}}).to_string();
    let plain: &[(&str, &str)] = &[];
    let apply: &[(&str, &str)] = &[("content-type", "application/apply-patch+yaml")];
    let requests = [
        (Method::PATCH, format!("{OWN}/configmaps/a?fieldManager=t"), apply, map),
        (Method::PUT, "/apis/coordination.k8s.io/v1/namespaces/default/leases/l".to_owned(), plain, lease),
    ];
    for (method, path, headers, body) in requests {
        let rejected = send_as(&editor, method.clone(), &path, headers, &body).await.expect(403);
        let message = rejected["message"].as_str().unwrap_or_default();
        assert!(message.contains("User \"editor\" cannot create resource"), "{message}");
        api.send(method, &path, headers, &body).await.expect(201);
    }
}

#[tokio::test]
async fn get_permission_does_not_allow_exec() {
    let api = Api::start().await;
    let subresources = ["attach", "exec", "portforward", "log"];
    let resources = subresources.map(|subresource| format!("pods/{subresource}"));
    let reader =
        user_with(&api, "reader", json!({"apiGroups": [""], "resources": resources, "verbs": ["get"]})).await;
    for subresource in subresources {
        let path = format!("{OWN}/pods/none/{subresource}");
        let expected = if subresource == "log" { 404 } else { 403 };
        send_as(&reader, Method::GET, &path, &[], "").await.expect(expected);
        api.get(&path).await.expect(404);
    }
}

const METHODS: [&str; 9] = ["GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS", "TRACE", "get"];
const UPGRADE: &[(&str, &str)] = &[("connection", "Upgrade"), ("upgrade", "websocket")];

/// The targets do not exist, so 404 means that a request has reached its handler.
#[tokio::test]
async fn read_only_role_opens_no_stream_with_any_method() {
    let api = Api::start().await;
    let rule = json!({"apiGroups": [""], "resources": ["*"], "verbs": ["get", "list", "watch"]});
    let rbac = "/apis/rbac.authorization.k8s.io/v1";
    let role = json!({"metadata": {"name": "reader"}, "rules": [rule]});
    let binding = json!({
        "metadata": {"name": "reader"},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "reader"},
        "subjects": [{"kind": "User", "apiGroup": "rbac.authorization.k8s.io", "name": "reader"}],
    });
    api.post(&format!("{rbac}/clusterroles"), &role).await.expect(201);
    api.post(&format!("{rbac}/clusterrolebindings"), &binding).await.expect(201);
    let reader = api.user("reader");
    let can_list = async || send_as(&reader, Method::GET, "/api/v1/nodes", &[], "").await.code == 200;
    eventually("the role to take effect", can_list).await;
    let streams =
        ["exec", "attach", "portforward"].map(|name| format!("namespaces/default/pods/none/{name}"));
    let proxies = ["namespaces/default/pods", "namespaces/default/services", "nodes"]
        .map(|collection| format!("{collection}/none/proxy/exec/default/p/c"));
    for name in METHODS {
        let method = Method::from_bytes(name.as_bytes()).expect("a method");
        for target in streams.iter().chain(&proxies) {
            for path in [format!("/api/v1/{target}"), format!("/api/v1/watch/{target}")] {
                let reply = send_as(&reader, method.clone(), &path, UPGRADE, "").await;
                assert_eq!(reply.code, 403, "{name} {path}");
            }
        }
        for target in &streams {
            let reply = api.send(method.clone(), &format!("/api/v1/{target}"), UPGRADE, "").await;
            assert_eq!(reply.code, if matches!(name, "GET" | "POST") { 404 } else { 405 }, "{name} {target}");
        }
        // Without an upgrade, a read through a proxy needs only `get`.
        for target in &proxies {
            let reply = send_as(&reader, method.clone(), &format!("/api/v1/{target}"), &[], "").await;
            assert_eq!(reply.code, if matches!(name, "GET" | "HEAD") { 404 } else { 403 }, "{name} {target}");
            let reply = send_as(&reader, method.clone(), &format!("/api/v1/watch/{target}"), &[], "").await;
            assert!(matches!(reply.code, 403 | 405), "{name} watch/{target}: {}", reply.code);
        }
    }
}

#[tokio::test]
async fn node_gets_tokens_only_for_its_own_pods() {
    let api = Api::start().await;
    api.with_namespace("app").await;
    let pods = "/api/v1/namespaces/app/pods";
    let mut uids = Vec::new();
    for node in ["n1", "n2"] {
        let spec = json!({"nodeName": node, "containers": [{"name": "c", "image": "busybox:1"}]});
        let pod = api.post(pods, &json!({"metadata": {"name": node}, "spec": spec})).await.expect(201);
        uids.push(pod["metadata"]["uid"].clone());
    }
    let kubelet = api.server.in_process(auth::UserInfo::new("system:node:n1", [auth::NODES]));
    let request_token = async |spec: Value| {
        let path = "/api/v1/namespaces/app/serviceaccounts/default/token";
        send_as(&kubelet, Method::POST, path, &[], &json!({"spec": spec}).to_string()).await
    };
    let bound = |pod: &str, uid: &Value| json!({"boundObjectRef": {"apiVersion": "v1", "kind": "Pod", "name": pod, "uid": uid}});
    // The node authorizer learns of the Pod asynchronously.
    for _ in 0..1000 {
        if request_token(bound("n1", &uids[0])).await.code == 201 {
            break;
        }
        tokio::time::sleep(std::time::Duration::from_millis(5)).await;
    }
    request_token(bound("n1", &uids[0])).await.expect(201);
    for (spec, reason) in [
        (json!({}), "node requested token not bound to a pod"),
        (bound("n2", &uids[1]), "node requested token bound to a pod scheduled on a different node"),
    ] {
        let rejected = request_token(spec).await.expect(403);
        let expected = format!("serviceaccounts \"default\" is forbidden: {reason}");
        assert_eq!(rejected["message"], expected);
    }

    // An audience that the pod does not name needs a permission of its own.
    let mut for_vault = bound("n1", &uids[0]);
    for_vault["audiences"] = json!(["vault"]);
    request_token(for_vault.clone()).await.expect(403);
    let rbac = "/apis/rbac.authorization.k8s.io/v1/namespaces/app";
    let verbs = ["request-serviceaccounts-token-audience"];
    let rule = json!({"apiGroups": [""], "resources": ["vault"], "verbs": verbs});
    let binding = json!({
        "metadata": {"name": "vault"},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "Role", "name": "vault"},
        "subjects": [{"kind": "Group", "apiGroup": "rbac.authorization.k8s.io", "name": auth::NODES}],
    });
    api.post(&format!("{rbac}/roles"), &json!({"metadata": {"name": "vault"}, "rules": [rule]}))
        .await
        .expect(201);
    api.post(&format!("{rbac}/rolebindings"), &binding).await.expect(201);
    eventually("the role to take effect", async || request_token(for_vault.clone()).await.code == 201).await;
}

#[tokio::test]
async fn node_requests_certificates_only_for_itself() {
    let api = Api::start().await;
    let kubelet = api.server.in_process(auth::UserInfo::new("system:node:n1", [auth::NODES]));
    for (signer, usage) in
        [("kubelet-serving", "server auth"), ("kube-apiserver-client-kubelet", "client auth")]
    {
        for (node, expected) in [("n1", 201), ("n2", 403)] {
            let mut params = CertificateParams::default();
            params.distinguished_name.push(DnType::CommonName, format!("system:node:{node}"));
            let request = params.serialize_request(&KeyPair::generate().expect("a key")).expect("a CSR");
            let spec = json!({
                "signerName": format!("kubernetes.io/{signer}"), "usages": ["digital signature", usage],
                "request": STANDARD.encode(request.pem().expect("PEM")),
            });
            let body = json!({"metadata": {"generateName": "csr-"}, "spec": spec}).to_string();
            let path = "/apis/certificates.k8s.io/v1/certificatesigningrequests";
            send_as(&kubelet, Method::POST, path, &[], &body).await.expect(expected);
        }
    }
}

#[tokio::test]
async fn node_updates_only_the_size_of_a_claim() {
    let api = Api::start().await;
    api.with_namespace("app").await;
    let app = "/api/v1/namespaces/app";
    let spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    let claim = json!({"metadata": {"name": "disk"}, "spec": spec});
    api.post(&format!("{app}/persistentvolumeclaims"), &claim).await.expect(201);
    let spec = json!({
        "nodeName": "n1", "containers": [{"name": "c", "image": "busybox:1"}],
        "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "disk"}}],
    });
    api.post(&format!("{app}/pods"), &json!({"metadata": {"name": "p"}, "spec": spec})).await.expect(201);
    let kubelet = api.server.in_process(auth::UserInfo::new("system:node:n1", [auth::NODES]));
    let patch = async |change: Value| {
        let path = format!("{app}/persistentvolumeclaims/disk/status");
        let merge = [("content-type", "application/merge-patch+json")];
        send_as(&kubelet, Method::PATCH, &path, &merge, &change.to_string()).await
    };
    let resized = async || patch(json!({"status": {"capacity": {"storage": "2Gi"}}})).await.code == 200;
    eventually("the node authorizer to see the pod", resized).await;
    patch(json!({"status": {"phase": "Lost"}})).await.expect(403);
    patch(json!({"metadata": {"labels": {"a": "b"}}})).await.expect(403);
}
