//! `xebec undo` for each kind of set. kubectl makes the mistake, and reads the whole namespace before it and after the
//! undo. One master without workers serves all scenarios.

mod data;

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use e2e::binary::{binary, run};
use e2e::{Cluster, Kubectl, Output, Scenario, eventually};
use serde_json::{Value, json};
use tempfile::NamedTempFile;

use crate::fixtures::{TIMEOUT, create_namespace, shared_with};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario { name: "undo::living_namespace_and_back", run: living_namespace_and_back },
    Scenario { name: "undo::file_selector_and_kinds", run: file_selector_and_kinds },
    Scenario { name: "undo::one_user", run: one_user },
    Scenario { name: "undo::one_field_manager", run: one_field_manager },
    Scenario { name: "undo::definition_with_objects", run: definition_with_objects },
    Scenario { name: "undo::interrupted_namespace_with_volume", run: interrupted_namespace_with_volume },
    Scenario { name: "undo::claim_in_use", run: data::claim_in_use },
    Scenario {
        name: "undo::deletion_that_has_not_reached_the_claim",
        run: data::deletion_that_has_not_reached_the_claim,
    },
    Scenario { name: "undo::owner_with_data", run: data::owner_with_data },
    Scenario { name: "undo::owner_for_a_tenant", run: data::owner_for_a_tenant },
    Scenario { name: "undo::volume_that_cannot_return", run: data::volume_that_cannot_return },
    Scenario { name: "undo::stateful_set_that_deletes_claims", run: data::stateful_set_that_deletes_claims },
    Scenario { name: "undo::recreated_object", run: data::recreated_object },
    Scenario { name: "undo::after_a_restart", run: after_a_restart },
];

const FLAGS: [&str; 3] = ["--masters=1", "--workers=0", "--history-retention=168h"];

const APP: &str = "
{apiVersion: apps/v1, kind: Deployment, metadata: {name: web, labels: {app: web}}, spec: {selector: {matchLabels: {app: web}},
  template: {metadata: {labels: {app: web}}, spec: {containers: [{name: web, image: absent.invalid/good}]}}}}
---
{apiVersion: batch/v1, kind: Job, metadata: {name: migrate}, spec: {template: {spec: {restartPolicy: Never,
  containers: [{name: migrate, image: absent.invalid/migrate}]}}}}
---
{apiVersion: v1, kind: Service, metadata: {name: web, labels: {app: web}}, spec: {type: NodePort, selector: {app: web},
  ports: [{port: 80}]}}
---
{apiVersion: v1, kind: ConfigMap, metadata: {name: settings, labels: {app: web}}, data: {mode: good}}
---
{apiVersion: v1, kind: Secret, metadata: {name: key}, data: {key: c2VjcmV0}}
---
{apiVersion: rbac.authorization.k8s.io/v1, kind: RoleBinding, metadata: {name: team}, roleRef: {kind: ClusterRole, name: admin},
  subjects: [{kind: User, name: ann}, {kind: User, name: bob}]}
";

const DEFINITION: &str = "
{apiVersion: apiextensions.k8s.io/v1, kind: CustomResourceDefinition, metadata: {name: widgets.undo.example},
  spec: {group: undo.example, scope: Namespaced, names: {plural: widgets, kind: Widget}, versions: [{name: v1, served: true,
  storage: true, schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}}]}}
";

const VOLUME: &str = "
{apiVersion: v1, kind: PersistentVolume, metadata: {name: undo-disk}, spec: {storageClassName: manual, capacity: {storage: 1Gi},
  accessModes: [ReadWriteOnce], persistentVolumeReclaimPolicy: Retain, hostPath: {path: /absent}}}
---
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: data}, spec: {storageClassName: manual,
  accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}
";

/// The objects of a namespace by kind and name.
type State = BTreeMap<String, Value>;

/// A namespace that contains [`APP`].
struct Shop {
    cluster: std::sync::Arc<Cluster>,
    name: &'static str,
    kubectl: Kubectl,
}

impl Shop {
    fn create(name: &'static str) -> Result<Shop> {
        let cluster = shared_with(&FLAGS)?;
        let shop = Shop { kubectl: create_namespace(&cluster.kubectl()?, name)?, cluster, name };
        shop.helm(APP)?;
        eventually("the controllers and the authorizer have caught up", TIMEOUT, || {
            shop.kubectl("get configmap/kube-root-ca.crt endpoints/web --as ann")
        })?;
        Ok(shop)
    }

    fn kubectl(&self, line: &str) -> Result<String> {
        self.kubectl.ok(&line.split(' ').collect::<Vec<_>>())
    }

    /// Applies manifests as Helm 4 does.
    fn helm(&self, manifests: &str) -> Result<String> {
        let arguments = ["apply", "--server-side", "--field-manager=helm", "-f", "-"];
        self.kubectl.run_with_input(&arguments, &format!("---{manifests}"))?.ok()
    }

    fn command(&self, line: &str) -> Result<Command> {
        let mut command = Command::new(binary()?);
        command.env("KUBECONFIG", self.cluster.dir().join("admin.kubeconfig")).args(line.split(' '));
        Ok(command)
    }

    fn try_undo(&self, line: &str) -> Result<Output> {
        run(&mut self.command(&format!("undo -n {} {line}", self.name))?)
    }

    fn undo(&self, line: &str) -> Result<String> {
        self.try_undo(&format!("{line} --yes"))?.ok().with_context(|| format!("xebec undo {line}"))
    }

    /// Runs the command that an undo has printed for taking it back.
    fn take_back(&self, output: &str) -> Result<String> {
        let (_, line) = output.split_once("To take this back: xebec ").with_context(|| output.to_owned())?;
        run(&mut self.command(&format!("{} --yes", line.trim()))?)?.ok()
    }

    fn revision(&self) -> Result<String> {
        let list: Value = serde_json::from_str(&self.kubectl("get --raw /api/v1/namespaces?limit=1")?)?;
        Ok(list["metadata"]["resourceVersion"].as_str().context("no resourceVersion")?.to_owned())
    }

    /// Reads every kind but Events. Objects that have a controller are left out, since their names are random.
    fn state(&self) -> Result<State> {
        let kinds = self.kubectl("api-resources --namespaced --verbs=list,create -o name")?;
        let kinds: Vec<&str> = kinds.lines().filter(|kind| !kind.starts_with("events")).collect();
        let list = self.kubectl.json(&["get", &kinds.join(",")])?;
        let mut objects = list["items"].as_array().context("no items")?.clone();
        objects.push(self.kubectl.json(&["get", "namespace", self.name])?);
        objects.retain(|object| object["metadata"]["ownerReferences"][0]["controller"] != true);
        let title =
            |object: &Value| format!("{}/{}", object["kind"], object["metadata"]["name"]).replace('"', "");
        let mut text = json!(objects).to_string();
        // UIDs are new, but references must lead to the same objects.
        for object in &objects {
            text = text.replace(object["metadata"]["uid"].as_str().context("no UID")?, &title(object));
        }
        let objects: Vec<Value> = serde_json::from_str(&text)?;
        Ok(objects.into_iter().map(|object| (title(&object), without_counters(object))).collect())
    }

    /// Waits until the namespace is in the state `expected`.
    fn expect(&self, expected: &State) -> Result<()> {
        eventually("the namespace is as expected", TIMEOUT, || {
            let found = self.state()?;
            for name in expected.keys().chain(found.keys()) {
                let (expected, found) = (json!(expected.get(name)), json!(found.get(name)));
                ensure!(expected == found, "{name} should be {expected}, but is {found}");
            }
            Ok(())
        })
    }
}

fn without_counters(mut object: Value) -> Value {
    object["status"] = object["status"]["phase"].take();
    let metadata = &mut object["metadata"];
    for field in ["resourceVersion", "generation", "creationTimestamp"] {
        metadata[field] = Value::Null;
    }
    for annotation in
        ["deployment.kubernetes.io/revision", "endpoints.kubernetes.io/last-change-trigger-time"]
    {
        metadata["annotations"][annotation] = Value::Null;
    }
    object
}

fn file(manifests: &str) -> Result<NamedTempFile> {
    let file = NamedTempFile::new()?;
    std::fs::write(&file, format!("---{manifests}"))?;
    Ok(file)
}

fn living_namespace_and_back() -> Result<()> {
    let shop = Shop::create("undo-living")?;
    let (before, revision) = (shop.state()?, shop.revision()?);
    shop.kubectl("delete deployment/web job/migrate secret/key")?;
    shop.kubectl("label configmap/settings namespace/undo-living wrong=yes")?;
    shop.kubectl("create configmap stray")?;
    let mistaken = shop.state()?;
    ensure!(
        mistaken.len() == before.len() - 2 && mistaken["ConfigMap/settings"] != before["ConfigMap/settings"]
    );

    let line = format!("namespace undo-living --to {revision}");
    let preview = shop.try_undo(&format!("{line} --dry-run"))?.ok()?;
    ensure!(
        preview.contains("job.batch/migrate: will run again") && !preview.contains("c2VjcmV0"),
        "{preview}"
    );
    let output = shop.undo(&line)?;
    let (earlier, _) = output.split_once("deployment.apps/web created").with_context(|| output.clone())?;
    ensure!(earlier.contains("secret/key created"), "{output}");
    shop.expect(&before)?;
    ensure!(shop.undo(&line)?.contains("Nothing to undo"));
    shop.take_back(&output)?;
    shop.expect(&mistaken)?;

    let too_early = shop.try_undo("namespace undo-living --to 2 --yes")?.rejected()?;
    ensure!(too_early.contains("did not exist"), "{too_early}");
    Ok(())
}

fn file_selector_and_kinds() -> Result<()> {
    let shop = Shop::create("undo-sets")?;
    let app = file(APP)?;
    let mut expected = shop.state()?;
    shop.kubectl(&format!("delete -f {}", app.path().display()))?;
    shop.undo(&format!("-f {}", app.path().display()))?;
    shop.expect(&expected)?;

    let revision = shop.revision()?;
    shop.kubectl("label configmap settings app-")?;
    shop.kubectl("delete deployment/web service/web secret/key job/migrate rolebinding/team")?;
    expected.remove("RoleBinding/team");
    let mut labeled = expected.clone();
    labeled.retain(|name, _| name != "Secret/key" && name != "Job/migrate");
    shop.undo(&format!("-l app=web --to {revision}"))?;
    shop.expect(&labeled)?;
    shop.undo(&format!("secrets,jobs --to {revision}"))?;
    shop.expect(&expected)
}

fn one_user() -> Result<()> {
    let shop = Shop::create("undo-user")?;
    let (before, revision) = (shop.state()?, shop.revision()?);
    shop.kubectl("delete deployment/web secret/key --as ann")?;
    shop.kubectl("label configmap/settings service/web by=ann --as ann")?;
    shop.kubectl("label configmap/settings job/migrate reviewed=bob --as bob")?;
    let mut expected = before.clone();
    expected.extend(
        shop.state()?.into_iter().filter(|(_, object)| object["metadata"]["labels"]["reviewed"] == "bob"),
    );

    // A tenant needs no administrator.
    let output = shop.undo(&format!("--by ann --since {revision} --as ann"))?;
    ensure!(
        output.contains("Skipped: configmap/settings: written by bob") && !output.contains("migrate"),
        "{output}"
    );
    shop.expect(&expected)?;
    let refused = shop.try_undo(&format!("namespace undo-user --to {revision} --yes"))?;
    ensure!(refused.code == 1 && refused.out.matches("written by bob").count() == 2, "{refused:?}");
    shop.undo(&format!("namespace undo-user --to {revision} --force"))?;
    shop.expect(&before)?;

    ensure!(shop.try_undo(&format!("--by nobody --since {revision}"))?.rejected()?.contains("no change"));
    ensure!(shop.try_undo(&format!("secrets --to {revision} --as eve"))?.rejected()?.contains("`history`"));
    Ok(())
}

fn one_field_manager() -> Result<()> {
    let shop = Shop::create("undo-manager")?;
    let revision = shop.revision()?;
    shop.kubectl("create configmap by-hand")?;
    let before = shop.state()?;
    shop.helm(&APP.replace("good", "bad").replace("name: key", "name: new-key"))?;
    shop.kubectl("delete --raw /api/v1/namespaces/undo-manager/secrets/key?fieldManager=Helm")?;
    shop.undo(&format!("--field-manager helm --since {revision}"))?;
    shop.expect(&before)?;
    shop.helm(&APP.replace("good", "better")).context("the next upgrade conflicts with the undo").map(drop)
}

fn definition_with_objects() -> Result<()> {
    let shop = Shop::create("undo-custom")?;
    let widget = |name: &str| {
        format!(
            "\n{{apiVersion: undo.example/v1, kind: Widget, metadata: {{name: {name}}}, spec: {{size: 3}}, status: {{phase: Set}}}}\n"
        )
    };
    shop.helm(DEFINITION)?;
    eventually("the kind is served", TIMEOUT, || shop.helm(&[widget("a"), widget("b")].join("---")))?;
    let uid = shop.kubectl("get widget a -o jsonpath={.metadata.uid}")?;
    let owner = json!({"apiVersion": "undo.example/v1", "kind": "Widget", "name": "a", "uid": uid});
    shop.kubectl(&format!("patch secret key -p {}", json!({"metadata": {"ownerReferences": [owner]}})))?;
    let before = shop.state()?;

    let manifests = file(&format!("{}---{DEFINITION}", widget("a")))?;
    shop.kubectl("delete widget a")?;
    shop.kubectl("wait --for=delete secret/key --timeout=90s")?;
    shop.kubectl("delete crd widgets.undo.example")?;
    shop.undo(&format!("-f {}", manifests.path().display()))?;
    shop.expect(&before)?;

    // Whether the collector takes the Secret before the CRD goes is a race, so it loses its owner.
    shop.kubectl(r#"patch secret key --type=merge -p {"metadata":{"ownerReferences":null}}"#)?;
    let before = shop.state()?;
    shop.kubectl("delete crd widgets.undo.example")?;
    shop.undo("crd widgets.undo.example")?;
    shop.expect(&before)
}

fn interrupted_namespace_with_volume() -> Result<()> {
    let shop = Shop::create("undo-deleted")?;
    shop.helm(VOLUME)?;
    shop.kubectl("wait --for=jsonpath={.status.phase}=Bound pvc/data --timeout=90s")?;
    shop.kubectl("label serviceaccount default edited=yes")?;
    let before = shop.state()?;
    shop.kubectl("delete namespace undo-deleted --timeout=120s")?;

    let mut undo = shop.command("undo namespace undo-deleted --yes")?.stdout(Stdio::piped()).spawn()?;
    let lines = BufReader::new(undo.stdout.take().context("stdout is piped")?).lines().map_while(Result::ok);
    let preview: String = lines.take_while(|line| line != "namespace/undo-deleted created").collect();
    undo.kill()?;
    undo.wait()?;
    ensure!(preview.contains("retained volume undo-disk"), "{preview}");
    // A request of the killed process may still land, and fail the next run.
    let resumed = eventually("the undo resumes", TIMEOUT, || shop.undo("namespace undo-deleted"))?;
    e2e::note(format!("{} objects were left to create after the kill", resumed.matches("+ create").count()));
    shop.expect(&before)
}

fn after_a_restart() -> Result<()> {
    let shop = Shop::create("undo-restart")?;
    let (before, revision) = (shop.state()?, shop.revision()?);
    shop.kubectl("delete secret key")?;
    let reach = || {
        eventually("the status shows the history", TIMEOUT, || {
            Ok(shop.cluster.status()?["history"]["time"].as_str().context("no time")?.to_owned())
        })
    };
    let start = reach()?;
    shop.cluster.stop()?;
    shop.cluster.start(&FLAGS)?;
    ensure!(reach()? == start);
    shop.undo(&format!("secret key --to {revision}"))?;
    shop.expect(&before)
}
