//! Tests of the RBAC authorizer, the default policy and privilege escalation prevention.

use apimachinery::ApiError;
use auth::rbac::{check_binding, check_role};
use auth::{Authorizer, UserInfo};
use serde_json::{Value, json};

use crate::{check, cluster, decide};

const RBAC: &str = auth::rbac::GROUP;

fn user(name: &str) -> UserInfo {
    UserInfo::new(name, ["system:authenticated"])
}

fn role(kind: &str, namespace: &str, name: &str, rules: Value) -> Value {
    json!({"kind": kind, "metadata": {"namespace": namespace, "name": name}, "rules": rules})
}

fn binding(namespace: &str, name: &str, role: (&str, &str), subject: Value) -> Value {
    json!({
        "metadata": {"namespace": namespace, "name": name},
        "roleRef": {"apiGroup": RBAC, "kind": role.0, "name": role.1},
        "subjects": [subject],
    })
}

fn grant(namespace: &str, name: &str, role: (&str, &str), to: &str) -> (&'static str, &'static str, Value) {
    let resource = if namespace.is_empty() { "clusterrolebindings" } else { "rolebindings" };
    (RBAC, resource, binding(namespace, name, role, json!({"kind": "User", "name": to})))
}

#[test]
fn default_policy() {
    let authorizer = cluster(&[]);
    let masters = UserInfo::new("admin", ["system:masters"]);
    let anonymous = UserInfo::anonymous();
    let unprivileged = user("unprivileged");
    let scheduler = user("system:kube-scheduler");
    let deployment = UserInfo::service_account("kube-system", "deployment-controller", "u");
    let controllers = user("system:kube-controller-manager");
    let kubelet_client = user("system:kube-apiserver");
    let joining_node = UserInfo::new("system:bootstrap:abcdef", ["system:bootstrappers"]);
    for (user, request, allowed) in [
        (&masters, "delete core/secrets a/b", true),
        (&masters, "get /metrics", true),
        (&anonymous, "get /livez", true),
        (&anonymous, "get /version", true),
        (&anonymous, "get /xebec/v1/leader", true),
        (&anonymous, "get /apis", false),
        (&anonymous, "list core/pods a/", false),
        (&unprivileged, "get /apis/apps/v1", true),
        (&unprivileged, "create authorization.k8s.io/selfsubjectaccessreviews", true),
        (&unprivileged, "get core/pods a/b", false),
        (&unprivileged, "post /xebec/v1/join", false),
        (&joining_node, "post /xebec/v1/join", true),
        (&joining_node, "create certificates.k8s.io/certificatesigningrequests", true),
        (&joining_node, "update certificates.k8s.io/certificatesigningrequests/approval a", false),
        (&kubelet_client, "get core/nodes/proxy a", true),
        (&kubelet_client, "get core/secrets a/b", false),
        (&scheduler, "create core/pods/binding a/b", true),
        (&scheduler, "get core/secrets a/b", false),
        (&scheduler, "update coordination.k8s.io/leases kube-system/kube-scheduler", true),
        (&scheduler, "update coordination.k8s.io/leases kube-system/other", true),
        (&scheduler, "update coordination.k8s.io/leases kube-node-lease/other", false),
        (&controllers, "create apps/replicasets a/", true),
        (&controllers, "patch apps/deployments/status a/b", true),
        (&controllers, "create rbac.authorization.k8s.io/clusterrolebindings", false),
        // The aggregation controller needs this; upstream's has the same permission.
        (&controllers, "escalate rbac.authorization.k8s.io/clusterroles x", true),
        (&controllers, "escalate rbac.authorization.k8s.io/roles a/x", false),
        (&deployment, "create apps/replicasets a/", true),
        (&deployment, "create core/pods a/", false),
        (&deployment, "create events.k8s.io/events a/", true),
    ] {
        check(&authorizer, user, request, allowed);
    }
}

#[test]
fn rules_match_by_name_subresource_wildcard_and_scope() {
    let rules = json!([
        {"verbs": ["get"], "apiGroups": [""], "resources": ["configmaps"], "resourceNames": ["one"]},
        {"verbs": ["*"], "apiGroups": ["apps"], "resources": ["*/scale"]},
        {"verbs": ["get"], "apiGroups": [""], "resources": ["pods/log"]},
        {"verbs": ["get"], "nonResourceURLs": ["/debug/*"]},
    ]);
    let objects = [
        (RBAC, "clusterroles", role("ClusterRole", "", "mix", rules)),
        grant("dev", "mix", ("ClusterRole", "mix"), "jane"),
        grant("", "mix", ("ClusterRole", "mix"), "root"),
    ];
    let authorizer = cluster(&objects);
    for (name, request, allowed) in [
        ("jane", "get core/configmaps dev/one", true),
        ("jane", "get core/configmaps dev/two", false),
        ("jane", "list core/configmaps dev/", false),
        ("jane", "get core/configmaps prod/one", false),
        ("jane", "patch apps/deployments/scale dev/web", true),
        ("jane", "patch apps/deployments dev/web", false),
        ("jane", "get core/pods/log dev/web", true),
        ("jane", "get core/pods dev/web", false),
        ("jane", "get /debug/pprof", false),
        ("root", "get /debug/pprof", true),
        ("root", "get core/configmaps prod/one", true),
    ] {
        check(&authorizer, &user(name), request, allowed);
    }
    let decision = decide(&authorizer, &user("jane"), "get core/configmaps dev/one");
    assert_eq!(
        decision.reason(),
        r#"RBAC: allowed by RoleBinding "mix/dev" of ClusterRole "mix" to User "jane""#
    );
}

#[test]
fn subjects_are_users_groups_and_accounts() {
    let reader = json!([{"verbs": ["get"], "apiGroups": [""], "resources": ["pods"]}]);
    let to = |name: &str, subject: Value| {
        (RBAC, "rolebindings", binding("dev", name, ("Role", "reader"), subject))
    };
    let objects = [
        (RBAC, "roles", role("Role", "dev", "reader", reader)),
        to("a", json!({"kind": "Group", "name": "ops"})),
        to("b", json!({"kind": "ServiceAccount", "name": "bot", "namespace": "ci"})),
        to("c", json!({"kind": "User", "name": "gone"})),
    ];
    let mut authorizer = cluster(&objects);
    authorizer.remove(RBAC, "rolebindings", "dev", "c");
    let request = "get core/pods dev/x";
    check(&authorizer, &UserInfo::new("o", ["ops"]), request, true);
    check(&authorizer, &UserInfo::service_account("ci", "bot", ""), request, true);
    check(&authorizer, &UserInfo::service_account("dev", "bot", ""), request, false);
    check(&authorizer, &user("gone"), request, false);
    check(&authorizer, &user("ops"), request, false);
    authorizer.remove(RBAC, "roles", "dev", "reader");
    let decision = decide(&authorizer, &UserInfo::new("o", ["ops"]), request);
    assert_eq!(decision.reason(), r#"RBAC: role.rbac.authorization.k8s.io "reader" not found"#);
}

#[test]
fn cluster_roles_aggregate_without_a_controller() {
    let mut authorizer = cluster(&[grant("dev", "a", ("ClusterRole", "admin"), "dev-admin")]);
    check(&authorizer, &user("dev-admin"), "list core/pods dev/", true);
    check(&authorizer, &user("dev-admin"), "create apps/deployments dev/", true);
    check(&authorizer, &user("dev-admin"), "create rbac.authorization.k8s.io/roles dev/", true);
    check(&authorizer, &user("dev-admin"), "get example.com/widgets dev/x", false);
    let mut extra = role(
        "ClusterRole",
        "",
        "widgets",
        json!([{"verbs": ["get"], "apiGroups": ["example.com"], "resources": ["widgets"]}]),
    );
    extra["metadata"]["labels"] = json!({"rbac.authorization.k8s.io/aggregate-to-view": "true"});
    authorizer.upsert(RBAC, "clusterroles", &extra);
    check(&authorizer, &user("dev-admin"), "get example.com/widgets dev/x", true);
    authorizer.remove(RBAC, "clusterroles", "", "widgets");
    check(&authorizer, &user("dev-admin"), "get example.com/widgets dev/x", false);
}

fn write_role(authorizer: &Authorizer, name: &str, role: &Value) -> Result<(), ApiError> {
    check_role(&authorizer.rbac, |a| authorizer.authorize(a), &user(name), role, None)
}

#[test]
fn privilege_escalation_is_rejected() {
    let objects = [
        grant("dev", "a", ("ClusterRole", "admin"), "dev-admin"),
        grant("", "b", ("ClusterRole", "cluster-admin"), "root"),
    ];
    let authorizer = cluster(&objects);
    let pods = json!([{"verbs": ["get", "list"], "apiGroups": [""], "resources": ["pods"]}]);
    let nodes = json!([{"verbs": ["get", "list"], "apiGroups": [""], "resources": ["nodes"]}]);
    assert_eq!(write_role(&authorizer, "dev-admin", &role("Role", "dev", "r", pods.clone())), Ok(()));
    assert_eq!(write_role(&authorizer, "root", &role("Role", "dev", "r", nodes.clone())), Ok(()));
    let error = write_role(&authorizer, "dev-admin", &role("Role", "dev", "r", nodes)).expect_err("not held");
    assert_eq!(
        (error.code, error.message.as_str()),
        (
            403,
            "roles.rbac.authorization.k8s.io \"r\" is forbidden: user \"dev-admin\" (groups=[\"system:authenticated\"]) is \
             attempting to grant RBAC permissions not currently held:\n\
             {APIGroups:[\"\"], Resources:[\"nodes\"], Verbs:[\"get\" \"list\"]}"
        )
    );
    let bind = |name: &str, role: &str| {
        let new = binding("dev", "x", ("ClusterRole", role), json!({"kind": "User", "name": "y"}));
        check_binding(&authorizer.rbac, |a| authorizer.authorize(a), &user(name), &new, None)
            .map_err(|e| e.code)
    };
    assert_eq!(bind("dev-admin", "view"), Ok(()));
    assert_eq!(bind("dev-admin", "cluster-admin"), Err(403));
    assert_eq!(bind("dev-admin", "missing"), Err(404));
    assert_eq!(bind("root", "cluster-admin"), Ok(()));
}

#[test]
fn rule_with_too_many_combinations_is_rejected() {
    let authorizer = cluster(&[grant("dev", "a", ("ClusterRole", "admin"), "dev-admin")]);
    let names: Vec<String> = (0..40).map(|index| format!("n{index}")).collect();
    let rules = json!([{"verbs": names, "apiGroups": names, "resources": names}]);
    let error = write_role(&authorizer, "dev-admin", &role("Role", "dev", "r", rules)).expect_err("too many");
    assert!(error.code == 403 && error.message.contains("more than 20000 combinations"), "{error:?}");
}

#[test]
fn rule_that_multiplies_a_long_name_is_rejected() {
    let authorizer = cluster(&[grant("dev", "a", ("ClusterRole", "admin"), "dev-admin")]);
    let write = |verbs: Vec<&str>, names: Vec<String>| {
        let rule = json!({"verbs": verbs, "apiGroups": [""], "resources": ["pods"], "resourceNames": names});
        write_role(&authorizer, "dev-admin", &role("Role", "dev", "r", json!([rule])))
    };
    let error = write(vec!["get"; 1000], vec!["n".repeat(100_000)]).expect_err("100 MB of combinations");
    assert!(error.code == 403 && error.message.contains("too large to compare"), "{error:?}");
    // The most combinations that are checked, each with the longest name that an object can have.
    let names = (0..10_000).map(|index| format!("{index:0253}")).collect();
    write(vec!["get", "delete"], names).expect("the administrator holds these permissions");
}

#[test]
fn role_that_thousands_of_crds_add_to_can_be_bound_by_its_holder() {
    let verbs = ["get", "list", "watch", "create", "update", "patch", "delete", "deletecollection"];
    let rule =
        |crd| json!({"verbs": verbs, "apiGroups": [format!("g{crd}.example.com")], "resources": ["things"]});
    let role_for = |crds: usize| {
        let rules = (0..crds).map(rule).collect();
        (RBAC, "clusterroles", role("ClusterRole", "", &format!("crds-{crds}"), rules))
    };
    let held = grant("dev", "a", ("ClusterRole", "crds-3000"), "dev-admin");
    let authorizer = cluster(&[role_for(2999), role_for(3000), role_for(3001), held]);
    let bind = |namespace: &str, role: &str| {
        let new = binding(namespace, "x", ("ClusterRole", role), json!({"kind": "User", "name": "y"}));
        check_binding(&authorizer.rbac, |a| authorizer.authorize(a), &user("dev-admin"), &new, None)
    };
    assert_eq!(bind("dev", "crds-2999"), Ok(()));
    assert_eq!(bind("dev", "crds-3000"), Ok(()));
    let error = bind("dev", "crds-3001").expect_err("one rule is not held");
    assert!(error.message.contains("not currently held:\n{APIGroups:[\"g3000.example.com\"]"), "{error:?}");
    bind("other", "crds-3000").expect_err("the rules are held only in one namespace");
}

#[test]
fn role_with_many_bindings_is_held_once() {
    let held = |bindings: usize| {
        let bind = |index| grant("dev", &format!("b{index}"), ("ClusterRole", "admin"), "dev-admin");
        cluster(&Vec::from_iter((0..bindings).map(bind))).rbac.rules_for(&user("dev-admin"), "dev").len()
    };
    assert_eq!(held(100), held(1));
}

#[test]
fn aggregation_label_is_checked_for_escalation() {
    let authorizer = cluster(&[grant("", "b", ("ClusterRole", "admin"), "dev-admin")]);
    let everything = json!([{"verbs": ["*"], "apiGroups": ["*"], "resources": ["*"]}]);
    let old = role("ClusterRole", "", "all", everything);
    let update = |old: &Value, field: &str, value: Value| {
        let mut new = old.clone();
        new["metadata"][field] = value;
        let authorize = |a: &auth::Attributes<'_>| authorizer.authorize(a);
        check_role(&authorizer.rbac, authorize, &user("dev-admin"), &new, Some(old))
            .map_err(|error| error.code)
    };
    let label = json!({"rbac.authorization.k8s.io/aggregate-to-edit": "true"});
    assert_eq!(update(&old, "labels", label.clone()), Err(403));
    assert_eq!(update(&old, "finalizers", json!([])), Ok(()));
    let pods = json!([{"verbs": ["get"], "apiGroups": [""], "resources": ["pods"]}]);
    let mut small = role("ClusterRole", "", "small", pods);
    assert_eq!(update(&small, "labels", label.clone()), Ok(()));
    // An aggregation rule can pull in any permission.
    small["aggregationRule"] = json!({"clusterRoleSelectors": [{"matchLabels": {"a": "b"}}]});
    assert_eq!(update(&small, "labels", label), Err(403));
}

#[test]
fn default_policy_is_well_formed() {
    let objects = auth::bootstrap_policy();
    let key =
        |o: &Value| (o["kind"].clone(), o["metadata"]["namespace"].clone(), o["metadata"]["name"].clone());
    let mut keys: Vec<String> = objects.iter().map(|o| format!("{:?}", key(o))).collect();
    let all = keys.len();
    keys.sort();
    keys.dedup();
    assert_eq!(keys.len(), all, "object names must be unique");
    for object in &objects {
        for rule in object["rules"].as_array().into_iter().flatten() {
            let empty = |field: &str| rule[field].as_array().is_none_or(Vec::is_empty);
            assert!(!empty("verbs"), "{object}");
            assert!(!empty("nonResourceURLs") || (!empty("apiGroups") && !empty("resources")), "{object}");
        }
        if let Some(role) = object["roleRef"]["name"].as_str() {
            let kind = &object["roleRef"]["kind"];
            let found = objects.iter().any(|o| o["kind"] == *kind && o["metadata"]["name"] == role);
            assert!(found, "role {role} does not exist");
        }
    }
}
