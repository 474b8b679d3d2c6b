//! Tests of registering, replacing and unregistering kinds at run time.

use apimachinery::{GroupResource, GroupVersion, GroupVersionKind};
use kinds::{CatalogError, Kind, KindBuilder, ScalePaths, SharedCatalog, openapi};
use serde_json::json;

fn builder(version: &str, kind: &str, plural: &str) -> KindBuilder {
    Kind::builder(GroupVersionKind::new("example.com", version, kind), plural)
}

fn widget(version: &str) -> KindBuilder {
    builder(version, "Widget", "widgets").storage_version("v1")
}

fn widgets() -> GroupResource {
    GroupResource::new("example.com", "widgets")
}

#[test]
fn changes_are_visible_only_in_later_snapshots() {
    let catalog = SharedCatalog::default();
    let before = catalog.snapshot();
    let registered =
        catalog.clone().register([widget("v1").build(), widget("v2").build()]).expect("register");
    assert!(before.kind("example.com", "v1", "Widget").is_none());
    assert!(catalog.snapshot().resource("example.com", "v2", "widgets").is_some());
    assert_eq!(registered.stored_kind("example.com", "widgets").expect("stored kind").gvk.version, "v1");

    let replaced = catalog.replace([widget("v2").status_subresource().build()]).expect("replace");
    assert!(replaced.kind("example.com", "v1", "Widget").is_none());
    assert!(replaced.stored_kind("example.com", "widgets").expect("stored kind").has_status());

    let removed = catalog.unregister(&widgets()).expect("unregister");
    assert_eq!(removed.kinds().len(), before.kinds().len());
    assert!(registered.kind("example.com", "v1", "Widget").is_some());
    assert_eq!([before, registered, replaced, removed].map(|snapshot| snapshot.generation()), [0, 1, 2, 3]);
}

#[test]
fn conflicting_changes_are_rejected_atomically() {
    let catalog = SharedCatalog::default();
    catalog.register([widget("v1").short_names(&["w"]).build()]).expect("register");
    let gadgets = || GroupResource::new("example.com", "gadgets");
    let gadget = |version| builder(version, "Gadget", "gadgets");
    let conflict =
        |name: &str| CatalogError::NameConflict { resource: gadgets(), name: name.into(), owner: widgets() };
    let register =
        |kinds: Vec<KindBuilder>| catalog.register(kinds.into_iter().map(KindBuilder::build)).err();

    assert_eq!(register(vec![gadget("v1"), widget("v2")]), Some(CatalogError::AlreadyRegistered(widgets())));
    assert_eq!(register(vec![gadget("v1"), gadget("v1")]), Some(CatalogError::AlreadyRegistered(gadgets())));
    assert_eq!(
        register(vec![gadget("v1"), gadget("v2")]),
        Some(CatalogError::InconsistentVersions(gadgets()))
    );
    assert_eq!(register(vec![gadget("v1").short_names(&["w"])]), Some(conflict("w")));
    assert_eq!(register(vec![builder("v2", "Widget", "gadgets")]), Some(conflict("Widget")));
    assert_eq!(catalog.replace([gadget("v1").build()]).err(), Some(CatalogError::NotRegistered(gadgets())));
    assert_eq!(catalog.unregister(&gadgets()).err(), Some(CatalogError::NotRegistered(gadgets())));
    assert_eq!(catalog.snapshot().generation(), 1);
}

#[test]
fn built_in_resources_cannot_be_shadowed_or_removed() {
    let catalog = SharedCatalog::default();
    let jobs = || GroupResource::new("batch", "jobs");
    let job = || Kind::builder(GroupVersionKind::new("batch", "v2", "Job"), "jobs").build();
    assert_eq!(catalog.register([job()]).err(), Some(CatalogError::AlreadyRegistered(jobs())));
    assert_eq!(catalog.replace([job()]).err(), Some(CatalogError::Builtin(jobs())));
    assert_eq!(catalog.unregister(&jobs()).err(), Some(CatalogError::Builtin(jobs())));

    let mut alias = builder("v1", "Secret", "secrets").build();
    alias.storage.group = String::new();
    assert!(matches!(catalog.register([alias]), Err(CatalogError::InconsistentVersions(_))));
}

#[test]
fn versions_are_ordered_by_priority() {
    let versions = ["custom", "v1alpha1", "v1", "v2beta1", "v10", "v2beta2", "v2"];
    let catalog =
        SharedCatalog::default().register(versions.map(|version| widget(version).build())).expect("register");
    let expected = vec!["v10", "v2", "v1", "v2beta2", "v2beta1", "v1alpha1", "custom"];
    assert_eq!(catalog.groups().last(), Some(&("example.com", expected)));
}

#[test]
fn openapi_follows_the_catalog() {
    let catalog = SharedCatalog::default();
    let group_version = GroupVersion::new("example.com", "v1");
    let url = |path: &str| openapi::v3_index(&catalog.snapshot())["paths"][path]["serverRelativeURL"].clone();
    let apps_url = url("apis/apps/v1");

    catalog.register([widget("v1").build()]).expect("register");
    let schemaless_url = url("apis/example.com/v1");
    let schema = json!({"type": "object", "properties": {"size": {"type": "integer"}}});
    let typed = widget("v1").openapi_schema(schema).scale_subresource(ScalePaths::default());
    let snapshot = catalog.replace([typed.build()]).expect("replace");
    assert_ne!(url("apis/example.com/v1"), schemaless_url);
    assert_eq!(url("apis/apps/v1"), apps_url);

    let document = openapi::v3(&snapshot, &group_version).expect("served group version");
    assert!(
        document["paths"]["/apis/example.com/v1/namespaces/{namespace}/widgets/{name}/scale"].is_object()
    );
    let definition = &document["components"]["schemas"]["com.example.v1.Widget"];
    assert_eq!(definition["properties"]["size"]["type"], "integer");
    assert_eq!(definition["x-kubernetes-group-version-kind"][0]["kind"], "Widget");
    let metadata = definition["properties"]["metadata"]["allOf"][0]["$ref"].as_str().expect("reference");
    assert!(document.pointer(&metadata[1..]).is_some());
    assert!(openapi::v2(&snapshot)["definitions"]["com.example.v1.Widget"].is_object());

    let snapshot = catalog.unregister(&widgets()).expect("unregister");
    assert!(openapi::v3(&snapshot, &group_version).is_none());
}
