//! Tests of the built-in plugins through the public interface of the chain.

use std::collections::BTreeMap;
use std::sync::Arc;

use admission::{Admission, AdmissionRequest, Diagnostics, Operation, View};
use apimachinery::{ApiError, GroupVersionKind, GroupVersionResource};
use async_trait::async_trait;
use auth::UserInfo;
use jiff::Timestamp;
use serde_json::{Value, json};

/// Objects by resource, namespace and name.
#[derive(Default)]
struct Cluster(BTreeMap<(String, String, String), Arc<Value>>);

impl Cluster {
    fn with(mut self, resource: &str, object: Value) -> Self {
        let text = |field: &str| object["metadata"][field].as_str().unwrap_or_default().to_owned();
        self.0.insert((resource.to_owned(), text("namespace"), text("name")), Arc::new(object));
        self
    }
}

#[async_trait]
impl View for Cluster {
    async fn get(
        &self,
        _group: &str,
        resource: &str,
        namespace: &str,
        name: &str,
    ) -> Result<Option<Arc<Value>>, ApiError> {
        Ok(self.0.get(&(resource.to_owned(), namespace.to_owned(), name.to_owned())).cloned())
    }

    async fn list(&self, _group: &str, resource: &str, namespace: &str) -> Result<Vec<Arc<Value>>, ApiError> {
        let fits = |key: &(String, String, String)| {
            key.0 == resource && (namespace.is_empty() || key.1 == namespace)
        };
        Ok(self.0.iter().filter(|(key, _)| fits(key)).map(|(_, object)| object.clone()).collect())
    }
}

fn cluster() -> Cluster {
    Cluster::default()
        .with("namespaces", json!({"metadata": {"name": "dev"}, "status": {"phase": "Active"}}))
        .with("namespaces", json!({"metadata": {"name": "old"}, "status": {"phase": "Terminating"}}))
        .with("namespaces", json!({"metadata": {"name": "kube-node-lease"}}))
        .with("serviceaccounts", json!({"metadata": {"namespace": "dev", "name": "default"}}))
        .with(
            "serviceaccounts",
            json!({
                "metadata": {"namespace": "dev", "name": "quiet"},
                "automountServiceAccountToken": false,
                "imagePullSecrets": [{"name": "pull"}],
            }),
        )
        .with("nodes", json!({"metadata": {"name": "n1", "uid": "u"}}))
        .with(
            "pods",
            json!({
                "metadata": {"namespace": "dev", "name": "mine", "uid": "u"},
                "spec": {"nodeName": "n1", "volumes": [
                    {"projected": {"sources": [{"serviceAccountToken": {"path": "token"}}]}},
                    {"persistentVolumeClaim": {"claimName": "disk"}},
                ]},
            }),
        )
        .with("pods", json!({"metadata": {"namespace": "dev", "name": "other", "uid": "u"}, "spec": {"nodeName": "n2"}}))
}

fn request(operation: Operation, group: &str, resource: &str, object: Value) -> AdmissionRequest {
    let text = |field: &str| object["metadata"][field].as_str().unwrap_or_default().to_owned();
    let (resource, subresource) = resource.split_once('/').unwrap_or((resource, ""));
    AdmissionRequest {
        operation,
        gvk: GroupVersionKind::new(group, "v1", "Any"),
        gvr: GroupVersionResource::new(group, "v1", resource),
        subresource: subresource.to_owned(),
        namespace: text("namespace"),
        name: text("name"),
        object: (operation != Operation::Delete).then_some(object),
        old_object: None,
        options: None,
        user: UserInfo::new("jane", ["system:authenticated"]),
        dry_run: false,
        now: Timestamp::UNIX_EPOCH,
        random_suffix: "x7k2p9q".to_owned(),
    }
}

fn as_node(mut request: AdmissionRequest, old: Option<Value>) -> AdmissionRequest {
    request.user = UserInfo::new("system:node:n1", ["system:nodes", "system:authenticated"]);
    request.old_object = old.map(Arc::new);
    request
}

async fn run(mut request: AdmissionRequest, view: &Cluster) -> Result<Value, String> {
    let chain = Admission::new();
    let result = async {
        chain.mutate(&mut request, view).await?;
        chain.validate(&request, view, &mut Diagnostics::default()).await?;
        Ok::<_, ApiError>(request.object.take().unwrap_or_default())
    };
    result.await.map_err(|e| format!("{} {}", e.code, e.message))
}

async fn check(request: AdmissionRequest, expected: Result<(), &str>) {
    let context =
        format!("{:?} {}/{} as {}", request.operation, request.gvr.resource, request.name, request.user.name);
    let found = run(request, &cluster()).await.map(|_| ());
    assert_eq!(found, expected.map_err(str::to_owned), "{context}");
}

fn pod(name: &str, spec: Value) -> Value {
    json!({"metadata": {"namespace": "dev", "name": name}, "spec": spec})
}

#[tokio::test]
async fn pod_gets_service_account_token_tolerations_and_priority() {
    let spec = json!({"containers": [{"name": "a"}, {"name": "b", "volumeMounts": [
        {"name": "own", "mountPath": "/var/run/secrets/kubernetes.io/serviceaccount"},
    ]}], "initContainers": [{"name": "i"}]});
    let once =
        run(request(Operation::Create, "", "pods", pod("web", spec)), &cluster()).await.expect("admitted");
    let spec = &once["spec"];
    assert_eq!(spec["serviceAccountName"], "default");
    assert_eq!(spec["priority"], 0);
    assert_eq!(spec["preemptionPolicy"], "PreemptLowerPriority");
    assert_eq!(spec["tolerations"].as_array().map(Vec::len), Some(2));
    let mount = json!({
        "name": "kube-api-access-x7k2p",
        "readOnly": true,
        "mountPath": "/var/run/secrets/kubernetes.io/serviceaccount",
    });
    assert_eq!(spec["containers"][0]["volumeMounts"], json!([mount]));
    assert_eq!(spec["initContainers"][0]["volumeMounts"], json!([mount]));
    assert_eq!(spec["containers"][1]["volumeMounts"][0]["name"], "own");
    assert_eq!(
        spec["volumes"][0]["projected"]["sources"][0],
        json!({"serviceAccountToken": {"expirationSeconds": 3607, "path": "token"}})
    );
    let twice =
        run(request(Operation::Create, "", "pods", once.clone()), &cluster()).await.expect("admitted");
    assert_eq!(twice, once, "admission must be idempotent");
}

#[tokio::test]
async fn plugins_add_no_nulls_for_policies_and_webhooks_to_see() {
    let limits = json!({"limits": [{"type": "Container", "default": {"cpu": "1"}}]});
    let view =
        cluster().with("limitranges", json!({"metadata": {"namespace": "dev", "name": "l"}, "spec": limits}));
    let request = request(Operation::Create, "", "pods", pod("web", json!({"containers": [{"name": "a"}]})));
    let admitted = run(request, &view).await.expect("admitted");
    assert_eq!(admitted["spec"]["containers"][0]["resources"]["limits"]["cpu"], "1");
    assert!(!admitted.to_string().contains("null"), "{admitted}");
}

#[tokio::test]
async fn service_account_disables_automount_and_supplies_pull_secrets() {
    let spec = json!({"serviceAccountName": "quiet", "containers": [{"name": "a"}]});
    let quiet =
        run(request(Operation::Create, "", "pods", pod("web", spec)), &cluster()).await.expect("admitted");
    assert!(quiet["spec"]["volumes"].is_null(), "{quiet}");
    assert_eq!(quiet["spec"]["imagePullSecrets"], json!([{"name": "pull"}]));
    let missing = pod("web", json!({"serviceAccountName": "no"}));
    check(
        request(Operation::Create, "", "pods", missing),
        Err("403 pods \"web\" is forbidden: error looking up service account dev/no: serviceaccount \"no\" not found"),
    )
    .await;
    let mut unnamed = pod("", json!({"serviceAccountName": "no"}));
    unnamed["metadata"]["generateName"] = json!("web-");
    check(
        request(Operation::Create, "", "pods", unnamed),
        Err("403 pods \"web-\" is forbidden: error looking up service account dev/no: serviceaccount \"no\" not found"),
    )
    .await;
}

#[tokio::test]
async fn missing_terminating_and_system_namespaces_are_protected() {
    let map = |namespace: &str| json!({"metadata": {"namespace": namespace, "name": "m"}});
    let namespace = |name: &str| json!({"metadata": {"name": name}});
    check(request(Operation::Create, "", "configmaps", map("dev")), Ok(())).await;
    check(request(Operation::Create, "", "configmaps", map("no")), Err("404 namespaces \"no\" not found"))
        .await;
    check(
        request(Operation::Create, "", "configmaps", map("old")),
        Err("403 configmaps \"m\" is forbidden: unable to create new content in namespace old because it is being \
             terminated"),
    )
    .await;
    check(request(Operation::Update, "", "configmaps", map("old")), Ok(())).await;
    check(request(Operation::Delete, "", "configmaps", map("old")), Ok(())).await;
    check(request(Operation::Delete, "", "namespaces", namespace("dev")), Ok(())).await;
    check(
        request(Operation::Delete, "", "namespaces", namespace("kube-system")),
        Err("403 namespaces \"kube-system\" is forbidden: this namespace may not be deleted"),
    )
    .await;
}

#[tokio::test]
async fn priority_class_resolves_to_a_priority() {
    let class = json!({"metadata": {"name": "high"}, "value": 1000, "preemptionPolicy": "Never"});
    let default = json!({"metadata": {"name": "usual"}, "value": 7, "globalDefault": true});
    let view = cluster().with("priorityclasses", class).with("priorityclasses", default);
    let admit =
        async |spec: Value| run(request(Operation::Create, "", "pods", pod("web", spec)), &view).await;
    let high = admit(json!({"priorityClassName": "high"})).await.expect("admitted");
    assert_eq!(
        (&high["spec"]["priority"], &high["spec"]["preemptionPolicy"]),
        (&json!(1000), &json!("Never"))
    );
    let usual = admit(json!({})).await.expect("admitted");
    assert_eq!(
        (&usual["spec"]["priority"], &usual["spec"]["priorityClassName"]),
        (&json!(7), &json!("usual"))
    );
    let critical = admit(json!({"priorityClassName": "system-node-critical"})).await.expect("admitted");
    assert_eq!(critical["spec"]["priority"], 2_000_001_000);
    assert_eq!(
        admit(json!({"priorityClassName": "no"})).await,
        Err("403 pods \"web\" is forbidden: no PriorityClass with name no was found".to_owned())
    );
    assert_eq!(
        admit(json!({"priorityClassName": "high", "priority": 3})).await,
        Err("403 pods \"web\" is forbidden: the integer value of priority (3) must not be provided in pod spec; \
             priority admission controller computed 1000 from the given PriorityClass name"
            .to_owned())
    );
    let second = json!({"metadata": {"name": "second"}, "globalDefault": true});
    assert_eq!(
        run(request(Operation::Create, "scheduling.k8s.io", "priorityclasses", second), &view).await,
        Err("403 priorityclasses.scheduling.k8s.io \"second\" is forbidden: PriorityClass usual is already marked as \
             default. Only one default can exist"
            .to_owned())
    );
}

#[tokio::test]
async fn new_objects_get_taints_finalizers_and_default_classes() {
    let class = |name: &str, created: &str| {
        json!({"metadata": {"name": name, "creationTimestamp": created, "annotations": {
            "storageclass.kubernetes.io/is-default-class": "true",
        }}})
    };
    let view = cluster()
        .with("storageclasses", class("first", "2026-01-01T00:00:00Z"))
        .with("storageclasses", class("second", "2026-02-01T00:00:00Z"));
    let node = json!({"metadata": {"name": "n"}});
    let node = run(request(Operation::Create, "", "nodes", node), &view).await.expect("admitted");
    assert_eq!(
        node["spec"]["taints"],
        json!([{"key": "node.kubernetes.io/not-ready", "effect": "NoSchedule"}])
    );
    let claim = json!({"metadata": {"namespace": "dev", "name": "c"}, "spec": {}});
    let claim = request(Operation::Create, "", "persistentvolumeclaims", claim);
    let claim = run(claim, &view).await.expect("admitted");
    assert_eq!(claim["metadata"]["finalizers"], json!(["kubernetes.io/pvc-protection"]));
    assert_eq!(claim["spec"]["storageClassName"], "second");
}

#[tokio::test]
async fn runtime_class_sets_overhead_and_scheduling() {
    let class = json!({
        "metadata": {"name": "vm"},
        "overhead": {"podFixed": {"memory": "64Mi"}},
        "scheduling": {"nodeSelector": {"vm": "yes"}, "tolerations": [{"key": "vm"}]},
    });
    let view = cluster().with("runtimeclasses", class);
    let admit =
        async |spec: Value| run(request(Operation::Create, "", "pods", pod("web", spec)), &view).await;
    let spec = &admit(json!({"runtimeClassName": "vm"})).await.expect("admitted")["spec"];
    assert_eq!(spec["overhead"], json!({"memory": "64Mi"}));
    assert_eq!(spec["nodeSelector"], json!({"vm": "yes"}));
    assert_eq!(spec["tolerations"][2], json!({"key": "vm"}));
    assert_eq!(
        admit(json!({"runtimeClassName": "no"})).await,
        Err("403 pods \"web\" is forbidden: pod rejected: RuntimeClass \"no\" not found".to_owned())
    );
    assert_eq!(
        admit(json!({"overhead": {"memory": "1Gi"}})).await,
        Err("403 pods \"web\" is forbidden: pod rejected: Pod Overhead set without corresponding RuntimeClass defined \
             Overhead"
            .to_owned())
    );
}

#[tokio::test]
async fn kubelet_can_only_modify_its_own_pods() {
    let mirror = |node: &str| {
        json!({
            "metadata": {
                "namespace": "dev",
                "name": "static",
                "annotations": {"kubernetes.io/config.mirror": "hash"},
                "ownerReferences": [{"apiVersion": "v1", "kind": "Node", "name": node, "uid": "u", "controller": true}],
            },
            "spec": {"nodeName": node},
        })
    };
    let create = |object: Value| as_node(request(Operation::Create, "", "pods", object), None);
    check(create(mirror("n1")), Ok(())).await;
    for (source, message) in [
        ("secretRef", "a mirror pod may not reference secrets"),
        ("configMapRef", "node \"n1\" can not create pods that reference configmaps"),
    ] {
        let mut referencing = mirror("n1");
        referencing["spec"]["containers"] = json!([{"envFrom": [{source: {"name": "of-others"}}]}]);
        check(create(referencing), Err(&format!("403 pods \"static\" is forbidden: {message}"))).await;
    }
    check(
        create(mirror("n2")),
        Err("403 pods \"static\" is forbidden: node \"n1\" can only create pods with spec.nodeName set to itself"),
    )
    .await;
    check(
        create(pod("web", json!({"nodeName": "n1"}))),
        Err("403 pods \"web\" is forbidden: pod does not have \"kubernetes.io/config.mirror\" annotation, node \"n1\" \
             can only create mirror pods"),
    )
    .await;
    let delete = |name: &str| as_node(request(Operation::Delete, "", "pods", pod(name, json!({}))), None);
    check(delete("mine"), Ok(())).await;
    check(
        delete("other"),
        Err("403 pods \"other\" is forbidden: node \"n1\" can only delete pods with spec.nodeName set to itself"),
    )
    .await;
    let status = |node: &str, labels: Value| {
        let old = pod("web", json!({"nodeName": node}));
        let mut new = old.clone();
        new["metadata"]["labels"] = labels;
        as_node(request(Operation::Update, "", "pods/status", new), Some(old))
    };
    check(status("n1", Value::Null), Ok(())).await;
    check(
        status("n2", Value::Null),
        Err("403 pods \"web\" is forbidden: node \"n1\" can only update pod status for pods with spec.nodeName set to \
             itself"),
    )
    .await;
    check(
        status("n1", json!({"a": "b"})),
        Err("403 pods \"web\" is forbidden: node \"n1\" cannot update labels through pod status"),
    )
    .await;
}

#[tokio::test]
async fn kubelet_can_only_modify_its_own_node_lease_and_tokens() {
    let node = |name: &str, labels: Value| json!({"metadata": {"name": name, "labels": labels}});
    let create = |object: Value| as_node(request(Operation::Create, "", "nodes", object), None);
    let update = |object: Value| {
        as_node(request(Operation::Update, "", "nodes", object), Some(node("n1", Value::Null)))
    };
    let allowed = json!({"kubernetes.io/hostname": "n1", "node.kubernetes.io/x": "y", "team": "z"});
    check(create(node("n1", allowed.clone())), Ok(())).await;
    check(update(node("n1", allowed)), Ok(())).await;
    check(
        create(node("n2", Value::Null)),
        Err("403 nodes \"n2\" is forbidden: node \"n1\" is not allowed to modify node \"n2\""),
    )
    .await;
    check(
        update(node("n1", json!({"node-restriction.kubernetes.io/a": "b", "node-role.kubernetes.io/c": ""}))),
        Err("403 nodes \"n1\" is forbidden: node \"n1\" is not allowed to modify labels: \
             node-restriction.kubernetes.io/a, node-role.kubernetes.io/c"),
    )
    .await;
    let mut untainted = node("n1", Value::Null);
    untainted["spec"]["taints"] = json!([{"key": "a", "effect": "NoSchedule"}]);
    check(
        update(untainted),
        Err("403 nodes \"n1\" is forbidden: node \"n1\" is not allowed to modify taints"),
    )
    .await;

    let token = |bound: Value| {
        let object =
            json!({"metadata": {"namespace": "dev", "name": "default"}, "spec": {"boundObjectRef": bound}});
        as_node(request(Operation::Create, "", "serviceaccounts/token", object), None)
    };
    check(token(json!({"apiVersion": "v1", "kind": "Pod", "name": "mine", "uid": "u"})), Ok(())).await;
    let mut wrong_audience = token(json!({"apiVersion": "v1", "kind": "Pod", "name": "mine", "uid": "u"}));
    wrong_audience.object.get_or_insert_default()["spec"]["audiences"] = json!(["vault"]);
    let rejected = "403 serviceaccounts \"default\" is forbidden: audience \"vault\" not found in pod spec volume, \
         system:node:n1 is not authorized to request tokens for this audience";
    check(wrong_audience, Err(rejected)).await;
    check(
        token(Value::Null),
        Err("403 serviceaccounts \"default\" is forbidden: node requested token not bound to a pod"),
    )
    .await;
    check(
        token(json!({"apiVersion": "v1", "kind": "Pod", "name": "other", "uid": "u"})),
        Err("403 serviceaccounts \"default\" is forbidden: node requested token bound to a pod scheduled on a different \
             node"),
    )
    .await;
    let lease = json!({"metadata": {"namespace": "kube-node-lease", "name": "n2"}});
    check(
        as_node(request(Operation::Create, "coordination.k8s.io", "leases", lease), None),
        Err("403 leases.coordination.k8s.io \"n2\" is forbidden: can only access node lease with the same name as the \
             requesting node"),
    )
    .await;
}

/// Asserts that a request is forbidden for `reason`, or admitted if `reason` is empty.
async fn check_reason(request: AdmissionRequest, view: &Cluster, reason: &str) {
    match run(request, view).await {
        Ok(object) => assert_eq!(reason, "", "admitted {object}"),
        Err(error) => {
            assert!(!reason.is_empty() && error.starts_with("403") && error.contains(reason), "{error}")
        }
    }
}

/// Returns `object` with the JSON merge patch `change`.
fn patched(object: &Value, change: &Value) -> Value {
    apimachinery::patch::merge_patch::apply(object, change)
}

#[tokio::test]
async fn mirror_pod_is_controlled_by_its_node_and_refers_to_nothing() {
    let owner = json!({"apiVersion": "v1", "kind": "Node", "name": "n1", "uid": "u", "controller": true});
    let owned = |change: Value| json!({"metadata": {"ownerReferences": [patched(&owner, &change)]}});
    let volume = |volume: Value| json!({"spec": {"volumes": [volume]}});
    let mut mirror = patched(&pod("static", json!({"nodeName": "n1"})), &owned(json!({})));
    mirror["metadata"]["annotations"] = json!({"kubernetes.io/config.mirror": "hash"});
    for (change, reason) in [
        (volume(json!({"hostPath": {"path": "/a"}})), ""),
        (json!({"metadata": {"ownerReferences": null}}), "with an owner reference"),
        (json!({"metadata": {"ownerReferences": [owner, owner]}}), "with a single owner reference"),
        (owned(json!({"controller": false})), "with a controller owner reference"),
        (owned(json!({"blockOwnerDeletion": true})), "must not set blockOwnerDeletion"),
        (owned(json!({"uid": "old"})), "UID mismatch"),
        (json!({"spec": {"resourceClaims": [{"resourceClaimTemplateName": "t"}]}}), "resourceclaims"),
        (volume(json!({"csi": {"driver": "d"}})), "csidrivers"),
        (volume(json!({"glusterfs": {"endpoints": "e"}})), "endpoints"),
        (volume(json!({"projected": {"sources": [{"clusterTrustBundle": {}}]}})), "clustertrustbundles"),
    ] {
        let create = request(Operation::Create, "", "pods", patched(&mirror, &change));
        check_reason(as_node(create, None), &cluster(), reason).await;
    }
}

#[tokio::test]
async fn kubelet_cannot_change_the_fields_of_other_components() {
    let claims = "persistentvolumeclaims/status";
    let old = pod("n1", json!({"nodeName": "n1"}));
    for (resource, change, reason) in [
        ("pods/status", json!({"metadata": {"labels": {}}}), ""),
        (
            "pods/status",
            json!({"status": {"extendedResourceClaimStatus": {"resourceClaimName": "c"}}}),
            "extended",
        ),
        ("nodes", json!({"spec": {"configSource": {"configMap": {"name": "c"}}}}), "configSource"),
        (
            claims,
            json!({"status": {"capacity": {"storage": "2Gi"}, "conditions": [{"type": "Resizing"}]}}),
            "",
        ),
        (claims, json!({"status": {"phase": "Lost"}}), "status.phase"),
        (claims, json!({"metadata": {"finalizers": ["a/b"]}}), "metadata.finalizers"),
        ("persistentvolumeclaims", json!({}), "may only update PVC status"),
    ] {
        let update = request(Operation::Update, "", resource, patched(&old, &change));
        check_reason(as_node(update, Some(old.clone())), &cluster(), reason).await;
    }
    for operation in [Operation::Create, Operation::Update, Operation::Delete] {
        for (node, reason) in
            [(json!("n1"), ""), (json!("n2"), "same NodeName"), (Value::Null, "same NodeName")]
        {
            let slice = json!({"metadata": {"name": "s"}, "spec": {"nodeName": node}});
            let old = (operation != Operation::Create).then(|| slice.clone());
            let write = request(operation, "resource.k8s.io", "resourceslices", slice);
            check_reason(as_node(write, old), &cluster(), reason).await;
        }
    }
}

#[tokio::test]
async fn kubelet_gets_tokens_only_for_audiences_that_its_pod_uses() {
    let view = cluster()
        .with(
            "pods",
            json!({"metadata": {"namespace": "dev", "name": "bare", "uid": "u"}, "spec": {"nodeName": "n1"}}),
        )
        .with("persistentvolumeclaims", pod("disk", json!({"volumeName": "pv"})))
        .with("persistentvolumes", json!({"metadata": {"name": "pv"}, "spec": {"csi": {"driver": "d"}}}))
        .with(
            "csidrivers",
            json!({"metadata": {"name": "d"}, "spec": {"tokenRequests": [{"audience": "csi"}]}}),
        );
    for (name, audiences, reason) in [
        ("mine", json!(["csi"]), ""),
        ("mine", json!(["csi", "csi"]), "0 or 1 audiences"),
        ("bare", json!(["csi"]), "not found in pod spec volume"),
        ("bare", json!([]), "not found in pod spec volume"),
    ] {
        let bound = json!({"apiVersion": "v1", "kind": "Pod", "name": name, "uid": "u"});
        let token = pod("default", json!({"boundObjectRef": bound, "audiences": audiences}));
        let create = request(Operation::Create, "", "serviceaccounts/token", token);
        check_reason(as_node(create, None), &view, reason).await;
    }
}

#[tokio::test]
async fn limit_range_defaults_and_bounds_resources() {
    let range = json!({
        "metadata": {"namespace": "dev", "name": "bounds"},
        "spec": {"limits": [
            {"type": "Container", "default": {"cpu": "500m"}, "defaultRequest": {"cpu": "100m"}, "max": {"cpu": "1"}},
            {"type": "Pod", "max": {"cpu": "1200m"}},
            {"type": "PersistentVolumeClaim", "max": {"storage": "1Gi"}},
        ]},
    });
    let view = cluster().with("limitranges", range);
    let admit =
        async |spec: Value| run(request(Operation::Create, "", "pods", pod("web", spec)), &view).await;
    let filled = admit(json!({"containers": [{"name": "a"}]})).await.expect("admitted");
    assert_eq!(
        filled["spec"]["containers"][0]["resources"],
        json!({"limits": {"cpu": "500m"}, "requests": {"cpu": "100m"}})
    );
    assert_eq!(
        filled["metadata"]["annotations"]["kubernetes.io/limit-ranger"],
        "LimitRanger plugin set: cpu request for container a; cpu limit for container a"
    );
    let limit = |cpu: &str| json!({"name": cpu, "resources": {"limits": {"cpu": cpu}}});
    assert_eq!(
        admit(json!({"containers": [limit("2")]})).await,
        Err("403 pods \"web\" is forbidden: [maximum cpu usage per Container is 1, but limit is 2, maximum cpu usage \
             per Pod is 1200m, but limit is 2]"
            .to_owned())
    );
    assert_eq!(
        admit(json!({"containers": [limit("700m"), limit("600m")]})).await,
        Err("403 pods \"web\" is forbidden: maximum cpu usage per Pod is 1200m, but limit is 1300m"
            .to_owned())
    );
    let grown =
        request(Operation::Update, "", "pods/resize", pod("web", json!({"containers": [limit("2")]})));
    assert!(run(grown, &view).await.is_err(), "a resize beyond the LimitRange must be rejected");
    let claim = json!({
        "metadata": {"namespace": "dev", "name": "c"},
        "spec": {"resources": {"requests": {"storage": "2Gi"}}},
    });
    assert_eq!(
        run(request(Operation::Create, "", "persistentvolumeclaims", claim), &view).await,
        Err("403 persistentvolumeclaims \"c\" is forbidden: maximum storage usage per PersistentVolumeClaim is 1Gi, \
             but request is 2Gi"
            .to_owned())
    );
}

async fn diagnostics(mut request: AdmissionRequest, view: &Cluster) -> Diagnostics {
    let chain = Admission::new();
    let mut diagnostics = Diagnostics::default();
    chain.mutate(&mut request, view).await.expect("mutated");
    chain.validate(&request, view, &mut diagnostics).await.expect("admitted");
    diagnostics
}

#[tokio::test]
async fn pod_security_applies_the_namespace_policy() {
    let labels = |enforce: &str| json!({"pod-security.kubernetes.io/enforce": enforce});
    let with = |enforce: &str| {
        cluster().with(
            "namespaces",
            json!({"metadata": {"name": "dev", "labels": labels(enforce)}, "status": {"phase": "Active"}}),
        )
    };
    let host_network = json!({"containers": [{"name": "c"}], "hostNetwork": true});
    let create = |resource: &str, object: Value| {
        let (group, resource) = resource.split_once('/').unwrap_or(("", resource));
        request(Operation::Create, group, resource, object)
    };
    let rejected = run(create("pods", pod("bold", host_network.clone())), &with("baseline")).await;
    assert_eq!(
        rejected.expect_err("the pod is rejected"),
        "403 pods \"bold\" is forbidden: violates PodSecurity \"baseline:latest\": host namespaces (hostNetwork=true)"
    );
    let plain = pod("plain", json!({"containers": [{"name": "c"}]}));
    assert_eq!(diagnostics(create("pods", plain), &with("baseline")).await.warnings, [] as [String; 0]);

    // A workload only produces a warning; enforcement applies to its pods.
    let deployment = json!({"metadata": {"namespace": "dev", "name": "web"}, "spec": {"template": {"spec": host_network}}});
    let reported = diagnostics(create("apps/deployments", deployment), &with("baseline")).await;
    let would = "would violate PodSecurity \"baseline:latest\": host namespaces (hostNetwork=true)";
    assert_eq!(reported.warnings, [would]);
    assert_eq!(reported.audit["pod-security.kubernetes.io/audit-violations"], would);

    // Raising a namespace's level warns about existing pods that violate it.
    let mut update = request(
        Operation::Update,
        "",
        "namespaces",
        json!({"metadata": {"name": "dev", "labels": labels("baseline")}}),
    );
    update.namespace = "dev".to_owned();
    update.old_object = Some(Arc::new(json!({"metadata": {"name": "dev"}})));
    let view =
        cluster().with("pods", pod("bold", host_network.clone())).with("pods", pod("bolder", host_network));
    assert_eq!(
        diagnostics(update, &view).await.warnings,
        [
            "existing pods in namespace \"dev\" violate the new PodSecurity enforce level \"baseline:latest\"",
            "bold (and 1 other pod): host namespaces",
        ]
    );
    let wrong = json!({"metadata": {"name": "new", "labels": labels("none")}});
    check(
        create("namespaces", wrong),
        Err("422 Namespace \"new\" is invalid: metadata.labels[pod-security.kubernetes.io/enforce]: \
             Invalid value: \"none\": must be one of privileged, baseline, restricted"),
    )
    .await;
}

/// A CSR for user `jane` in group `system:masters`.
const MASTER_REQUEST: &str = "LS0tLS1CRUdJTiBDRVJUSUZJQ0FURSBSRVFVRVNULS0tLS0KTUlIa01JR0tBZ0VBTUNneEZ6QVZCZ05WQkFvTURuTjVjM1JsYlRwdFlYTjBaWEp6TVEwd0N3WURWUVFEREFScQpZVzVsTUZrd0V3WUhLb1pJemowQ0FRWUlLb1pJemowREFRY0RRZ0FFL2lvOXV0bk85dVFYLzh4d2RiNk05QVBFClkya3M3UHFCS1NJWmpUdWtzaStTK0Fia2k4czNKbHBUeURWcFd4NVJLaTBnZXhuQ1RYb2tBSDJNWkg0bVk2QUEKTUFvR0NDcUdTTTQ5QkFNQ0Ewa0FNRVlDSVFESDZLOFBKL0hlRW1Wd1RTVDJJbmV5RjhGWmVRUS81TmlRb05mZApMT0tZRWdJaEFQYUN3T0NNQ3BCMmRpSkw2dVk5WU83dlczdWljallYUnRLL3ZoRjNsdUphCi0tLS0tRU5EIENFUlRJRklDQVRFIFJFUVVFU1QtLS0tLQo=";

#[tokio::test]
async fn csr_approval_and_signing_require_signer_permission() {
    let group = "certificates.k8s.io";
    let csr = |signer: &str| json!({"metadata": {"name": "csr"}, "spec": {"signerName": signer, "request": MASTER_REQUEST}});
    let create = |signer: &str| request(Operation::Create, group, "certificatesigningrequests", csr(signer));
    check(create("example.com/own"), Ok(())).await;
    let rejected = "403 certificatesigningrequests.certificates.k8s.io \"csr\" is forbidden: use of \
                   kubernetes.io/kube-apiserver-client signer with system:masters group is not allowed";
    check(create("kubernetes.io/kube-apiserver-client"), Err(rejected)).await;

    let decide = |subresource: &str, status: Value, allowed: &str| {
        let mut object = csr("example.com/own");
        let old = object.clone();
        object["status"] = status;
        let resource = format!("certificatesigningrequests/{subresource}");
        let mut update = request(Operation::Update, group, &resource, object);
        update.old_object = Some(Arc::new(old));
        let authorize = |attributes: &auth::Attributes<'_>| {
            let auth::Target::Resource(target) = attributes.target else { panic!("not a resource") };
            assert_eq!((target.group, target.resource), (group, "signers"));
            if format!("{} {}", attributes.verb, target.name) == allowed {
                auth::Decision::Allow(String::new())
            } else {
                auth::Decision::NoOpinion(String::new())
            }
        };
        Admission::new().authorize(&update, authorize).map_err(|error| error.message)
    };
    let approved = json!({"conditions": [{"type": "Approved", "status": "True"}]});
    assert_eq!(decide("approval", approved.clone(), "approve example.com/own"), Ok(()));
    assert_eq!(decide("approval", approved.clone(), "approve example.com/*"), Ok(()));
    assert!(decide("approval", approved, "sign example.com/own").is_err());
    assert_eq!(decide("status", json!({}), "nothing"), Ok(()));
    assert_eq!(
        decide("status", json!({"certificate": "eA=="}), "approve example.com/own"),
        Err("certificatesigningrequests.certificates.k8s.io \"csr\" is forbidden: user not permitted to sign \
             requests with signerName \"example.com/own\""
            .to_owned())
    );
}

#[tokio::test]
async fn claim_expansion_requires_an_expandable_class() {
    let class = |name: &str, grows: bool| json!({"metadata": {"name": name}, "allowVolumeExpansion": grows});
    let view = cluster()
        .with("storageclasses", class("elastic", true))
        .with("storageclasses", class("stiff", false));
    let grow = async |class: &str, phase: &str, size: &str| {
        let claim = |size: &str| {
            json!({
                "metadata": {"namespace": "dev", "name": "c"}, "status": {"phase": phase},
                "spec": {"storageClassName": class, "resources": {"requests": {"storage": size}}},
            })
        };
        let mut update = request(Operation::Update, "", "persistentvolumeclaims", claim(size));
        update.old_object = Some(Arc::new(claim("1Gi")));
        run(update, &view).await.map(|_| ())
    };
    let rejected = |message: &str| Err(format!("403 persistentvolumeclaims \"c\" is forbidden: {message}"));
    assert_eq!(grow("elastic", "Bound", "2Gi").await, Ok(()));
    assert_eq!(grow("stiff", "Bound", "1024Mi").await, Ok(()));
    let unbound = rejected("Only bound persistent volume claims can be expanded");
    assert_eq!(grow("elastic", "Pending", "2Gi").await, unbound);
    let not_expandable = rejected(
        "only dynamically provisioned pvc can be resized and the storageclass that provisions the pvc must support \
         resize",
    );
    assert_eq!(grow("stiff", "Bound", "2Gi").await, not_expandable);
}

#[tokio::test]
async fn bound_pod_gets_the_topology_labels_of_its_node() {
    let labels = json!({"topology.kubernetes.io/zone": "z1", "kubernetes.io/hostname": "n1"});
    let view = cluster().with("nodes", json!({"metadata": {"name": "n1", "labels": labels}}));
    let bound = pod("web", json!({"nodeName": "n1", "containers": []}));
    let labeled = run(request(Operation::Create, "", "pods/binding", bound), &view).await.expect("admitted");
    assert_eq!(labeled["metadata"]["labels"], json!({"topology.kubernetes.io/zone": "z1"}));
}

#[tokio::test]
async fn custom_resource_with_a_built_in_name_is_a_plain_object() {
    for resource in ["pods", "events", "services", "nodes", "namespaces", "persistentvolumeclaims", "secrets"]
    {
        let object = pod("web", json!({"type": "LoadBalancer", "containers": [{"name": "c"}]}));
        let create = request(Operation::Create, "example.com", resource, object.clone());
        assert_eq!(run(create.clone(), &cluster()).await, Ok(object), "{resource}");

        // Only the qualified object count is charged.
        let count = format!("count/{resource}.example.com");
        let amounts =
            |objects: &str| json!({&count: objects, resource: "0", format!("count/{resource}"): "0"});
        let quota =
            json!({"metadata": {"name": "q"}, "status": {"hard": amounts("1"), "used": amounts("0")}});
        let chain = Admission::new();
        let charged = chain
            .charge(&create, &cluster(), &[Arc::new(quota)])
            .await
            .expect("the first object is within the quota");
        assert_eq!(charged[0]["status"]["used"], amounts("1"), "{resource}");
        let exceeded = chain
            .charge(&create, &cluster(), &[Arc::new(charged[0].clone())])
            .await
            .expect_err("the quota is used up");
        assert!(exceeded.message.contains(&format!("limited: {count}=1")), "{}", exceeded.message);
    }
}

#[tokio::test]
async fn addresses_need_a_range_that_allows_them() {
    let external = [192, 0, 2, 8].into()..=[192, 0, 2, 15].into();
    let chain = Admission::new().with_cluster_addresses(admission::ClusterAddresses {
        external_ips: vec![external],
        pod_ips: Some([10, 244, 0, 0].into()..=[10, 244, 255, 255].into()),
    });
    let node = |spec: Value| json!({"metadata": {"name": "n1"}, "spec": spec});
    let allocated = node(json!({"podCIDR": "10.244.1.0/24", "podCIDRs": ["10.244.1.0/24"]}));
    let view = cluster().with("nodes", allocated.clone());
    let admits = async |request: AdmissionRequest| {
        chain.validate(&request, &view, &mut Diagnostics::default()).await.is_ok()
    };

    let service =
        |ips: &[&str]| json!({"metadata": {"namespace": "dev", "name": "s"}, "spec": {"externalIPs": ips}});
    for (new, old, expected) in [
        (&[][..], &[][..], true),
        (&["192.0.2.8", "192.0.2.15"], &[], true),
        (&["192.0.2.8", "192.0.2.16"], &[], false),
        (&["::ffff:192.0.2.16"], &[], false),
        (&["198.51.100.1", "192.0.2.9"], &["198.51.100.1"], true),
        (&["198.51.100.1", "198.51.100.2"], &["198.51.100.1"], false),
    ] {
        let mut update = request(Operation::Update, "", "services", service(new));
        update.old_object = Some(Arc::new(service(old)));
        assert_eq!(admits(update).await, expected, "{new:?}");
    }

    let pod = |status: Value| json!({"metadata": {"namespace": "dev", "name": "mine"}, "spec": {"nodeName": "n1"}, "status": status});
    for (status, expected) in [
        (json!({"podIP": "10.244.1.7"}), true),
        (json!({"podIP": "192.0.2.1"}), true),
        (json!({"podIP": "10.244.2.7"}), false),
        (json!({"podIP": "10.244.1.7", "podIPs": [{"ip": "::ffff:10.244.2.7"}]}), false),
    ] {
        let update = request(Operation::Update, "", "pods/status", pod(status.clone()));
        assert_eq!(admits(as_node(update, Some(pod(json!({}))))).await, expected, "{status}");
    }

    for (operation, old, expected) in [
        (Operation::Create, None, false),
        (Operation::Update, Some(node(json!({}))), false),
        (Operation::Update, Some(allocated.clone()), true),
    ] {
        let write = as_node(request(operation, "", "nodes", allocated.clone()), old);
        assert_eq!(admits(write).await, expected, "{operation:?}");
    }
}

#[tokio::test]
async fn images_are_always_pulled_once_the_plugin_is_enabled() -> Result<(), ApiError> {
    let chain = Admission::with_plugins(Vec::new()).with_enabled(&["AlwaysPullImages".to_owned()]);
    let pod = |image: &str, policy: &str| {
        let containers = json!([{"name": "c", "image": image, "imagePullPolicy": policy}]);
        let volumes = json!([{"emptyDir": {}}, {"image": {"reference": "data", "pullPolicy": policy}}]);
        let spec = json!({"initContainers": containers, "containers": containers, "volumes": volumes});
        json!({"metadata": {"namespace": "dev", "name": "p"}, "spec": spec})
    };
    let view = cluster();
    for (operation, resource, old_image, expected) in [
        (Operation::Create, "pods", None, "Always"),
        (Operation::Update, "pods", Some("other"), "Always"),
        (Operation::Update, "pods", Some("app"), "Never"),
        (Operation::Update, "pods/status", Some("other"), "Never"),
    ] {
        let mut write = request(operation, "", resource, pod("app", "Never"));
        write.old_object = old_image.map(|image| Arc::new(pod(image, "Never")));
        let unmutated = chain.validate(&write, &view, &mut Diagnostics::default()).await;
        assert_eq!(unmutated.is_err(), expected == "Always");
        chain.mutate(&mut write, &view).await?;
        chain.validate(&write, &view, &mut Diagnostics::default()).await?;
        assert_eq!(write.object, Some(pod("app", expected)), "{resource} {old_image:?}");
    }
    let mut create = request(Operation::Create, "", "pods", pod("app", "Never"));
    Admission::new().with_enabled(&["NodeRestriction".to_owned()]).mutate(&mut create, &view).await?;
    assert_eq!(create.object.unwrap_or_default()["spec"]["containers"][0]["imagePullPolicy"], "Never");
    Ok(())
}
