//! Tests of the built-in catalog: schemas, discovery order and the generated list of kinds in `docs/`.

use std::fmt::Write as _;

use apimachinery::schema::{ListType, PatchStrategy, SchemaNode};

use crate::rules;
use crate::support::CATALOG;

#[test]
fn every_schema_has_optional_metadata() {
    let catalog = &*CATALOG;
    for kind in catalog.kinds() {
        let SchemaNode::Object(object) = kind.schema().node() else {
            panic!("{} is not an object", kind.gvk)
        };
        let metadata = object.field("metadata").expect("metadata");
        assert!(!metadata.required, "{}", kind.gvk);
        assert!(kind.schema().get_path("metadata.labels").is_some(), "{}", kind.gvk);
        if kind.has_status() {
            assert!(object.field("status").is_some(), "{}", kind.gvk);
        }
    }
}

#[test]
fn lists_have_map_keys_and_merge_keys() {
    let pod = CATALOG.kind("", "v1", "Pod").expect("Pod");
    let check = |path: &str, keys: &[&str], merge_key: &str| {
        let schema = pod.schema().get_path(path).expect("path exists in the schema");
        let SchemaNode::List(list) = schema.node() else { panic!("{path} is not a list") };
        let expected = ListType::Map(keys.iter().map(|key| (*key).into()).collect());
        assert_eq!(list.list_type, expected, "{path}");
        assert_eq!((list.patch_strategy, list.patch_merge_key.as_ref()), (PatchStrategy::Merge, merge_key));
    };
    check("spec.containers", &["name"], "name");
    check("spec.containers.ports", &["containerPort", "protocol"], "containerPort");
    check("spec.topologySpreadConstraints", &["topologyKey", "whenUnsatisfiable"], "topologyKey");
    check("metadata.ownerReferences", &["uid"], "uid");
}

#[test]
fn subresource_bodies_have_schemas() {
    let catalog = &*CATALOG;
    for kind in catalog.kinds() {
        for subresource in &kind.subresources {
            let Some(body) = &subresource.kind else { continue };
            let options = body.kind.ends_with("Options");
            assert!(options || catalog.body_schema(body).is_some(), "{} {body}", subresource.name);
        }
    }
}

#[test]
fn groups_are_in_discovery_order() {
    let groups = CATALOG.groups();
    assert_eq!(groups[0], ("", vec!["v1"]));
    assert_eq!(groups[1].0, "apiregistration.k8s.io");
    assert!(groups.contains(&("autoscaling", vec!["v2", "v1"])));
}

/// Formats verbs for the documentation, abbreviating the full set as `all`.
fn verbs(verbs: &[&str]) -> String {
    if verbs.len() == 8 { "all".to_owned() } else { verbs.join(", ") }
}

fn compatibility() -> String {
    let mut text = "# Kinds\n\n\
        This table lists every kind that Kubernetes serves by default and its support in Xebec. *All* verbs\n\
        means create, delete, deletecollection, get, list, patch, update and watch. For everything else, see\n\
        [COMPATIBILITY.md](COMPATIBILITY.md).\n\n\
        The file is generated from `apiserver/kinds/tests/it/rules/`, and a test fails when it is stale. Regenerate\n\
        it with `WRITE_GOLDEN=1 cargo test -p kinds`.\n\n\
        | version | kind | verbs | subresources | state |\n|---|---|---|---|---|\n"
        .to_owned();
    let rules = rules::read();
    for kind in CATALOG.kinds() {
        let state = rules.get(&rules::key(kind)).map_or("done", |rules| rules.state.as_str());
        let subresources: Vec<&str> = kind.subresources.iter().map(|part| part.name.as_str()).collect();
        let (version, name) = (kind.api_version(), &kind.gvk.kind);
        let (verbs, subresources) = (verbs(&kind.verbs), subresources.join(", "));
        let _ = writeln!(text, "| {version} | {name} | {verbs} | {subresources} | {state} |");
    }
    text
}

#[test]
fn documented_kinds_match_the_catalog() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/compatibility-kinds.md");
    if std::env::var_os("WRITE_GOLDEN").is_some() {
        std::fs::write(path, compatibility()).expect("failed to write the documentation");
    }
    let found = std::fs::read_to_string(path).unwrap_or_default();
    assert!(
        found == compatibility(),
        "docs/compatibility-kinds.md is stale; regenerate it with WRITE_GOLDEN=1"
    );
}
