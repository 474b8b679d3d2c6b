//! Tests of the OpenAPI documents of the built-in kinds.

use apimachinery::GroupVersion;
use kinds::openapi;
use serde_json::{Value, json};

use crate::support::CATALOG;

#[test]
fn every_reference_resolves() {
    fn references<'a>(value: &'a Value, found: &mut Vec<&'a str>) {
        match value {
            Value::Object(fields) => {
                found.extend(fields.get("$ref").and_then(Value::as_str));
                fields.values().for_each(|value| references(value, found));
            }
            Value::Array(items) => items.iter().for_each(|value| references(value, found)),
            _ => {}
        }
    }
    let mut documents: Vec<Value> = vec![openapi::v2(&CATALOG)];
    for (group, versions) in CATALOG.groups() {
        for version in versions {
            documents.push(
                openapi::v3(&CATALOG, &GroupVersion::new(group, version)).expect("served group version"),
            );
        }
    }
    for document in &documents {
        let mut found = Vec::new();
        references(document, &mut found);
        for reference in found {
            assert!(document.pointer(&reference[1..]).is_some(), "{reference}");
        }
    }
    assert!(openapi::v3(&CATALOG, &GroupVersion::new("none", "v1")).is_none());
}

#[test]
fn documents_have_the_extensions_kubectl_needs() {
    let document = openapi::v3(&CATALOG, &GroupVersion::new("apps", "v1")).expect("served group version");
    let patch = &document["paths"]["/apis/apps/v1/namespaces/{namespace}/deployments/{name}"]["patch"];
    assert_eq!(patch["x-kubernetes-group-version-kind"]["kind"], "Deployment");
    let parameters = patch["parameters"].as_array().expect("parameters");
    assert!(parameters.iter().any(|parameter| parameter["name"] == "fieldValidation"));
    let schemas = &document["components"]["schemas"];
    assert_eq!(
        schemas["io.k8s.api.apps.v1.Deployment"]["x-kubernetes-group-version-kind"][0]["kind"],
        "Deployment"
    );
    let ports = &schemas["io.k8s.api.core.v1.Container"]["properties"]["ports"];
    assert_eq!(ports["x-kubernetes-list-map-keys"], json!(["containerPort", "protocol"]));
    assert_eq!(ports["x-kubernetes-patch-merge-key"], "containerPort");
    let strategy = &schemas["io.k8s.api.apps.v1.DeploymentSpec"]["properties"]["strategy"];
    assert_eq!(strategy["x-kubernetes-patch-strategy"], "retainKeys");
    assert!(strategy["description"].is_string());
    assert!(patch["requestBody"]["content"]["application/strategic-merge-patch+json"].is_object());
    assert_eq!(schemas["io.k8s.api.apps.v1.DeploymentList"]["required"], json!(["items"]));
    let port = &schemas["io.k8s.api.core.v1.ContainerPort"]["properties"];
    assert_eq!(
        (&port["protocol"]["enum"], &port["containerPort"]["default"]),
        (&json!(["SCTP", "TCP", "UDP"]), &json!(0))
    );
}
