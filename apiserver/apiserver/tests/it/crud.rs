//! Create, get, update and delete, with request decoding, validation, authorization and fencing.

use http::Method;
use serde_json::json;

use crate::api::{Api, Reply, send_as};

const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";

#[tokio::test]
async fn an_object_is_created_read_replaced_and_deleted() {
    let api = Api::start().await;
    let created =
        api.post(CONFIG_MAPS, &json!({"metadata": {"name": "a"}, "data": {"k": "v"}})).await.expect(201);
    assert_eq!((created["kind"].as_str(), created["apiVersion"].as_str()), (Some("ConfigMap"), Some("v1")));
    assert_eq!(created["metadata"]["namespace"], "default");
    assert_eq!(created["metadata"]["uid"].as_str().map(str::len), Some(36));
    assert!(created["metadata"]["creationTimestamp"].is_string());

    let path = &format!("{CONFIG_MAPS}/a");
    assert_eq!(api.get(path).await.expect(200), created);

    let mut changed = created.clone();
    changed["data"]["k"] = json!("w");
    let updated = api.put(path, &changed).await.expect(200);
    assert_eq!(updated["data"]["k"], "w");
    assert_ne!(updated["metadata"]["resourceVersion"], created["metadata"]["resourceVersion"]);

    let status = api.delete(path).await.expect(200);
    assert_eq!((status["kind"].as_str(), status["status"].as_str()), (Some("Status"), Some("Success")));
    let gone = api.get(path).await.expect(404);
    assert_eq!(gone["message"], "configmaps \"a\" not found");
}

#[tokio::test]
async fn stale_update_conflicts_and_no_op_update_writes_nothing() {
    let api = Api::start().await;
    let path = &format!("{CONFIG_MAPS}/a");
    let first = api.post(CONFIG_MAPS, &json!({"metadata": {"name": "a"}})).await.expect(201);
    let mut second = first.clone();
    second["data"] = json!({"k": "v"});
    let second = api.put(path, &second).await.expect(200);
    let conflict = api.put(path, &first).await.expect(409);
    assert_eq!(conflict["reason"], "Conflict");
    assert_eq!(
        conflict["message"],
        "Operation cannot be fulfilled on configmaps \"a\": the object has been modified; please apply your changes to the latest version and try again"
    );
    let before = api.store.revision();
    let same = api.put(path, &second).await.expect(200);
    assert_eq!(same["metadata"]["resourceVersion"], second["metadata"]["resourceVersion"]);
    assert_eq!(api.store.revision(), before);
}

#[tokio::test]
async fn names_are_generated_and_duplicates_rejected() {
    let api = Api::start().await;
    let generated = api.post(CONFIG_MAPS, &json!({"metadata": {"generateName": "a-"}})).await.expect(201);
    let name = generated["metadata"]["name"].as_str().unwrap_or_default();
    assert!(name.starts_with("a-") && name.len() == 7, "{name}");
    api.post(CONFIG_MAPS, &json!({"metadata": {"name": "b"}})).await.expect(201);
    let taken = api.post(CONFIG_MAPS, &json!({"metadata": {"name": "b"}})).await.expect(409);
    assert_eq!(taken["message"], "configmaps \"b\" already exists");
    assert_eq!(taken["reason"], "AlreadyExists");
}

#[tokio::test]
async fn a_resource_version_fails_only_a_create_that_would_be_stored() {
    let api = Api::start().await;
    let named = |name| json!({"metadata": {"name": name, "resourceVersion": "7"}});
    api.post(&format!("{CONFIG_MAPS}?dryRun=All"), &named("a")).await.expect(201);
    api.post(CONFIG_MAPS, &named("not valid")).await.expect(422);
    api.post(CONFIG_MAPS, &named("a")).await.expect(500);
}

#[tokio::test]
async fn a_dry_run_writes_nothing() {
    let api = Api::start().await;
    let before = api.store.revision();
    let path = &format!("{CONFIG_MAPS}?dryRun=All");
    let created = api.post(path, &json!({"metadata": {"name": "a"}})).await.expect(201);
    assert_eq!(created["metadata"]["name"], "a");
    assert_eq!(api.store.revision(), before);
    api.get(&format!("{CONFIG_MAPS}/a")).await.expect(404);
    let path = &format!("{CONFIG_MAPS}?dryRun=Some&fieldManager=a%0Ab");
    let rejected = api.post(path, &json!({"metadata": {"name": "a"}})).await.expect(422);
    assert_eq!(
        rejected["message"],
        "CreateOptions.meta.k8s.io \"\" is invalid: [fieldManager: Invalid value: \"a\\nb\": invalid character \
         U+000A (at position 1), dryRun: Unsupported value: [\"Some\"]: supported values: \"All\"]"
    );
}

#[tokio::test]
async fn unknown_fields_warn_or_are_rejected() {
    let api = Api::start().await;
    let body = json!({"metadata": {"name": "a"}, "dada": {}});
    let warned = api.post(CONFIG_MAPS, &body).await;
    let warning = warned.headers.get("warning").and_then(|value| value.to_str().ok()).unwrap_or_default();
    assert_eq!(warning, "299 - \"unknown field \\\"dada\\\"\"");
    assert_eq!(warned.expect(201).get("dada"), None);
    let accented = api.post(CONFIG_MAPS, &json!({"metadata": {"name": "accented"}, "dàta": {}})).await;
    assert_eq!(accented.headers["warning"].as_bytes(), "299 - \"unknown field \\\"dàta\\\"\"".as_bytes());
    let strict = api.post(&format!("{CONFIG_MAPS}?fieldValidation=Strict"), &body).await.expect(400);
    assert!(strict["message"].as_str().unwrap_or_default().contains("strict decoding error"), "{strict}");
}

#[tokio::test]
async fn interactive_clients_get_pretty_printed_json() {
    let api = Api::start().await;
    let created = api.post(CONFIG_MAPS, &json!({"metadata": {"name": "a"}, "data": {"k": "v"}})).await;
    let created = created.expect(201);
    for (agent, query, is_indented) in [
        ("curl/8.5.0", "", true),
        ("curl/8.5.0", "?pretty=false", false),
        ("kubectl/v1.36.0", "?pretty=1", true),
    ] {
        let path = format!("{CONFIG_MAPS}/a{query}");
        let reply = api.send(Method::GET, &path, &[("user-agent", agent)], "").await;
        let text = String::from_utf8_lossy(&reply.bytes).into_owned();
        assert_eq!(text.contains("\n  \"data\": {\n    \"k\": \"v\"\n  }"), is_indented, "{text}");
        assert_eq!(reply.expect(200), created);
    }
    let groups = api.send(Method::GET, "/apis", &[("user-agent", "Wget/1.21")], "").await;
    assert!(groups.bytes.starts_with(b"{\n  \""), "{}", String::from_utf8_lossy(&groups.bytes));
}

#[tokio::test]
async fn valid_but_suspicious_requests_get_warnings() {
    let api = Api::start().await;
    let check = |reply: &Reply, count: usize, expected: &str| {
        let warnings: Vec<_> =
            reply.headers.get_all("warning").iter().filter_map(|value| value.to_str().ok()).collect();
        assert_eq!(warnings.len(), count, "{warnings:?}");
        assert!(warnings[0].starts_with(&format!("299 - \"{expected}")), "{warnings:?}");
    };
    let jobs = "/apis/batch/v1/namespaces/default/jobs";
    let variable = json!({"name": "A".repeat(1000), "value": "b"});
    let job = |name: &str, variables: usize| {
        let container = json!({"name": "a", "image": "a:1", "env": vec![variable.clone(); variables]});
        let template = json!({"spec": {"restartPolicy": "Never", "containers": [container]}});
        json!({"metadata": {"name": name}, "spec": {"template": template}})
    };
    let created = api.post(jobs, &job("a", 2)).await;
    check(&created, 1, "spec.template.spec.containers[0].env[1]: hides previous definition of");
    // Warnings are truncated because clients reject very large headers.
    let created = api.post(jobs, &job("b", 60)).await;
    check(&created, 16, "spec.template.spec.containers[0].env[1]: hides previous definition of");
    check(&api.delete(&format!("{jobs}/a")).await, 1, "child pods are preserved by default");
    check(&api.get("/api/v1/endpoints").await, 1, "v1 Endpoints is deprecated in v1.33+; use");
}

#[tokio::test]
async fn the_largest_object_can_still_be_marked_as_terminating() {
    let (api, path) = (Api::start().await, format!("{CONFIG_MAPS}/a"));
    let owner = |uid: usize, name: &str| json!({"apiVersion": "v1", "kind": "Pod", "name": name, "uid": uid.to_string()});
    let metadata =
        json!({"name": "a", "finalizers": ["example.com/kept"], "ownerReferences": [owner(0, "a")]});
    api.post(CONFIG_MAPS, &json!({"metadata": metadata})).await.expect(201);
    let grow = async |uid, characters| {
        // JSON needs six bytes for this character, so the object reaches the limit on its size before that on its weight.
        let patch = json!([{"op": "add", "path": "/metadata/ownerReferences/-", "value": owner(uid, &"\u{1}".repeat(characters))}]);
        let headers = [("content-type", "application/json-patch+json")];
        api.send(Method::PATCH, &path, &headers, &patch.to_string()).await
    };
    for uid in 1..=3 {
        grow(uid, 400_000).await.expect(200);
    }
    // The store would take this, which leaves less than 1 % of its limit.
    grow(4, 190_000).await.expect(413);
    assert!(api.delete(&path).await.expect(200)["metadata"]["deletionTimestamp"].is_string());
}

#[tokio::test]
async fn bodies_are_bounded_and_their_type_checked() {
    let api = Api::start().await;
    let large = "x".repeat(3 * 1024 * 1024 + 1);
    let rejected = api.send(Method::POST, CONFIG_MAPS, &[], &large).await.expect(413);
    assert_eq!(rejected["reason"], "RequestEntityTooLarge");
    let yaml = "metadata: {name: a}\ndata: {k: v}\n";
    let created = api.send(Method::POST, CONFIG_MAPS, &[("content-type", "application/yaml")], yaml).await;
    assert_eq!(created.expect(201)["data"]["k"], "v");
    let aliases = "metadata: {name: &name b}\ndata: {k: *name}\n";
    let created = api.send(Method::POST, CONFIG_MAPS, &[("content-type", "application/yaml")], aliases).await;
    assert_eq!(created.expect(201)["data"]["k"], "b");
    let bomb = format!("x: &x [{}]\ny: [{}]\n", "1,".repeat(2000), "*x,".repeat(2000));
    let rejected = api.send(Method::POST, CONFIG_MAPS, &[("content-type", "application/yaml")], &bomb).await;
    let rejected = rejected.expect(400);
    assert!(
        rejected["message"].as_str().is_some_and(|text| text.contains("excessive aliasing")),
        "{rejected}"
    );
    api.send(Method::POST, CONFIG_MAPS, &[("content-type", "text/plain")], "x").await.expect(415);
    let other = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "a"}});
    api.post(CONFIG_MAPS, &other).await.expect(400);
}

#[tokio::test]
async fn bodies_can_be_protobuf() {
    let api = Api::start().await;
    let protobuf = [("content-type", "application/vnd.kubernetes.protobuf")];
    let config_map = "k8s\0\n\x0f\n\x02v1\x12\tConfigMap\x12\r\n\x03\n\x01p\x12\x06\n\x01k\x12\x01v";
    let created = api.send(Method::POST, CONFIG_MAPS, &protobuf, config_map).await.expect(201);
    assert_eq!((&created["metadata"]["name"], &created["data"]), (&json!("p"), &json!({"k": "v"})));
    let options = "k8s\0\n\x13\n\x02v1\x12\rDeleteOptions\x12\x05*\x03All";
    api.send(Method::DELETE, &format!("{CONFIG_MAPS}/p"), &protobuf, options).await.expect(200);
    api.get(&format!("{CONFIG_MAPS}/p")).await.expect(200);
    let rejected = api.send(Method::POST, CONFIG_MAPS, &protobuf, "k8s").await.expect(400);
    assert!(rejected["message"].as_str().unwrap_or_default().contains("unrecognized"), "{rejected}");
}

#[tokio::test]
async fn object_stored_without_a_newer_default_can_be_updated() {
    let api = Api::start().await;
    api.with_namespace("old").await;
    let pods = "/api/v1/namespaces/old/pods";
    let pod =
        json!({"metadata": {"name": "p"}, "spec": {"containers": [{"name": "c", "image": "busybox:1"}]}});
    let mut stored = api.post(pods, &pod).await.expect(201);
    let generation = stored["metadata"]["generation"].clone();
    stored["spec"].as_object_mut().expect("a spec").remove("enableServiceLinks").expect("a default");
    api.write_stored("/registry/core/pods/old/p", &stored).await;
    let labelled = api.merge(&format!("{pods}/p"), &json!({"metadata": {"labels": {"a": "b"}}})).await;
    assert_eq!(labelled["metadata"]["labels"]["a"], "b");
    assert_eq!(labelled["metadata"]["generation"], generation);
}

#[tokio::test]
async fn object_that_would_not_decode_is_rejected() {
    let api = Api::start().await;
    let revisions = "/apis/apps/v1/namespaces/default/controllerrevisions";
    let private = json!({"$serde_json::private::RawValue": "no JSON"});
    let revision = json!({"metadata": {"name": "r"}, "revision": 1, "data": private});
    api.post(revisions, &revision).await.expect(400);
}

#[tokio::test]
async fn pod_admission_waits_for_the_default_service_account() {
    let api = Api::start().await;
    api.post("/api/v1/namespaces", &json!({"metadata": {"name": "new"}})).await.expect(201);
    let pod =
        json!({"metadata": {"name": "p"}, "spec": {"containers": [{"name": "c", "image": "busybox:1"}]}});
    let account = json!({"metadata": {"name": "default"}});
    let given = async {
        tokio::time::sleep(std::time::Duration::from_millis(100)).await;
        api.post("/api/v1/namespaces/new/serviceaccounts", &account).await
    };
    let (created, given) = tokio::join!(api.post("/api/v1/namespaces/new/pods", &pod), given);
    given.expect(201);
    assert_eq!(created.expect(201)["spec"]["serviceAccountName"], "default");
}

#[tokio::test]
async fn user_is_forbidden_until_bound_to_a_role() {
    let api = Api::start().await;
    let alice = api.user("alice");
    let rejected = send_as(&alice, Method::GET, CONFIG_MAPS, &[], "").await.expect(403);
    assert_eq!(
        rejected["message"],
        "configmaps is forbidden: User \"alice\" cannot list resource \"configmaps\" in API group \"\" in the namespace \"default\""
    );
    let binding = json!({
        "metadata": {"name": "alice"},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "view"},
        "subjects": [{"apiGroup": "rbac.authorization.k8s.io", "kind": "User", "name": "alice"}],
    });
    api.post("/apis/rbac.authorization.k8s.io/v1/namespaces/default/rolebindings", &binding)
        .await
        .expect(201);
    for _ in 0..200 {
        if send_as(&alice, Method::GET, CONFIG_MAPS, &[], "").await.code == 200 {
            return;
        }
        tokio::time::sleep(std::time::Duration::from_millis(5)).await;
    }
    panic!("the role binding never took effect");
}

#[tokio::test]
async fn rbac_escalation_is_rejected() {
    let api = Api::start().await;
    let rbac = "/apis/rbac.authorization.k8s.io/v1/namespaces/default";
    let rules =
        json!([{"apiGroups": ["rbac.authorization.k8s.io"], "resources": ["roles"], "verbs": ["create"]}]);
    api.post(&format!("{rbac}/roles"), &json!({"metadata": {"name": "maker"}, "rules": rules}))
        .await
        .expect(201);
    let binding = json!({
        "metadata": {"name": "maker"},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "Role", "name": "maker"},
        "subjects": [{"apiGroup": "rbac.authorization.k8s.io", "kind": "User", "name": "bob"}],
    });
    api.post(&format!("{rbac}/rolebindings"), &binding).await.expect(201);
    let bob = api.user("bob");
    let role = |resource: &str| {
        let rules = json!([{"apiGroups": ["rbac.authorization.k8s.io"], "resources": [resource], "verbs": ["create"]}]);
        json!({"metadata": {"generateName": "r-"}, "rules": rules}).to_string()
    };
    let path = format!("{rbac}/roles");
    for _ in 0..200 {
        if send_as(&bob, Method::POST, &path, &[], &role("roles")).await.code == 201 {
            let rejected = send_as(&bob, Method::POST, &path, &[], &role("rolebindings")).await.expect(403);
            let message = rejected["message"].as_str().unwrap_or_default();
            assert!(message.contains("attempting to grant RBAC permissions not currently held"), "{message}");
            return;
        }
        tokio::time::sleep(std::time::Duration::from_millis(5)).await;
    }
    panic!("the role binding never took effect");
}

#[tokio::test]
async fn fencing_token_must_match_the_current_term() {
    let api = Api::start().await;
    let scheduler = api.server.in_process(auth::UserInfo::new(auth::SCHEDULER, [auth::MASTERS]));
    let body = json!({"metadata": {"name": "a"}}).to_string();
    let write = |fence: &'static str| {
        let (scheduler, body) = (scheduler.clone(), body.clone());
        async move {
            let headers: &[(&str, &str)] = if fence.is_empty() { &[] } else { &[("xebec-fence", fence)] };
            send_as(&scheduler, Method::POST, CONFIG_MAPS, headers, &body).await
        }
    };
    write("").await.expect(403);
    assert_eq!(write("2").await.expect(412)["reason"], "Fenced");
    write("3").await.expect(201);
    let other = api.send(Method::POST, CONFIG_MAPS, &[("xebec-fence", "3")], &body).await;
    other.expect(403);
}

#[tokio::test]
async fn csr_approval_is_final_and_needs_the_approval_subresource() {
    let api = Api::start().await;
    let requests = "/apis/certificates.k8s.io/v1/certificatesigningrequests";
    let pem = "LS0tLS1CRUdJTiBDRVJUSUZJQ0FURSBSRVFVRVNULS0tLS0K";
    let spec = json!({"signerName": "example.com/a", "usages": ["client auth"], "request": pem});
    api.post(requests, &json!({"metadata": {"name": "a"}, "spec": spec})).await.expect(201);
    let write = async |subresource: &str, conditions: &[&str]| {
        let conditions: Vec<_> =
            conditions.iter().map(|name| json!({"type": name, "status": "True"})).collect();
        let patch = json!({"status": {"conditions": conditions}});
        api.patch(&format!("{requests}/a/{subresource}"), "application/merge-patch+json", &patch).await
    };
    let rejected = write("status", &["Approved"]).await.expect(422);
    let message = rejected["message"].as_str().unwrap_or_default();
    assert!(message.ends_with("updates may not add a condition of type \"Approved\""), "{message}");
    let approved = write("approval", &["Approved"]).await.expect(200);
    let condition = &approved["status"]["conditions"][0];
    assert!(
        condition["lastUpdateTime"].is_string() && condition["lastTransitionTime"].is_string(),
        "{condition}"
    );
    write("approval", &[]).await.expect(422);
    write("approval", &["Approved", "Denied"]).await.expect(422);
    let failed = write("status", &["Approved", "Failed"]).await.expect(200);
    assert_eq!(&failed["status"]["conditions"][0], condition);
}

#[tokio::test]
async fn persistent_volume_records_its_phase_transition_time() {
    let api = Api::start().await;
    let volume = json!({"metadata": {"name": "v"}, "spec": {
        "capacity": {"storage": "1Gi"}, "accessModes": ["ReadWriteOnce"], "hostPath": {"path": "/v"},
    }});
    let created = api.post("/api/v1/persistentvolumes", &volume).await.expect(201);
    let since = "lastPhaseTransitionTime";
    assert!(created["status"][since].is_string(), "{created}");
    let path = "/api/v1/persistentvolumes/v/status";
    let explicit = "2020-01-01T00:00:00Z";
    let available = api.merge(path, &json!({"status": {"phase": "Available", since: explicit}})).await;
    assert_eq!(available["status"][since], explicit);
    let same = api.merge(path, &json!({"status": {"message": "m"}})).await;
    assert_eq!(same["status"][since], explicit);
    let bound = api.merge(path, &json!({"status": {"phase": "Bound"}})).await;
    assert_ne!(bound["status"][since], explicit);
}

#[tokio::test]
async fn pod_subresources_cannot_set_labels_or_the_mirror_annotation() {
    let api = Api::start().await;
    api.post("/api/v1/namespaces/default/serviceaccounts", &json!({"metadata": {"name": "a"}}))
        .await
        .expect(201);
    let pods = "/api/v1/namespaces/default/pods";
    let spec = json!({"serviceAccountName": "a", "containers": [{"name": "c", "image": "i"}]});
    api.post(pods, &json!({"metadata": {"name": "p"}, "spec": spec})).await.expect(201);
    for part in ["resize", "ephemeralcontainers"] {
        let pod = api.merge(&format!("{pods}/p/{part}"), &json!({"metadata": {"labels": {"a": "b"}}})).await;
        assert!(pod["metadata"]["labels"].is_null(), "{part}");
    }
    let mirror = json!({"metadata": {"annotations": {"kubernetes.io/config.mirror": "x"}}});
    for path in ["p", "p/status"] {
        api.patch(&format!("{pods}/{path}"), "application/merge-patch+json", &mirror).await.expect(422);
    }
}

#[tokio::test]
async fn write_that_adds_a_field_that_is_not_enforced_gets_a_warning() {
    let api = Api::start().await;
    let drivers = "/apis/storage.k8s.io/v1/csidrivers";
    let path = format!("{drivers}/d");
    let mut driver = json!({"apiVersion": "storage.k8s.io/v1", "kind": "CSIDriver", "metadata": {"name": "d"}, "spec": {}});
    assert_eq!(api.post(drivers, &driver).await.headers.get("warning"), None);
    driver["spec"]["seLinuxMount"] = json!(true);
    let patched = api.patch(&path, "application/merge-patch+json", &driver).await;
    driver["metadata"]["name"] = json!("other");
    let writes = [
        patched,
        api.post(&format!("{drivers}?dryRun=All"), &driver).await,
        api.patch(&format!("{drivers}/other?fieldManager=t"), "application/apply-patch+yaml", &driver).await,
    ];
    let expected = "299 - \"spec.seLinuxMount: stored but not enforced by this cluster: SELinux labels are not applied\"";
    for reply in writes {
        assert_eq!(
            reply.headers.get_all("warning").iter().collect::<Vec<_>>(),
            [expected],
            "{}",
            reply.json()
        );
    }
    assert_eq!(api.get(&path).await.headers.get("warning"), None);
    assert_eq!(api.delete(&path).await.headers.get("warning"), None);
}
