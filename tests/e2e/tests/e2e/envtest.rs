//! Throwaway control planes. `scripts/envtest` runs the suites of other projects on them.

use std::fs::{self, Permissions};
use std::io::{BufRead, BufReader, Lines};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{ChildStdout, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::api::Api;
use e2e::binary::{binary, run, xebec};
use e2e::{Cluster, Kubectl, Output, Scenario, eventually, upstream};
use serde_json::{Value, json};
use tempfile::TempDir;
use testbed::ports::free_url;
use testbed::process::ChildGuard;

use crate::fixtures::{fetch, get, wait_for_value};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario { name: "envtest::lifetime", run: lifetime },
    Scenario { name: "envtest::garbage_collection_is_optional", run: garbage_collection_is_optional },
    Scenario { name: "envtest::rollback", run: rollback },
    Scenario { name: "envtest::hollow_nodes", run: hollow_nodes },
    Scenario { name: "envtest::assets", run: assets },
    Scenario { name: "envtest::a_cluster_cannot_roll_back", run: a_cluster_cannot_roll_back },
];

const TIMEOUT: Duration = Duration::from_secs(30);
const NOBODY: u32 = 65534;
const WIDGETS: &str = "
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: widgets.example.com}
spec:
  group: example.com
  scope: Cluster
  names: {kind: Widget, plural: widgets}
  versions: [{name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object}}}]
";

/// A process whose output is read as it runs.
struct Process {
    child: ChildGuard,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Process {
    fn spawn(command: &mut Command) -> Result<Process> {
        let mut child = ChildGuard(command.stdout(Stdio::piped()).spawn()?);
        Ok(Process { lines: BufReader::new(child.0.stdout.take().context("stdout")?).lines(), child })
    }

    fn line(&mut self) -> Result<String> {
        Ok(self.lines.next().context("the output has ended")??)
    }

    fn event(&mut self) -> Result<Value> {
        Ok(serde_json::from_str(&self.line()?)?)
    }
}

struct Plane {
    process: Process,
    kubeconfig: String,
    kubectl: Kubectl,
    _dir: TempDir,
}

impl Plane {
    fn start(flags: &[&str]) -> Result<Plane> {
        Plane::start_through(&mut Command::new(binary()?), flags)
    }

    fn start_through(xebec: &mut Command, flags: &[&str]) -> Result<Plane> {
        let dir = tempfile::tempdir_in("/tmp")?;
        fs::set_permissions(&dir, Permissions::from_mode(0o777))?;
        let mut process =
            Process::spawn(xebec.args(["envtest", "start", "--dir"]).arg(dir.path()).args(flags))?;
        let kubeconfig = process.line()?;
        Ok(Plane { process, kubectl: Kubectl::new("1.36", kubeconfig.as_ref())?, kubeconfig, _dir: dir })
    }

    fn envtest(&self, args: &[&str]) -> Result<Output> {
        xebec(&[&["envtest"], args, &["--kubeconfig", &self.kubeconfig]].concat())
    }

    fn kubectl(&self, line: &str) -> Result<String> {
        self.kubectl.ok(&Vec::from_iter(line.split(' ')))
    }

    /// Lists objects without their resourceVersions, which a rollback does not restore.
    fn objects(&self, kinds: &str) -> Result<Value> {
        let mut items = self.kubectl.json(&["get", kinds, "-A", "--show-managed-fields"])?["items"].take();
        for item in items.as_array_mut().context("items")? {
            item["metadata"]["resourceVersion"].take();
        }
        Ok(items)
    }

    fn watch_config_maps(&self, query: &str) -> Result<Process> {
        let path = format!("/api/v1/namespaces/default/configmaps?watch=1&timeoutSeconds=300&{query}");
        Process::spawn(&mut self.kubectl.command(&["get", "--raw", &path]))
    }
}

fn lifetime() -> Result<()> {
    // The directories above the binary may be closed to other users.
    let mut unprivileged = Command::new("/proc/self/fd/0");
    unprivileged.stdin(fs::File::open(binary()?)?).uid(NOBODY).gid(NOBODY).current_dir("/").env_clear();
    let mut plane = Plane::start_through(&mut unprivileged, &[])?;
    plane.kubectl("create configmap own")?;
    ensure!(fs::metadata(&plane.kubeconfig)?.permissions().mode() & 0o077 == 0);

    let mut orphan =
        Plane::start_through(Command::new("sh").args(["-c", r#""$@" & wait"#, "-"]).arg(binary()?), &[])?;
    orphan.kubectl("create configmap own")?;
    orphan.process.child.0.kill()?;
    ensure!(orphan.process.lines.next().is_none() && !Path::new(&orphan.kubeconfig).exists());

    run(Command::new("kill").arg(plane.process.child.0.id().to_string()))?.ok()?;
    ensure!(plane.process.child.0.wait()?.success() && !Path::new(&plane.kubeconfig).exists());

    let script = r#""$0" get namespace default && exit 7"#;
    let wrapped = xebec(&["envtest", "start", "--", "sh", "-c", script, &binary()?.to_string_lossy()])?;
    ensure!(wrapped.code == 7, "{wrapped:?}");
    Ok(())
}

fn garbage_collection_is_optional() -> Result<()> {
    let without = Plane::start(&[])?;
    let with = Plane::start(&["--controllers", "gc"])?;
    for plane in [&without, &with] {
        plane.kubectl.apply(
            "
apiVersion: v1
kind: List
items:
- {apiVersion: v1, kind: Namespace, metadata: {name: shop}}
- apiVersion: v1
  kind: PersistentVolumeClaim
  metadata: {name: data, namespace: shop}
  spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
- apiVersion: v1
  kind: ConfigMap
  metadata: {name: orphan, ownerReferences: [{apiVersion: v1, kind: Secret, name: gone, uid: gone}]}
",
        )?;
        plane.kubectl("delete namespace shop --wait=false")?;
    }
    eventually("the garbage is collected", TIMEOUT, || {
        let left = with.kubectl("get namespace/shop configmap/orphan --ignore-not-found")?;
        ensure!(left.is_empty(), "{left}");
        Ok(())
    })?;
    without.kubectl("get namespace/shop configmap/orphan").map(drop)
}

fn rollback() -> Result<()> {
    const KINDS: &str = "namespaces,configmaps,services,ipaddresses,widgets";
    let plane = Plane::start(&[])?;
    ensure!(plane.envtest(&["rollback"])?.rejected()?.contains("nothing is marked"));
    plane.kubectl.apply(WIDGETS)?;
    eventually("widgets are served", TIMEOUT, || {
        plane.kubectl.apply("apiVersion: example.com/v1\nkind: Widget\nmetadata: {name: a}")
    })?;
    plane.kubectl("create configmap replaced")?;
    let marked = plane.objects(KINDS)?;
    let mark = plane.envtest(&["mark"])?.ok()?.trim().to_owned();

    for flags in [&[mark.as_str()], &["--keep-watches"]] {
        for change in [
            "delete configmap/replaced crd/widgets.example.com",
            "create configmap replaced",
            "label namespace default changed=yes",
            "create namespace stuck",
            "create service clusterip web -n stuck --clusterip=10.0.0.80 --tcp=80",
            "delete namespace stuck --wait=false",
        ] {
            plane.kubectl(change)?;
        }
        let mut watch = plane.watch_config_maps("labelSelector=!other")?;
        ensure!(watch.event()?["type"] == "ADDED");
        plane.envtest(&[&["rollback"], &flags[..]].concat())?.ok()?;
        let restored = plane.objects(KINDS)?;
        ensure!(restored == marked, "{restored}\n{marked}");
        if flags == &["--keep-watches"] {
            ensure!(watch.event()?["type"] == "DELETED");
            ensure!(watch.event()?["type"] == "ADDED");
        } else {
            while watch.event()?["object"]["code"] != 410 {}
        }
    }
    ensure!(plane.watch_config_maps(&format!("resourceVersion={mark}"))?.event()?["object"]["code"] == 410);
    ensure!(plane.envtest(&["rollback", "2"])?.rejected()?.contains("is not marked"));
    ensure!(plane.envtest(&["rollback", "--as", "josé"])?.rejected()?.contains("forbidden"));
    Ok(())
}

fn hollow_nodes() -> Result<()> {
    let plane = Plane::start(&["--nodes", "2"])?;
    let wait_until_ready =
        |count| wait_for_value(&plane.kubectl, &["deployment", "web"], ".status.readyReplicas", count);
    let pods = || get(&plane.kubectl, &["pods"], ".items[*].metadata.uid");
    plane.kubectl("create deployment web --image=none --replicas=3")?;
    wait_until_ready("3")?;
    let marked = pods()?;
    plane.envtest(&["mark"])?.ok()?;
    plane.kubectl("delete deployment web --cascade=foreground --timeout=30s")?;
    plane.envtest(&["rollback"])?.ok()?;

    // The controllers go on, and have neither collected nor duplicated what was restored.
    plane.kubectl("scale deployment web --replicas=4")?;
    wait_until_ready("4")?;
    let now = pods()?;
    ensure!(now.split(' ').count() == 4 && marked.split(' ').all(|uid| now.contains(uid)), "{marked}\n{now}");
    Ok(())
}

/// Starts the assets with envtest's flags.
fn assets() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let bin = dir.path().join("the assets");
    let write = || xebec(&["envtest", "assets", &bin.to_string_lossy()]);
    write()?.ok()?;
    ensure!(Path::new(write()?.ok()?.trim()) == bin);

    let etcd = free_url("http")?;
    let _etcd = Process::spawn(
        Command::new(bin.join("etcd")).args(["--data-dir=none", &format!("--listen-client-urls={etcd}")]),
    )?;
    eventually("etcd is healthy", TIMEOUT, || fetch(&format!("{etcd}/health")))?;

    upstream::write_kubeadm_pki(dir.path())?;
    let url = free_url("https")?;
    let mut server = Command::new(bin.join("kube-apiserver"));
    server.current_dir(&dir).args(["--etcd-servers", &etcd, "--service-account-issuer", &url]);
    server.args(["--secure-port", url.rsplit(':').next().context("a port")?]).args([
        "--allow-privileged=true",
        "--authorization-mode=RBAC",
        "--bind-address=127.0.0.1",
        "--cert-dir=.",
        "--client-ca-file=ca.crt",
        "--disable-admission-plugins=ServiceAccount",
        "--service-account-key-file=sa.key",
        "--service-account-signing-key-file=sa.key",
        "--service-cluster-ip-range=10.7.0.0/24",
    ]);
    let _server = Process::spawn(&mut server)?;
    let api = Api::new(&url, dir.path(), "ca.crt")?;
    let services = eventually("the API server is ready", TIMEOUT, || api.get("/api/v1/services"))?;
    ensure!(
        services["items"][0]["spec"]["clusterIP"] == "10.7.0.1" && services["items"][1].is_null(),
        "{services}"
    );

    let accounts = "/api/v1/namespaces/default/serviceaccounts";
    api.post(accounts, &json!({"metadata": {"name": "default"}}))?;
    let issued = api.post(&format!("{accounts}/default/token"), &json!({"spec": {}}))?;
    let denied = api.with_token(issued["status"]["token"].as_str().context("a token")?).get(accounts);
    ensure!(denied.is_err_and(|error| error.to_string().contains("403")));

    ensure!(
        run(server.arg("--enable-admission-plugins=Other"))?
            .rejected()?
            .contains("no admission plugin Other")
    );
    fs::write(bin.join("kubectl"), "a real one")?;
    ensure!(write()?.rejected()?.contains("is another program"));
    Ok(())
}

fn a_cluster_cannot_roll_back() -> Result<()> {
    let cluster = Cluster::up(&["--masters", "1", "--workers", "0"])?;
    for verb in ["mark", "rollback"] {
        let error = xebec(&["envtest", verb, "--dir", &cluster.dir().to_string_lossy()])?.rejected()?;
        ensure!(error.contains("is not a throwaway control plane"), "{error}");
    }
    Ok(())
}
