//! The attacks of a hostile tenant. Its own requests may fail in any way once the attack has started.

use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use e2e::eventually;
use serde_json::{Value, json};

use super::tenant::{Connection, JSON, Request, Tenant};
use crate::fixtures::{TIMEOUT, get, object};

const PODS: &str = "/api/v1/namespaces/hostile/pods";
const WIDGETS: &str = "/apis/example.com/v1/namespaces/hostile/widgets";
const REVIEWS: &str = "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews";
const JSON_PATCH: &str = "application/json-patch+json";
/// Interval at which all requests are sent again. It is shorter than the time for which a master keeps a
/// connection that ignores its pings.
const ROUND: Duration = Duration::from_secs(30);

/// What an administrator might install for tenants: a kind with a quadratic rule, a rule that takes its pattern
/// from the object, and a free-form field.
const WIDGET_DEFINITION: &str = r#"
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: widgets.example.com}
spec:
  group: example.com
  scope: Namespaced
  names: {plural: widgets, kind: Widget}
  versions:
  - name: v1
    served: true
    storage: true
    schema:
      openAPIV3Schema:
        type: object
        properties:
          spec:
            type: object
            x-kubernetes-preserve-unknown-fields: true
            properties:
              filter:
                type: object
                properties:
                  pattern: {type: string, maxLength: 4000}
                  text: {type: string, maxLength: 2000}
                x-kubernetes-validations: [{rule: "self.text.find(self.pattern) != ''"}]
              ports:
                type: array
                maxItems: 900
                items: {type: integer}
                x-kubernetes-validations: [{rule: "self.all(a, self.exists_one(b, a == b))"}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: edit-widgets
  labels: {rbac.authorization.k8s.io/aggregate-to-edit: "true"}
rules: [{apiGroups: [example.com], resources: [widgets], verbs: ["*"]}]
"#;

/// Returns the spec of a pod that restricted Pod Security admits.
pub(super) fn restricted(image: &str, script: &str, env: &[Value]) -> Value {
    json!({
        "terminationGracePeriodSeconds": 1,
        "securityContext": {"runAsNonRoot": true, "runAsUser": 1000, "seccompProfile": {"type": "RuntimeDefault"}},
        "volumes": [{"name": "v", "emptyDir": {}}],
        "containers": [{
            "name": "c", "image": image, "command": ["sh", "-c", script], "env": env,
            "volumeMounts": [{"name": "v", "mountPath": "/v"}],
            "securityContext": {"allowPrivilegeEscalation": false, "capabilities": {"drop": ["ALL"]}},
        }],
    })
}

fn widget(name: &str, spec: Value) -> String {
    object("example.com/v1", "Widget", name, spec)
}

/// A tenant with the objects that its attacks need.
pub(super) struct Attacker {
    tenant: Tenant,
    /// Accounts without any role, each of which is another tenant to the server.
    accomplices: Vec<Tenant>,
    image: String,
    /// A resourceVersion before the tenant's ConfigMaps were written.
    start: String,
}

impl Attacker {
    pub(super) fn prepare(tenant: Tenant, master: SocketAddr, image: &str) -> Result<Attacker> {
        let create = |path: &str, body: &str| tenant.ok(master, Request::new("POST", path, body));
        let start = get(&tenant.kubectl, &["quota", "pods"], ".metadata.resourceVersion")?;
        for n in 0..20 {
            let large = json!({"metadata": {"name": format!("c{n}")}, "data": {"a": "x".repeat(1_000_000)}});
            create(&tenant.config_maps, &large.to_string())?;
        }
        tenant.kubectl.apply(WIDGET_DEFINITION)?;
        eventually("widgets are served", TIMEOUT, || {
            create(WIDGETS, &widget("a", json!({"a": [{"b": 1}]})))
        })?;
        // Renaming nests the directories without a long path.
        let nest = "cd /v; D=a; for i in $(seq 999); do D=$D/a; done; mkdir -p $D; \
                    for i in $(seq 18); do mkdir -p n/$D; mv a n/$D/; mv n/a a; done; echo nested; sleep 3600";
        create(PODS, &object("v1", "Pod", "deep", restricted(image, nest, &[])))?;
        create(
            PODS,
            &object("v1", "Pod", "logs", restricted(image, "yes | head -n 200000; sleep 3600", &[])),
        )?;
        eventually("the directories are nested", 3 * TIMEOUT, || {
            ensure!(tenant.kubectl.ok(&["logs", "deep"])?.contains("nested"));
            Ok(())
        })?;
        let accomplices = (0..3).map(|n| tenant.accomplice(&format!("idle-{n}"))).collect::<Result<_>>()?;
        Ok(Attacker { tenant, accomplices, image: image.to_owned(), start })
    }

    /// Attacks the worker with doubling variables and nested directories, and the controllers with huge workloads.
    pub(super) fn attack_with_objects(&self, master: SocketAddr) -> Result<()> {
        let (tenant, image) = (&self.tenant, &self.image);
        let create = |path: &str, body: String| tenant.ok(master, Request::new("POST", path, &body));
        let mut doubling = vec![json!({"name": "A", "value": "$(A)$(A)"}); 41];
        doubling[0]["value"] = json!("x".repeat(64));
        create(PODS, object("v1", "Pod", "env", restricted(image, "true", &doubling)))?;
        let workload = |name: &str, variables: usize| {
            let spec = restricted(image, "sleep 3600", &vec![json!({"name": "a"}); variables]);
            let labels = json!({"app": name});
            json!({"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": spec}})
        };
        let (mut stateful, mut replicas, mut job) =
            (workload("a", 0), workload("b", 20_000), workload("c", 20_000));
        (stateful["replicas"], stateful["podManagementPolicy"]) = (json!(i32::MAX), json!("Parallel"));
        replicas["replicas"] = json!(500);
        job["template"]["spec"]["restartPolicy"] = json!("Never");
        let job = json!({"parallelism": 500, "template": job["template"]});
        create(
            "/apis/apps/v1/namespaces/hostile/statefulsets",
            object("apps/v1", "StatefulSet", "a", stateful),
        )?;
        create(
            "/apis/apps/v1/namespaces/hostile/replicasets",
            object("apps/v1", "ReplicaSet", "b", replicas),
        )?;
        create("/apis/batch/v1/namespaces/hostile/jobs", object("batch/v1", "Job", "c", job))?;
        tenant.ok(master, Request::new("DELETE", &format!("{PODS}/deep"), ""))
    }

    /// Waits until the worker has removed the nested directories.
    pub(super) fn wait_for_cleanup(&self) -> Result<()> {
        self.tenant.kubectl.ok(&["wait", "--for=delete", "pod/deep", "--timeout=120s"]).map(drop)
    }

    /// Attacks a master with requests until `is_over`. Returns the most connections that it had open.
    pub(super) fn attack_with_requests(&self, master: SocketAddr, is_over: &AtomicBool) -> usize {
        let mut most = 0;
        while !is_over.load(Ordering::Relaxed) {
            let next_round = Instant::now() + ROUND;
            let open = [
                self.unfinished_bodies(master),
                self.expensive_patterns(master),
                self.expensive_requests(master),
                self.unread_responses(master),
            ];
            let head = format!("GET / HTTP/1.1\r\nhost: {}", "x".repeat(60_000));
            let unfinished: Vec<_> =
                (0..500).flat_map(|_| self.tenant.write(master, head.as_bytes())).collect();
            let idle: Vec<_> = (0..3200).flat_map(|_| TcpStream::connect_timeout(&master, TIMEOUT)).collect();
            most = most.max(open.iter().map(Vec::len).sum::<usize>() + unfinished.len() + idle.len());
            while Instant::now() < next_round && !is_over.load(Ordering::Relaxed) {
                thread::sleep(Duration::from_millis(100));
            }
        }
        most
    }

    /// Starts bodies and never finishes them: announced ones, chunked ones, and ones that lack only their end.
    fn unfinished_bodies(&self, master: SocketAddr) -> Vec<Connection> {
        let (announced, most) = ("content-length: 2097152", " ".repeat(2_000_000));
        let mut open = Vec::new();
        for account in self.accomplices.iter().chain([&self.tenant]) {
            let start =
                |body, framing| account.send_framed(master, Request::new("POST", REVIEWS, body), framing);
            for _ in 0..16 {
                open.extend(start("{", announced));
                open.extend(start("1\r\n{\r\n", "transfer-encoding: chunked"));
            }
            open.extend(start(&most, announced));
        }
        open
    }

    /// Sends short patterns that are expensive to fold, to expand or to search with. Half of the clients hang up.
    fn expensive_patterns(&self, master: SocketAddr) -> Vec<Connection> {
        let (create, mut open) = (format!("{WIDGETS}?dryRun=All"), Vec::new());
        for pattern in [
            format!("(?i){}", r"[\x00-\x{10FFFF}]".repeat(200)),
            format!("(?i){}", r"\PL".repeat(1300)),
            r"(\pL{1,1000}){1,1000}".to_owned(),
            "((a?){300}){300}b".to_owned(),
        ] {
            let body = widget("b", json!({"filter": {"pattern": pattern, "text": "a".repeat(2000)}}));
            let request = Request::new("POST", &create, &body);
            drop(self.tenant.flood(master, request, 10));
            open.extend(self.tenant.flood(master, request, 10));
        }
        open
    }

    /// Sends requests that take much more CPU time or memory than their size suggests.
    fn expensive_requests(&self, master: SocketAddr) -> Vec<Connection> {
        let (tenant, all) = (&self.tenant, &self.tenant.config_maps);
        let (create, patch) = (format!("{WIDGETS}?dryRun=All"), format!("{WIDGETS}/a?dryRun=All"));
        let ports = widget("b", json!({"ports": Vec::from_iter(0..900)}));
        let doubling =
            json!(vec![json!({"op": "copy", "from": "/spec/a", "path": "/spec/a/-"}); 15]).to_string();
        let (select, delete) = (format!("{all}?labelSelector=none"), format!("{all}?dryRun=All"));
        let replay = format!("{select}&watch=1&resourceVersion={}", self.start);
        let small = [
            Request::new("GET", &replay, ""),
            Request::new("POST", &create, &ports),
            Request::new("PATCH", &patch, &doubling).typed(JSON_PATCH),
            Request::new("GET", &select, ""),
            Request::new("DELETE", &delete, ""),
        ];
        let yaml = "{a: ".repeat(750_000);
        let mut pod = restricted(&self.image, "true", &[]);
        pod["tolerations"] =
            (0..30_000).map(|n| json!({"key": format!("k{n}"), "operator": "Exists"})).collect();
        let (pod, pods) = (object("v1", "Pod", "long", pod), format!("{PODS}?dryRun=All"));
        let inserts = json!(vec![json!({"op": "add", "path": "/spec/a/0", "value": 1}); 10_000]).to_string();
        let large = [
            Request::new("POST", REVIEWS, &yaml).typed("application/yaml"),
            Request::new("POST", &pods, &pod),
            Request::new("PATCH", &patch, &inserts).typed(JSON_PATCH),
        ];
        let large =
            large.iter().flat_map(|request| [request; 2]).flat_map(|request| tenant.send(master, *request));
        large.chain(small.iter().flat_map(|request| tenant.flood(master, *request, 50))).collect()
    }

    /// Opens thousands of watches, logs and lists, and reads none of them.
    fn unread_responses(&self, master: SocketAddr) -> Vec<Connection> {
        let (tenant, all) = (&self.tenant, &self.tenant.config_maps);
        let logs = format!("{PODS}/logs/log?follow=true");
        let mut open = Vec::from_iter(tenant.flood(master, Request::new("GET", &logs, ""), 200));
        for (query, media_type) in [
            ("", JSON),
            ("watch=1", JSON),
            ("pretty=true", JSON),
            ("includeObject=Object", "application/json;as=Table;v=v1;g=meta.k8s.io"),
            ("", "application/yaml"),
            ("", "application/vnd.kubernetes.protobuf"),
        ] {
            let path = format!("{all}?{query}");
            open.extend(
                (0..30).flat_map(|_| tenant.send(master, Request::new("GET", &path, "").typed(media_type))),
            );
        }
        let watch = format!("{WIDGETS}?watch=1");
        open.extend((0..40).flat_map(|_| tenant.flood(master, Request::new("GET", &watch, ""), 250)));
        open
    }
}
