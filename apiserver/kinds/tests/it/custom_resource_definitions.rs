//! The cost of the kinds that a CustomResourceDefinition defines.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use kinds::custom_resource::kinds_of;
use kinds::{Catalog, Kind, SharedCatalog, openapi};
use serde_json::{Value, json};

/// Returns the kind of a CRD with the schema `spec`, and the number of times that the CRD was decoded.
fn define(spec: Value) -> (Kind, Arc<AtomicUsize>) {
    let names = json!({"kind": "Widget", "plural": "widgets"});
    let schema = json!({"openAPIV3Schema": {"type": "object", "properties": {"spec": spec}}});
    let versions = json!([{"name": "v1", "served": true, "storage": true, "schema": schema}]);
    let crd = json!({
        "spec": {"group": "example.com", "names": names, "versions": versions}, "status": {"acceptedNames": names},
    });
    let decodes = Arc::new(AtomicUsize::new(0));
    let (stored, counter) = (crd.clone(), Arc::clone(&decodes));
    let decode = move || {
        counter.fetch_add(1, Ordering::Relaxed);
        stored.clone()
    };
    (kinds_of(&crd, decode, 1, None).served.remove(0), decodes)
}

#[test]
fn schema_is_retained_only_once_an_object_needs_it() {
    let (kind, decodes) = define(json!({"type": "string", "description": "documented"}));
    let catalog = SharedCatalog::default().register([kind.clone()]).expect("a new kind");
    openapi::v3_index(&catalog);
    assert_eq!(decodes.load(Ordering::Relaxed), 0);
    let document = openapi::v3(&catalog, &kind.group_version()).expect("a document");
    assert!(document.to_string().contains("documented"));
    assert_eq!(decodes.load(Ordering::Relaxed), 1);
    for _ in 0..3 {
        let mut object = json!({"apiVersion": "example.com/v1", "unknown": 1});
        assert_eq!(kind.definition.as_ref().expect("a definition").prune(&mut object).len(), 1);
    }
    assert_eq!(decodes.load(Ordering::Relaxed), 2);
}

#[test]
fn validation_that_runs_expressions_is_expensive() {
    let is_expensive = |spec| define(spec).0.validation_is_expensive();
    assert!(!is_expensive(json!({"type": "object", "properties": {"pattern": {"type": "string"}}})));
    assert!(is_expensive(json!({"type": "string", "anyOf": [{"pattern": "a"}]})));
    assert!(is_expensive(json!({"type": "string", "x-kubernetes-validations": [{"rule": "true"}]})));
    let catalog = Catalog::builtin();
    let is_expensive =
        |group, resource| catalog.stored_kind(group, resource).expect(resource).validation_is_expensive();
    assert!(is_expensive("admissionregistration.k8s.io", "validatingadmissionpolicies"));
    assert!(!is_expensive("", "configmaps"));
}
