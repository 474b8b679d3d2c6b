//! The client commands. The verbs that kubectl also has are compared with the real one.

use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result, ensure};
use e2e::binary::binary;
use e2e::{Kubectl, Output, Scenario, eventually};
use serde_json::{Value, json};

use crate::fixtures::{TIMEOUT, create_namespace, server, shared};

mod dashboard;
mod untrusted;
pub(crate) mod verbs;

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario { name: "cli::verbs_match_kubectl", run: verbs_match_kubectl },
    Scenario { name: "cli::generators_and_changes", run: verbs::generators_and_changes },
    Scenario { name: "cli::edit_beside_another_writer", run: verbs::edit_beside_another_writer },
    Scenario { name: "cli::credential_plugin_runs_once", run: verbs::credential_plugin_runs_once },
    Scenario { name: "cli::hand_over_to_kubectl", run: verbs::hand_over_to_kubectl },
    Scenario { name: "cli::completion_and_typos", run: verbs::completion_and_typos },
    Scenario { name: "cli::workloads", run: workloads },
    Scenario { name: "cli::tenants_and_undo", run: tenants_and_undo },
    Scenario { name: "cli::dashboard_for_tenants", run: dashboard::for_tenants },
    Scenario { name: "cli::dashboard_while_a_master_is_killed", run: dashboard::while_a_master_is_killed },
    Scenario { name: "cli::kubeconfig_as_kubectl", run: untrusted::kubeconfig_as_kubectl },
    Scenario { name: "cli::cloned_repository", run: untrusted::cloned_repository },
    Scenario { name: "cli::recorded_cluster", run: untrusted::recorded_cluster },
    Scenario { name: "cli::control_characters", run: untrusted::control_characters },
];

/// These need Chromium.
pub(crate) const BROWSER_SCENARIOS: &[Scenario] = &[
    Scenario { name: "cli::dashboard_page", run: dashboard::page::from_mistake_to_undo },
    Scenario { name: "cli::dashboard_hostile_text", run: dashboard::page::hostile_text },
];

/// The `xebec` binary with nothing but `KUBECONFIG`.
struct Xebec {
    kubeconfig: PathBuf,
    namespace: &'static str,
}

/// A command that is killed on drop.
struct Running(Child);

impl Running {
    fn lines(&mut self) -> Result<impl Iterator<Item = String> + use<>> {
        Ok(BufReader::new(self.0.stdout.take().context("stdout is piped")?).lines().map_while(Result::ok))
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Splits a command line at spaces; `~` stands for a space within an argument.
fn words(line: &str) -> Vec<String> {
    line.split(' ').map(|word| word.replace('~', " ")).collect()
}

impl Xebec {
    fn admin(dir: &Path, namespace: &'static str) -> Xebec {
        Xebec { kubeconfig: dir.join("admin.kubeconfig"), namespace }
    }

    fn command(&self, line: &str) -> Result<Command> {
        let mut command = Command::new(binary()?);
        command.env("KUBECONFIG", &self.kubeconfig).stdout(Stdio::piped());
        command.args(["-n", self.namespace].iter().filter(|_| !self.namespace.is_empty())).args(words(line));
        Ok(command)
    }

    fn run(&self, line: &str, input: &str) -> Result<Output> {
        let mut child = self.command(line)?.stdin(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
        // A command may exit without reading its input.
        let _ = child.stdin.take().context("stdin is piped")?.write_all(input.as_bytes());
        Ok(child.wait_with_output()?.into())
    }

    fn ok(&self, line: &str) -> Result<String> {
        self.run(line, "")?.ok().with_context(|| format!("xebec {line}"))
    }

    fn json(&self, line: &str) -> Result<Value> {
        Ok(serde_json::from_str(&self.ok(&format!("{line} -o json"))?)?)
    }

    /// Expects both output streams and the exit code of a repeatable command to be those of kubectl.
    fn matches(&self, kubectl: &Kubectl, line: &str, input: &str) -> Result<()> {
        // Ages advance between the two commands, and YAML has two kinds of quotes.
        let normalized = |output: Output| {
            let is_age = |word: &str| {
                word.starts_with(|it: char| it.is_ascii_digit())
                    && word.ends_with(['s', 'm'])
                    && word.chars().all(|it| it.is_ascii_digit() || it == 's' || it == 'm')
            };
            let mut out = if line.ends_with("yaml") { output.out.replace('\'', "\"") } else { output.out };
            if out.split_whitespace().any(is_age) {
                out = out.split(' ').filter(|word| !word.is_empty()).collect::<Vec<_>>().join(" ");
                out = out.split_inclusive([' ', '\n']).filter(|word| !is_age(word.trim())).collect();
            }
            format!("exit code {}\n{out}\nstderr: {}", output.code, output.err)
        };
        let arguments = words(line);
        let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
        let (ours, theirs) =
            (normalized(self.run(line, input)?), normalized(kubectl.run_with_input(&arguments, input)?));
        ensure!(ours == theirs, "{line}\n--- xebec\n{ours}\n--- kubectl\n{theirs}");
        Ok(())
    }
}

const DEFINITION: &str = "
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: sails.cli.example.com}
spec:
  group: cli.example.com
  scope: Namespaced
  names: {kind: Sail, plural: sails, shortNames: [sl]}
  versions:
  - name: v1
    served: true
    storage: true
    subresources: {scale: {specReplicasPath: .spec.replicas, statusReplicasPath: .status.replicas}}
    additionalPrinterColumns: [{name: Replicas, type: integer, jsonPath: .spec.replicas}]
    schema:
      openAPIV3Schema:
        type: object
        properties:
          spec: {type: object, properties: {replicas: {type: integer, maximum: 9}, mastURL: {type: string}}}
---";

const OBJECTS: &str = "
apiVersion: cli.example.com/v1
kind: Sail
metadata: {name: fore, labels: {set: a}}
spec: {replicas: 1, mastURL: x}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: one, labels: {set: a, rank: '10'}}
data: {flag: 'yes', markup: <b>&, lines: \"a\\nb\\n\"}
---
apiVersion: v1
kind: Secret
metadata: {name: two, labels: {set: b}}
data: {key: dmFsdWU=}
---
apiVersion: v1
kind: Service
metadata: {name: three, labels: {set: a}}
spec: {ports: [{name: a, port: 53}, {name: b, port: 80}]}
";

fn verbs_match_kubectl() -> Result<()> {
    let cluster = shared()?;
    let kubectl = create_namespace(&cluster.kubectl()?, "cli-verbs")?;
    let xebec = Xebec::admin(cluster.dir(), "cli-verbs");
    let created = xebec.run("apply -f -", &format!("{DEFINITION}{OBJECTS}"))?.ok()?;
    ensure!(created.matches(" created\n").count() == 5, "{created}");
    // kubectl finds nothing to change in what xebec has applied.
    xebec.matches(&kubectl, "apply -f -", OBJECTS)?;
    for line in [
        "get sl,cm,svc -l set=a --show-labels",
        "get cm -L rank --sort-by=.metadata.name --no-headers",
        "get svc/three sail/fore -o wide",
        "get cm one -o json",
        "get cm one --no-headers=true --show-labels=false --all-namespaces=false",
        "get cm,svc -l set=a -o name",
        "get svc -o jsonpath={range~.items[*]}{.metadata.name}{\"\\t\"}{.spec.ports[?(@.port>53)]}{end}",
        "get svc -o custom-columns=NAME:.metadata.name,PORTS:.spec.ports[*].port,NONE:.x",
        "get sails -o yaml",
        "get cm one missing",
        "get missing",
        "get pods",
        "describe sail/fore cm/one secret/two",
        "scale sail fore --replicas=2",
        "scale sail fore --replicas=3 --current-replicas=1",
        "delete cm,svc -l set=a --dry-run=server",
        "delete cm missing",
        "delete cm",
        "config get-contexts",
    ] {
        xebec.matches(&kubectl, line, "")?;
    }

    let mut watch = Running(xebec.command("get cm -l set=a -w --output-watch-events")?.spawn()?);
    let mut events = watch.lines()?.skip(1);
    ensure!(events.next().is_some_and(|line| line.starts_with("ADDED      one")));
    kubectl.ok(&["patch", "cm", "one", "-p", r#"{"data":{"theirs":"1"}}"#])?;
    ensure!(events.next().is_some_and(|line| line.starts_with("MODIFIED   one")));

    let changed = OBJECTS.replace("flag: 'yes', ", "").replace("{name: a, port: 53}, ", "");
    let applied = xebec.run("apply -f -", &changed)?.ok()?;
    ensure!(
        applied.contains("configmap/one configured\nsecret/two unchanged\nservice/three configured"),
        "{applied}"
    );
    ensure!(kubectl.apply(&changed)?.matches("unchanged").count() == 4);
    let data = &xebec.json("get cm one")?["data"];
    ensure!(data["flag"].is_null() && data["theirs"] == "1", "{data}");

    let wrong = OBJECTS.replace("replicas: 1", "replicas: 10").replace("{ports:", "{prots:");
    let rejected = xebec.run("apply -f -", &wrong)?.rejected()?;
    for expected in [
        "STDIN:5: spec.replicas: Invalid value",
        "STDIN:20: unknown field \"spec.prots\"; did you mean \"ports\"",
    ] {
        ensure!(rejected.contains(expected), "{rejected}");
    }
    ensure!(xebec.json("get cm one")?["data"] == *data, "an invalid file was partly applied");
    let deleted = xebec.run("delete -f -", &format!("{OBJECTS}---{DEFINITION}"))?.ok()?;
    ensure!(
        deleted.starts_with("sail.cli.example.com \"fore\" deleted from cli-verbs namespace\n"),
        "{deleted}"
    );
    xebec.ok("delete namespace cli-verbs --wait=false").map(drop)
}

fn workloads() -> Result<()> {
    let cluster = shared()?;
    let kubectl = create_namespace(&cluster.kubectl()?, "cli-workloads")?;
    let xebec = Xebec::admin(cluster.dir(), "cli-workloads");
    kubectl.ok(&["create", "service", "clusterip", "web", "--tcp=80:8080"])?;
    let mut deployment: Value = serde_json::from_str(&server("web", &cluster.registry()?, 1))?;
    deployment["spec"]["template"]["spec"]["containers"][0]["command"] =
        json!(["sh", "-c", "echo one; echo two; exec httpd -f -p 8080 -h /var/www"]);
    xebec.run("apply -f -", &deployment.to_string())?.ok()?;
    let status = xebec.ok("rollout status deployment/web --timeout=300s")?;
    ensure!(status.ends_with("deployment \"web\" successfully rolled out\n"), "{status}");
    eventually("the logs are written", TIMEOUT, || {
        ensure!(xebec.ok("logs deployment/web")? == "one\ntwo\n");
        Ok(())
    })?;
    for line in ["logs -l app=web --tail=1 --prefix", "exec -i deploy/web -- sh -c cat;echo~e~>&2;exit~7"] {
        xebec.matches(&kubectl, line, "input\n")?;
    }
    let description = xebec.ok("describe pod web")?;
    ensure!(
        description.contains("Controlled By:  ReplicaSet/web-") && description.contains("Events:"),
        "{description}"
    );

    eventually("the trace reaches the EndpointSlice", TIMEOUT, || {
        let trace = xebec.json("trace deployment web")?;
        let mut steps = trace["steps"].as_array().context("steps")?.iter();
        for (kind, actor) in [
            ("Deployment", "kubernetes-admin"),
            ("ReplicaSet", ""),
            ("Pod", "scheduler"),
            ("Pod", "kubelet"),
            ("EndpointSlice", ""),
        ] {
            let is_next = |step: &Value| {
                step["kind"] == kind && step["actor"].as_str().is_some_and(|it| it.starts_with(actor))
            };
            ensure!(steps.any(is_next), "no {kind} by {actor:?} in {trace}");
        }
        Ok(())
    })?;
    xebec.ok("scale deployment web --replicas=0")?;
    let undone = xebec.ok("undo deployment web --yes")?;
    ensure!(undone.contains("-  replicas: 0\n+  replicas: 1\n"), "{undone}");
    ensure!(xebec.json("get deployment web")?["spec"]["replicas"] == 1);
    xebec.ok("delete namespace cli-workloads --wait=false").map(drop)
}

fn tenants_and_undo() -> Result<()> {
    let cluster = shared()?;
    let (dir, admin) = (tempfile::tempdir()?, Xebec::admin(cluster.dir(), ""));
    let ann = Xebec { kubeconfig: dir.path().join("ann"), namespace: "" };
    let unwritable = admin.run("user create ann -n cli-shop --out /absent/ann", "")?.rejected()?;
    ensure!(unwritable.contains("failed to write") && !unwritable.contains("created"), "{unwritable}");
    admin.ok(&format!("user create ann -n cli-shop --out {}", ann.kubeconfig.display()))?;
    let secret = |value: &str| {
        json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "s"}, "data": {"k": value}})
            .to_string()
    };
    eventually("the RoleBinding takes effect", TIMEOUT, || ann.run("apply -f -", &secret("b2xk"))?.ok())?;
    ensure!(ann.run("get secrets -n default", "")?.rejected()?.contains("(Forbidden)"));
    ann.run("apply -f -", &secret("bmV3"))?.ok()?;
    let changes = ann.json("changes")?;
    let changes = changes["changes"].as_array().context("changes")?;
    ensure!(changes.iter().all(|change| change["namespace"] == "cli-shop"), "{changes:?}");
    ensure!(changes.iter().filter(|change| change["user"] == "ann").count() == 2, "{changes:?}");

    let unconfirmed = ann.run("undo secret s", "")?;
    ensure!(
        unconfirmed.code == 1 && unconfirmed.out.contains("***") && !unconfirmed.out.contains("b2xk"),
        "{unconfirmed:?}"
    );
    ensure!(ann.json("get secret s")?["data"]["k"] == "bmV3");
    ann.ok("undo secret s --yes")?;
    let before = ann.json("get secret s")?;
    ensure!(before["data"]["k"] == "b2xk");

    ann.run("apply -f -", &server("web", "absent.invalid/web", 0))?.ok()?;
    cluster.kubectl()?.within("cli-shop").ok(&["create", "service", "nodeport", "web", "--tcp=80"])?;
    admin.ok("delete namespace cli-shop --timeout=300s")?;
    ensure!(ann.run("undo namespace cli-shop --yes", "")?.rejected()?.contains("(Forbidden)"));
    let restored = admin.ok("undo namespace cli-shop --yes")?;
    for object in ["namespace/cli-shop", "deployment.apps/web", "service/web"] {
        ensure!(
            restored.contains(&format!("{object} created")) && !restored.contains("replicaset"),
            "{restored}"
        );
    }
    let after = eventually("the tenant has access again", TIMEOUT, || ann.json("get secret s"))?;
    ensure!(
        after["data"] == before["data"] && after["metadata"]["uid"] != before["metadata"]["uid"],
        "{after}"
    );
    let early = admin.run("get pods --at 2020-01-01T00:00:00Z", "")?.rejected()?;
    ensure!(early.contains("the cluster is younger"), "{early}");
    admin.ok("delete namespace cli-shop --wait=false").map(drop)
}
