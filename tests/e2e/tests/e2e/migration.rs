//! `xebec import` and `xebec export`, and upstream's kube-apiserver on `xebec store`.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::api::Api;
use e2e::etcd::{self, Etcd};
use e2e::masters::Masters;
use e2e::store::StoreCluster;
use e2e::upstream::{self, KubeApiServer};
use e2e::{Scenario, eventually, note, report_file};
use http::Method;
use serde_json::{Value, json};

pub(crate) const SCENARIOS: &[Scenario] =
    &[Scenario { name: "migration::recorded_snapshot", run: recorded_snapshot }];
/// These build kube-apiserver.
pub(crate) const ACCEPTANCE_SCENARIOS: &[Scenario] = &[
    Scenario { name: "migration::kube_apiserver_round_trip", run: kube_apiserver_round_trip },
    Scenario { name: "migration::external_store", run: external_store },
];

const TIMEOUT: Duration = Duration::from_secs(30);
const NAMESPACE: &str = "kinds";
const GADGETS: &str = "/apis/example.org/v1/namespaces/kinds/gadgets";
const CRDS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
const SERVICES: &str = "/api/v1/namespaces/kinds/services";
/// The value of a Secret, as stored in JSON.
const PASSWORD: &str = "aHVudGVyMi1odW50ZXIy";

/// Objects by the path of their collection, and by namespace and name.
type Objects = BTreeMap<String, BTreeMap<String, Value>>;

fn testdata(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata/kube-apiserver-1.36").join(name)
}

fn items(list: &Value) -> &[Value] {
    list.as_array().map(Vec::as_slice).unwrap_or_default()
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn root(api_version: &str) -> String {
    format!("/{}/{api_version}", if api_version == "v1" { "api" } else { "apis" })
}

fn list(api: &Api, path: &str) -> Result<BTreeMap<String, Value>> {
    let named = |item: &Value| {
        (
            format!("{}/{}", text(&item["metadata"]["namespace"]), text(&item["metadata"]["name"])),
            item.clone(),
        )
    };
    Ok(items(&api.get(path)?["items"]).iter().map(named).collect())
}

/// Lists every stored resource in every version.
fn list_all(api: &Api) -> Result<Objects> {
    let groups = api.get("/apis")?;
    let versions = items(&groups["groups"]).iter().flat_map(|group| items(&group["versions"]));
    let mut objects = Objects::new();
    // The sample APIService has no server, metrics are not stored, and autoscaling/v1 is a view of v2 whose alpha
    // annotations Xebec does not reproduce.
    let versions = versions.map(|version| text(&version["groupVersion"])).chain(["v1"]);
    for version in versions.filter(|version| {
        !["example.com/v1", "metrics.k8s.io/v1", "metrics.k8s.io/v1beta1", "autoscaling/v1"].contains(version)
    }) {
        for resource in items(&api.get(&root(version))?["resources"]) {
            if items(&resource["verbs"]).contains(&json!("watch")) {
                let path = format!("{}/{}", root(version), text(&resource["name"]));
                objects.insert(path.clone(), list(api, &path)?);
            }
        }
    }
    // kube-apiserver renews its identity Lease every few seconds, and recreates it when it starts.
    objects
        .values_mut()
        .for_each(|named| named.retain(|name, _| !name.starts_with("kube-system/apiserver-")));
    Ok(objects)
}

/// Compares what `api` serves with `expected`, and returns the number of identical objects. With `may_change`, an
/// object that has been written since needs only the same UID.
fn compare(api: &Api, query: &str, expected: &Objects, may_change: impl Fn(&str) -> bool) -> Result<usize> {
    let (mut identical, mut wrong) = (0, Vec::new());
    for (path, objects) in expected {
        let served = list(api, &format!("{path}{query}"))?;
        for (name, object) in objects {
            let found = served.get(name).unwrap_or(&Value::Null);
            let same = |field: &str| found["metadata"][field] == object["metadata"][field];
            if found == object {
                identical += 1;
            } else if same("resourceVersion") || !may_change(path) || !(found.is_null() || same("uid")) {
                wrong.push(format!("{path} {name}:\n  expected {object}\n  found    {found}"));
            }
        }
    }
    ensure!(wrong.is_empty(), "{} objects differ:\n{}", wrong.len(), wrong.join("\n"));
    Ok(identical)
}

fn gadget_definition(plural: &str) -> Value {
    let schema = json!({"type": "object", "properties": {"size": {"type": "integer", "default": 3}}});
    let version = |name: &str| {
        json!({
            "name": name, "served": true, "storage": name == "v1", "schema": {"openAPIV3Schema": schema},
            "subresources": {"status": {}}, "selectableFields": [{"jsonPath": ".size"}],
            "additionalPrinterColumns": [{"name": name, "type": "integer", "jsonPath": ".size"}],
        })
    };
    json!({
        "metadata": {"name": format!("{plural}.example.org")},
        "spec": {
            "group": "example.org", "scope": "Namespaced", "names": {"kind": "Gadget", "plural": plural},
            "versions": [version("v1"), version("v2")],
        },
    })
}

/// Creates the sample of every kind with its status, a custom object and a Secret.
fn populate(api: &Api) -> Result<()> {
    api.post("/api/v1/namespaces", &json!({"metadata": {"name": NAMESPACE}}))?;
    api.post(CRDS, &gadget_definition("gadgets"))?;
    let mut converting = gadget_definition("gizmos");
    converting["spec"]["names"]["kind"] = json!("Gizmo");
    let webhook = json!({"conversionReviewVersions": ["v1"], "clientConfig": {"url": "https://127.0.0.1:1"}});
    converting["spec"]["conversion"] = json!({"strategy": "Webhook", "webhook": webhook});
    api.post(CRDS, &converting)?;
    let gadget = json!({"apiVersion": "example.org/v1", "kind": "Gadget", "metadata": {"name": "g"}});
    eventually("gadgets are served", TIMEOUT, || api.post(GADGETS, &gadget))?;
    api.post(
        "/api/v1/namespaces/kinds/secrets",
        &json!({"metadata": {"name": "db"}, "data": {"password": PASSWORD}}),
    )?;
    let mut samples = Vec::new();
    for file in ["../../apiserver/kinds/tests/objects.yaml", "api-diff/samples.yaml"] {
        let text = fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(file))?;
        samples.extend(yaml_serde::from_str::<Vec<Value>>(&text)?);
    }
    // Without controllers, a quota rejects everything that follows it, as would the policies and webhooks.
    samples.sort_by_key(|sample| {
        (text(&sample["apiVersion"]).starts_with("admission"), sample["kind"] == "ResourceQuota")
    });
    for (number, mut sample) in samples.into_iter().enumerate() {
        let root = root(text(&sample["apiVersion"]));
        let resources = api.get(&root)?;
        let resource =
            items(&resources["resources"]).iter().find(|resource| resource["kind"] == sample["kind"]);
        let resource = resource.with_context(|| format!("{} is not served", sample["kind"]))?;
        let scope = if resource["namespaced"] == true { "/namespaces/kinds" } else { "" };
        if sample["metadata"]["name"].is_null() {
            sample["metadata"]["name"] = json!(format!("example-{number}"));
        }
        let path = format!("{root}{scope}/{}", text(&resource["name"]));
        let mut created = api.post(&path, &sample)?;
        if let Some(status) = sample.get("status") {
            created["status"] = status.clone();
            let path = format!("{path}/{}/status", text(&sample["metadata"]["name"]));
            // kube-apiserver writes the status of some kinds itself.
            let _ = api.send(Method::PUT, &path, Some(&created));
        }
    }
    Ok(())
}

/// Fails unless the sample Service still owns its cluster IP and node port.
fn expect_allocations(api: &Api) -> Result<()> {
    for spec in [
        json!({"clusterIP": "10.96.0.5", "ports": [{"port": 80}]}),
        json!({"type": "NodePort", "ports": [{"port": 80, "nodePort": 30001}]}),
    ] {
        let error = api.post(SERVICES, &json!({"metadata": {"name": "rival"}, "spec": spec})).err();
        ensure!(format!("{error:?}").contains("already allocated"), "{spec}: {error:?}");
    }
    Ok(())
}

/// Imports `snapshot` on the first host, starts the master, and checks it with the old cluster's credentials.
fn import(masters: &mut Masters, snapshot: &str, pki: &str, ca: &str, expected: &Objects) -> Result<Api> {
    let (dir, config) = (masters.path("a"), testdata("encryption.yaml").display().to_string());
    let command =
        ["import", snapshot, "--dir", &dir, "--name", "a", "--address", masters.address(0), "--pki-dir", pki];
    let error = masters.run(0, &command)?.rejected()?;
    ensure!(error.contains("--encryption-provider-config") && !masters.dir(0).exists(), "{error}");
    let output =
        masters.run(0, &[&command[..], &["--encryption-provider-config", &config]].concat())?.ok()?;
    let skipped =
        "not imported: the resource leasecandidates is not served\n  /registry/leasecandidates/a/b\n";
    ensure!(output.contains(skipped) && output.contains("skipped 1\n"), "{output}");
    ensure!(output.contains("Service CIDR 10.96.0.0/12, pod CIDR 10.1.0.0/16"), "{output}");
    let on_disk = Command::new("grep").args(["-rq", PASSWORD, &dir]).status()?;
    ensure!(on_disk.code() == Some(1), "an imported Secret is on disk in plaintext");
    masters.start(0, &[])?;

    let api = Api::new(&masters.url(0), Path::new(pki), ca)?;
    // The controllers have been at work since, so the comparison reads the first revision.
    let first =
        output.split("at revision ").nth(1).and_then(|rest| rest.split(';').next()).context("a revision")?;
    let identical =
        compare(&api, &format!("?resourceVersion={first}&resourceVersionMatch=Exact"), expected, |_| false)?;
    note(format!("{identical} objects identical after the import"));
    expect_allocations(&api)?;
    let rival = api.post(CRDS, &gadget_definition("rivals"))?;
    ensure!(rival["status"]["acceptedNames"]["kind"] == "", "a second CRD took the kind Gadget: {rival}");
    Ok(api)
}

/// Exports the stopped master and starts etcd on the result.
fn export(masters: &Masters) -> Result<Etcd> {
    let (file, data) = (masters.path("exported.db"), masters.path("exported"));
    let output = masters.run(0, &["export", &file, "--dir", &masters.path("a")])?;
    ensure!(output.err.contains("Secrets in") && output.out.contains("skipped 0"), "{output:?}");
    etcd::run("etcdutl", &["snapshot", "restore", &file, "--data-dir", &data])?;
    Etcd::start(Path::new(&data), "")
}

fn gunzip(name: &str) -> Result<Vec<u8>> {
    Ok(Command::new("gzip").arg("-dc").arg(testdata(name)).output()?.stdout)
}

/// Imports a snapshot that kube-apiserver wrote, with keys as k3s has them, and exports it under the same keys.
fn recorded_snapshot() -> Result<()> {
    let mut masters = Masters::new(1)?;
    let (snapshot, pki, dir) = (masters.path("snapshot.db"), masters.path("tls"), masters.path("a"));
    fs::write(&snapshot, b"SQLite format 3\0")?;
    let error = masters.run(0, &["import", &snapshot, "--dir", &dir])?.rejected()?;
    ensure!(error.contains("SQLite") && error.contains("--cluster-init"), "{error}");
    fs::write(&snapshot, gunzip("snapshot.db.gz")?)?;
    let error = masters.run(0, &["snapshot", "restore", &snapshot, "--dir", &dir])?.rejected()?;
    ensure!(error.contains("xebec import"), "{error}");

    let (keys, mut objects): (String, Objects) = serde_json::from_slice(&gunzip("objects.json.gz")?)?;
    // The snapshot is of 1.36. Like a later kube-apiserver, an import adds what has gained a default since.
    for (path, objects) in &mut objects {
        for object in objects.values_mut() {
            if path.ends_with("/csinodes") {
                object["status"] = json!({});
            } else if path.ends_with("/statefulsets") {
                object["spec"]["updateStrategy"]["rollingUpdate"]["maxUnavailable"] = json!(1);
            } else if path.ends_with("/csidrivers") {
                object["spec"]["preventPodSchedulingIfMissing"] = json!(false);
            }
        }
    }
    upstream::write_k3s_pki(Path::new(&pki))?;
    import(&mut masters, &snapshot, &pki, "server-ca.crt", &objects)?;
    masters.stop(0)?;

    let etcd = export(&masters)?;
    let exported = etcd.ctl(&["get", "", "--from-key", "--keys-only"])?;
    let segment = |key: &str| key.rsplit_once('/').map(|(prefix, _)| prefix.to_owned());
    let exported: Vec<_> = exported.lines().filter_map(segment).collect();
    // The controllers delete the samples of some kinds, so only those with irregular keys are checked.
    for prefix in
        ["minions", "controllers/kinds", "services/specs/kinds", "ingress/kinds", "example.org/gadgets/kinds"]
    {
        let prefix = format!("/registry/{prefix}");
        ensure!(keys.contains(&format!("{prefix}/")) && exported.contains(&prefix), "{prefix}: {exported:?}");
    }
    let secret = etcd.ctl(&["get", "/registry/secrets/kinds/db", "--print-value-only"])?;
    let secret: Value = serde_json::from_str(&secret)?;
    ensure!(secret["kind"] == "Secret" && secret["data"]["password"] == PASSWORD, "{secret}");
    Ok(())
}

/// Moves a sample of every kind from kube-apiserver to Xebec and back.
fn kube_apiserver_round_trip() -> Result<()> {
    let mut masters = Masters::new(1)?;
    let (snapshot, pki) = (masters.path("snapshot.db"), masters.path("pki"));
    upstream::write_kubeadm_pki(Path::new(&pki))?;
    let etcd = Etcd::start_program(&upstream::program("etcd")?, Path::new(&masters.path("etcd")), "")?;
    let encryption = format!("--encryption-provider-config={}", testdata("encryption.yaml").display());
    let old = KubeApiServer::start(Path::new(&pki), etcd.endpoint(), &[encryption])?;
    old.api.post("/api/v1/namespaces/default/serviceaccounts", &json!({"metadata": {"name": "robot"}}))?;
    let token =
        old.api.post("/api/v1/namespaces/default/serviceaccounts/robot/token", &json!({"spec": {}}))?;
    populate(&old.api)?;
    etcd.ctl(&["put", "/registry/leasecandidates/a/b", "{}"])?;
    let objects = eventually("the objects stop changing", TIMEOUT, || {
        let objects = list_all(&old.api)?;
        etcd.ctl(&["snapshot", "save", &snapshot])?;
        compare(&old.api, "", &objects, |_| false).map(|_| objects)
    })?;
    let keys = etcd.ctl(&["get", "", "--from-key", "--keys-only"])?;
    drop((old, etcd));
    for (name, content) in
        [("snapshot.db", fs::read(&snapshot)?), ("objects.json", serde_json::to_vec(&(keys, &objects))?)]
    {
        let file = report_file(name).context("a report directory")?;
        fs::write(&file, content)?;
        ensure!(Command::new("gzip").arg("-9nf").arg(file).status()?.success());
    }

    let api = import(&mut masters, &snapshot, &pki, "ca.crt", &objects)?;
    let with_old_token =
        api.with_token(text(&token["status"]["token"])).get("/apis").context("the old cluster's token");
    api.create_config_map("written-by-xebec")?;
    let token = api.post("/api/v1/namespaces/default/serviceaccounts/robot/token", &json!({"spec": {}}))?;
    let objects = list_all(&api)?;
    masters.stop(0)?;

    let etcd = export(&masters)?;
    let new = KubeApiServer::start(Path::new(&pki), etcd.endpoint(), &[])?;
    eventually("kube-apiserver has loaded the custom resources", TIMEOUT, || list_all(&new.api))?;
    let identical = compare(&new.api, "", &objects, |_| true)?;
    let total: usize = objects.values().map(BTreeMap::len).sum();
    note(format!("{identical} of {total} objects identical after the export; the others were written since"));
    ensure!(identical * 10 >= total * 9, "only {identical} of {total} objects are identical");
    new.api.expect_config_maps(&["written-by-xebec".to_owned()])?;
    expect_allocations(&new.api)?;
    new.api.with_token(text(&token["status"]["token"])).get("/apis").context("a token that Xebec issued")?;
    with_old_token.map(drop)
}

/// kube-apiserver on three `xebec store` members loses no acknowledged write when their leader is killed, and its
/// watch cache keeps up.
fn external_store() -> Result<()> {
    let mut stores = StoreCluster::start(3)?;
    let pki = stores.dir().join("pki");
    upstream::write_kubeadm_pki(&pki)?;
    let flags = [("cafile", "ca.crt"), ("certfile", "client.crt"), ("keyfile", "client.key")]
        .map(|(flag, file)| format!("--etcd-{flag}={}", stores.dir().join(file).display()));
    let server = KubeApiServer::start(&pki, &stores.endpoints(), &flags)?;
    let (api, done) = (&server.api, AtomicBool::new(false));
    let (acknowledged, failed) = std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            let names =
                (0..).map(|number| format!("load-{number}")).take_while(|_| !done.load(Ordering::Relaxed));
            names.partition::<Vec<_>, _>(|name| api.create_config_map(name).is_ok())
        });
        let killed = (0..3).try_for_each(|round| kill_leader(&mut stores, api, round));
        done.store(true, Ordering::Relaxed);
        killed.and(writer.join().ok().context("the writer panicked"))
    })?;
    note(format!("3 leader kills: {} writes acknowledged, {} failed", acknowledged.len(), failed.len()));
    api.expect_config_maps(&acknowledged)?;
    eventually("the watch cache has every write", TIMEOUT, || {
        let cached = list(api, "/api/v1/namespaces/default/configmaps?resourceVersion=0")?;
        ensure!(acknowledged.iter().all(|name| cached.contains_key(&format!("default/{name}"))));
        Ok(())
    })
}

fn kill_leader(stores: &mut StoreCluster, api: &Api, round: usize) -> Result<()> {
    let leader = eventually("the store has a leader", TIMEOUT, || {
        let all = stores.json(&["endpoint", "status"])?;
        let is_leader =
            |member: &&Value| member["Status"]["header"]["member_id"] == member["Status"]["leader"];
        let endpoint = text(&items(&all).iter().find(is_leader).context("none")?["Endpoint"]);
        ["m1", "m2", "m3"]
            .into_iter()
            .find(|name| stores.endpoint(name).is_ok_and(|own| own == endpoint))
            .context("a name")
    })?;
    stores.kill(leader)?;
    let mut attempts = 0..;
    eventually("writes succeed again", TIMEOUT, || {
        api.create_config_map(&format!("after-{round}-{}", attempts.next().unwrap_or_default()))
    })?;
    stores.restart(leader)?;
    stores.wait_ready()
}
