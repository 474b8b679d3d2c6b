//! Validating and mutating admission policies.

use http::Method;
use serde_json::{Value, json};

use crate::api::{Api, Reply, eventually, send_as};

const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";
const PODS: &str = "/api/v1/namespaces/default/pods";
const GROUP: &str = "/apis/admissionregistration.k8s.io/v1";

fn matching(resource: &str) -> Value {
    json!({"resourceRules": [{"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": [resource]}]})
}

/// Creates a policy of `phase` for `resource`, and a binding of the same name.
async fn bind(api: &Api, phase: &str, name: &str, resource: &str, mut policy: Value, mut binding: Value) {
    policy["matchConstraints"] = matching(resource);
    binding["policyName"] = json!(name);
    for (plural, spec) in [("policies", policy), ("policybindings", binding)] {
        let reply = api
            .post(
                &format!("{GROUP}/{phase}admission{plural}"),
                &json!({"metadata": {"name": name}, "spec": spec}),
            )
            .await;
        assert_eq!(reply.headers.get("warning"), None);
        reply.expect(201);
    }
}

async fn create(api: &Api, name: &str, data: Value) -> Reply {
    api.post(CONFIG_MAPS, &json!({"metadata": {"name": name}, "data": data})).await
}

#[track_caller]
fn assert_denied(reply: Reply, code: u16, ending: &str) {
    let status = reply.expect(code);
    assert!(status["message"].as_str().is_some_and(|message| message.ends_with(ending)), "{status}");
}

#[tokio::test]
async fn validation_uses_params_variables_and_messages() {
    let api = Api::start().await;
    create(&api, "limits", json!({"max": "2"})).await.expect(201);
    let policy = json!({
        "paramKind": {"apiVersion": "v1", "kind": "ConfigMap"},
        "matchConditions": [{"name": "not-exempt", "expression": "request.name != 'exempt'"}],
        "variables": [{"name": "size", "expression": "int(object.data.size)"}, {"name": "unused", "expression": "1 / 0"}],
        "validations": [
            {"expression": "variables.size <= int(params.data.max)", "messageExpression": "'at most ' + params.data.max"},
            {"expression": "variables.size != 0", "reason": "Forbidden"},
            {"expression": "namespaceObject.metadata.name == 'default' && oldObject == null"},
            {"expression": "authorizer.requestResource.check('delete').allowed()"},
            {"expression": "!authorizer.serviceAccount('default', 'x').group('').resource('secrets').check('get').allowed()"},
        ],
    });
    let binding = json!({"validationActions": ["Deny"], "paramRef": {"name": "limits", "parameterNotFoundAction": "Deny"}});
    bind(&api, "validating", "size", "configmaps", policy, binding).await;

    create(&api, "small", json!({"size": "2"})).await.expect(201);
    create(&api, "exempt", json!({"size": "9"})).await.expect(201);
    let expected = "configmaps \"big\" is forbidden: ValidatingAdmissionPolicy 'size' with binding 'size' denied request: at most 2";
    assert_denied(create(&api, "big", json!({"size": "3"})).await, 422, expected);
    api.get(&format!("{CONFIG_MAPS}/big")).await.expect(404);
    assert_denied(
        create(&api, "zero", json!({"size": "0"})).await,
        403,
        "failed expression: variables.size != 0",
    );
    assert_denied(create(&api, "none", json!({"other": ""})).await, 422, "no such key: size");
    api.delete(&format!("{CONFIG_MAPS}/limits")).await.expect(200);
    assert_denied(
        create(&api, "late", json!({"size": "1"})).await,
        422,
        "with `Deny` parameterNotFoundAction",
    );
}

#[tokio::test]
async fn warnings_and_ignored_failures_admit_the_request() {
    let api = Api::start().await;
    let warn = json!({"validations": [{"expression": "false", "message": "careful"}]});
    bind(&api, "validating", "warn", "configmaps", warn, json!({"validationActions": ["Warn", "Audit"]}))
        .await;
    let broken = json!({"failurePolicy": "Ignore", "validations": [{"expression": "object.missing == 1"}]});
    bind(&api, "validating", "broken", "configmaps", broken, json!({"validationActions": ["Deny"]})).await;
    let reply = create(&api, "a", json!({})).await;
    assert_eq!(
        reply.headers["warning"],
        "299 - \"Validation failed for ValidatingAdmissionPolicy 'warn' with binding 'warn': careful\""
    );
    reply.expect(201);
}

#[tokio::test]
async fn an_expensive_expression_runs_up_to_the_cost_limit() {
    let api = Api::start().await;
    let policy = json!({"validations": [{"expression": "lists.range(int(object.data.n)).size() > 0"}]});
    bind(&api, "validating", "cost", "configmaps", policy, json!({"validationActions": ["Deny"]})).await;
    create(&api, "a", json!({"n": "100000"})).await.expect(201);
    assert_denied(create(&api, "b", json!({"n": "9000000000"})).await, 422, "actual cost limit exceeded");
}

#[tokio::test]
async fn mutations_are_merged_defaulted_and_reinvoked() {
    let api = Api::start().await;
    let apply = |expression: &str| json!({"patchType": "ApplyConfiguration", "applyConfiguration": {"expression": expression}});
    let patch = |expression: &str| json!({"patchType": "JSONPatch", "jsonPatch": {"expression": expression}});
    let count = json!({"reinvocationPolicy": "IfNeeded", "mutations": [
        apply("Object{metadata: Object.metadata{labels: {'count': string(object.spec.containers.size())}}}"),
    ]});
    let sidecar = json!({"reinvocationPolicy": "Never", "mutations": [
        apply("Object{spec: Object.spec{containers: [Object.spec.containers{name: 'sidecar', image: 'proxy'}]}}"),
        patch("[JSONPatch{op: 'add', path: '/metadata/labels/' + jsonpatch.escapeKey('a.io/b'), value: 'c'}]"),
        patch("[JSONPatch{op: 'test', path: '/kind', value: 'Other'}, JSONPatch{op: 'remove', path: '/spec'}]"),
    ]});
    bind(&api, "mutating", "a-count", "pods", count, json!({})).await;
    bind(&api, "mutating", "b-sidecar", "pods", sidecar, json!({})).await;
    api.post("/api/v1/namespaces/default/serviceaccounts", &json!({"metadata": {"name": "runner"}}))
        .await
        .expect(201);
    let pod = |name: &str| json!({"metadata": {"name": name}, "spec": {"serviceAccountName": "runner", "containers": [{"name": "main", "image": "app"}]}});
    let created = api.post(PODS, &pod("a")).await.expect(201);
    assert_eq!(created["metadata"]["labels"], json!({"count": "2", "a.io/b": "c"}));
    assert_eq!(created["spec"]["containers"][1]["imagePullPolicy"], "Always");

    let atomic = json!({"reinvocationPolicy": "Never", "mutations": [apply("Object{spec: Object.spec{tolerations: []}}")]});
    bind(&api, "mutating", "c-atomic", "pods", atomic, json!({})).await;
    assert_denied(
        api.post(PODS, &pod("b")).await,
        403,
        "may not mutate atomic arrays, maps or structs: .spec.tolerations",
    );
}

#[tokio::test]
async fn status_reports_expressions_that_do_not_fit_the_schema() {
    let api = Api::start().await;
    let policy = json!({"validations": [
        {"expression": "object.spec.containers.all(c, c.name != '')"},
        {"expression": "object.spec.priority > '1'", "messageExpression": "'' + object.spec.missing"},
    ]});
    bind(&api, "validating", "typed", "pods", policy, json!({"validationActions": ["Deny"]})).await;
    let status = async || {
        api.get(&format!("{GROUP}/validatingadmissionpolicies/typed")).await.expect(200)["status"].take()
    };
    eventually("the policy is type-checked", async || status().await["observedGeneration"] == 1).await;
    let status = status().await;
    let warnings = status["typeChecking"]["expressionWarnings"].as_array().expect("warnings");
    let expected = [
        (
            "spec.validations[1].expression",
            "/v1, Kind=Pod: ERROR: <input>:1:22: found no matching overload for '_>_' applied to '(int, string)'",
        ),
        (
            "spec.validations[1].messageExpression",
            "/v1, Kind=Pod: ERROR: <input>:1:17: undefined field 'missing'",
        ),
    ];
    let found: Vec<_> = warnings
        .iter()
        .filter_map(|it| Some((it["fieldRef"].as_str()?, it["warning"].as_str()?.lines().next()?)))
        .collect();
    assert_eq!(found, expected);
}

#[tokio::test]
async fn an_author_must_be_able_to_read_the_params() {
    let api = Api::start().await;
    let rbac = "/apis/rbac.authorization.k8s.io/v1";
    let rules = json!([{"apiGroups": ["admissionregistration.k8s.io"], "resources": ["*"], "verbs": ["*"]}]);
    api.post(&format!("{rbac}/clusterroles"), &json!({"metadata": {"name": "author"}, "rules": rules}))
        .await
        .expect(201);
    let grant = json!({"metadata": {"name": "author"}, "subjects": [{"kind": "User", "name": "ann"}],
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "author"}});
    api.post(&format!("{rbac}/clusterrolebindings"), &grant).await.expect(201);
    let ann = api.user("ann");
    let post = async |plural: &str, spec: &Value| {
        let body = json!({"metadata": {"name": "leak"}, "spec": spec}).to_string();
        send_as(
            &ann,
            Method::POST,
            &format!("{GROUP}/{plural}"),
            &[("content-type", "application/json")],
            &body,
        )
        .await
    };
    let policy = json!({"paramKind": {"apiVersion": "v1", "kind": "Secret"}, "matchConstraints": matching("pods"), "validations": [{"expression": "true"}]});
    eventually("the role is in effect", async || {
        post("validatingadmissionpolicies", &policy).await.code != 403
    })
    .await;
    assert_denied(
        post("validatingadmissionpolicies", &policy).await,
        422,
        "paramKind (kind=Secret, apiVersion=v1)",
    );
    let binding = json!({"policyName": "leak", "validationActions": ["Warn"], "paramRef": {"name": "s", "parameterNotFoundAction": "Deny"}});
    assert_denied(
        post("validatingadmissionpolicybindings", &binding).await,
        422,
        "the object referenced by paramRef",
    );
}
