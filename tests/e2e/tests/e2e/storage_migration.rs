//! StorageVersionMigrations of a custom resource.

use anyhow::{Result, ensure};
use e2e::{Cluster, Kubectl, Scenario, eventually};
use serde_json::{Value, json};

use crate::fixtures::{TIMEOUT, get, object, wait_for_value};

pub(crate) const SCENARIOS: &[Scenario] = &[Scenario {
    name: "storage_migration::old_version_is_dropped_only_after_every_object_has_moved",
    run: old_version_is_dropped_only_after_every_object_has_moved,
}];

/// More than the migrator's page.
const OBJECTS: usize = 60;

const FREEZE: &str = "
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: freeze}
spec:
  matchConstraints:
    resourceRules: [{apiGroups: [example.com], apiVersions: ['*'], resources: [widgets], operations: [UPDATE]}]
  validations: [{expression: \"object.metadata.name != 'w9'\", message: frozen}]
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: freeze}
spec: {policyName: freeze, validationActions: [Deny]}
";

fn definition(storage: &str) -> String {
    let schema = json!({"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}});
    let versions = ["v1", "v2"]
        .map(|name| json!({"name": name, "served": true, "storage": name == storage, "schema": schema}));
    let names = json!({"kind": "Widget", "plural": "widgets"});
    let spec = json!({"group": "example.com", "scope": "Namespaced", "names": names, "versions": versions});
    object("apiextensions.k8s.io/v1", "CustomResourceDefinition", "widgets.example.com", spec)
}

/// Runs a migration until it has the condition `outcome`, and returns the stored versions.
fn migrate(kubectl: &Kubectl, name: &str, outcome: &str) -> Result<String> {
    let spec = json!({"resource": {"group": "example.com", "resource": "widgets"}});
    kubectl.apply(&object("storagemigration.k8s.io/v1", "StorageVersionMigration", name, spec))?;
    wait_for_value(
        kubectl,
        &["storageversionmigration", name],
        ".status.conditions[?(@.status=='True')].type",
        outcome,
    )?;
    get(kubectl, &["crd", "widgets.example.com"], ".status.storedVersions[*]")
}

fn old_version_is_dropped_only_after_every_object_has_moved() -> Result<()> {
    let cluster = Cluster::up(&["--masters", "1", "--workers", "0"])?;
    let kubectl = cluster.kubectl()?;
    kubectl.apply(&definition("v1"))?;
    let widgets =
        (0..OBJECTS).map(|number| object("example.com/v1", "Widget", &format!("w{number}"), json!(number)));
    let widgets: String = widgets.collect();
    eventually("widgets are served", TIMEOUT, || kubectl.apply(&widgets))?;
    kubectl.apply(&definition("v2"))?;
    let before = kubectl.json(&["get", "widgets"])?;

    kubectl.apply(FREEZE)?;
    ensure!(migrate(&kubectl, "refused", "Failed")? == "v1 v2", "a version that is in use was dropped");
    kubectl.ok(&["delete", "validatingadmissionpolicybinding", "freeze"])?;
    ensure!(migrate(&kubectl, "complete", "Succeeded")? == "v2", "the old version was kept");

    let after = kubectl.json(&["get", "widgets"])?;
    for index in 0..OBJECTS {
        let [old, new]: [&Value; 2] = [&before["items"][index], &after["items"][index]];
        ensure!(
            new["metadata"]["resourceVersion"] != old["metadata"]["resourceVersion"],
            "not rewritten: {new}"
        );
        ensure!(new["spec"] == old["spec"] && new["metadata"]["generation"] == 1, "changed: {new}");
    }
    Ok(())
}
