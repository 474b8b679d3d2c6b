//! Every field of a built-in kind must be accounted for, so that a new Kubernetes version cannot add one that is
//! accepted and silently ignored. See `docs/kubernetes-upgrade.md`.

use std::collections::BTreeSet;

use apimachinery::schema::{Schema, SchemaId, SchemaNode};
use serde_json::json;

use crate::support::{CATALOG, kind, with_metadata};

/// The names of a type and of one of its fields.
type Field = (&'static str, &'static str);

/// Collects the fields that can be reached without passing through an unsupported one.
fn collect(schema: Schema<'static>, seen: &mut Vec<SchemaId>, found: &mut BTreeSet<Field>) {
    match schema.node() {
        SchemaNode::List(list) => collect(schema.at(list.item), seen, found),
        SchemaNode::Map(map) => collect(schema.at(map.value), seen, found),
        SchemaNode::Object(object) if !seen.contains(&schema.id()) => {
            seen.push(schema.id());
            for field in &object.fields {
                let name = (&*object.name, &*field.name);
                if kinds::unsupported_fields().all(|unsupported| unsupported != name) {
                    found.insert(name);
                    collect(schema.at(field.schema), seen, found);
                }
            }
        }
        _ => {}
    }
}

#[test]
fn every_field_is_handled_or_disabled_or_warned_about() {
    let mut served = BTreeSet::new();
    let mut seen = Vec::new();
    for kind in CATALOG.kinds() {
        let bodies = kind.subresources.iter().filter_map(|part| CATALOG.body_schema(part.kind.as_ref()?));
        for schema in bodies.chain([kind.schema()]) {
            collect(schema, &mut seen, &mut served);
        }
    }
    let mut handled = BTreeSet::new();
    for line in include_str!("../handled_fields.txt").lines().filter(|line| !line.starts_with('#')) {
        let (type_name, fields) = line.split_once(": ").expect("a type and its fields");
        handled.extend(fields.split(' ').map(|field| (type_name, field)));
    }
    let unknown: Vec<_> = served.difference(&handled).collect();
    assert!(
        unknown.is_empty(),
        "implement these fields and add them to handled_fields.txt, or list them in unsupported_fields.rs: {unknown:?}"
    );
    let stale: Vec<_> = handled.difference(&served).collect();
    assert!(stale.is_empty(), "remove these fields from handled_fields.txt: {stale:?}");
}

#[test]
fn disabled_field_is_dropped_wherever_its_type_occurs() {
    let cron_job = kind("batch", "v1", "CronJob");
    let pod = json!({"volumes": [{"name": "v", "emptyDir": {"mode": 448, "medium": "Memory"}}]});
    let stored =
        with_metadata(cron_job, json!({"spec": {"jobTemplate": {"spec": {"template": {"spec": pod}}}}}));
    let source = "/spec/jobTemplate/spec/template/spec/volumes/0/emptyDir";

    let mut created = stored.clone();
    cron_job.prepare_for_create(&mut created);
    assert_eq!(created.pointer(source), Some(&json!({"medium": "Memory"})));

    // An object that was imported from a cluster with the gate on keeps it.
    let mut updated = stored.clone();
    cron_job.prepare_for_update(&mut updated, &stored);
    assert_eq!(updated.pointer(source), stored.pointer(source));
}
