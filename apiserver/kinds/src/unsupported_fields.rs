//! The fields of built-in kinds that have no effect.
//!
//! A *disabled* field belongs to a feature gate that is off in a default Kubernetes cluster. It is dropped unless
//! the stored object already uses it, as in upstream's `dropDisabledFields` functions. A field that is *not
//! enforced* works upstream but not here: it is stored, and the write gets a warning.
//!
//! Fields are named by their type, so a rule applies wherever that type occurs.

use std::collections::HashMap;
use std::sync::LazyLock;

use apimachinery::schema::{Schema, SchemaId, SchemaNode};
use serde_json::Value;

use crate::field_ref::FieldRef;
use crate::json::is_zero;

/// Disabled fields that `facts/feature_gates.txt` lacks, because upstream's types do not name their gates.
const DISABLED_WITHOUT_MARKER: &[&str] = &[
    "Endpoint.deprecatedTopology",
    "Lifecycle.stopSignal",
    "NodeSpec.configSource",
    "NodeStatus.config",
    "TokenRequestSpec.attestations",
    "VolumeMountStatus.volumeStatus",
];

/// Gated fields that are not simply dropped. Without its namespace, a reference would name another object, so
/// a claim drops the whole reference. Upstream keeps the signal that a kubelet reports.
const GATED_BUT_KEPT: &[&str] = &["ContainerStatus.stopSignal", "TypedObjectReference.namespace"];

/// The fields that are not enforced, grouped by what the warning tells the user.
const NOT_ENFORCED: &[(&str, &[&str])] = &[
    (
        "SELinux labels are not applied",
        &[
            "CSIDriverSpec.seLinuxMount",
            "PodSecurityContext.seLinuxChangePolicy",
            "PodSecurityContext.seLinuxOptions",
            "SecurityContext.seLinuxOptions",
        ],
    ),
    ("there are no Windows nodes", &["PodSecurityContext.windowsOptions", "SecurityContext.windowsOptions"]),
    ("workers cannot mount it; clone the repository in an init container", &["Volume.gitRepo"]),
];

/// The values that are not enforced of fields that otherwise are: the field, how the value starts, and the consequence.
const VALUES_NOT_ENFORCED: &[(&str, &str, &str)] = &[
    ("EmptyDirVolumeSource.medium", "HugePages", "workers have no huge pages"),
    (
        "PersistentVolumeSpec.persistentVolumeReclaimPolicy",
        "Recycle",
        "volumes are not recycled; use Retain or Delete",
    ),
];

/// The in-tree volume plugins that workers lack, as fields of both `Volume` and `PersistentVolumeSpec`.
const MISSING_VOLUME_PLUGINS: &[&str] = &[
    "awsElasticBlockStore",
    "azureDisk",
    "azureFile",
    "cephfs",
    "cinder",
    "fc",
    "flexVolume",
    "flocker",
    "gcePersistentDisk",
    "glusterfs",
    "iscsi",
    "photonPersistentDisk",
    "portworxVolume",
    "quobyte",
    "rbd",
    "scaleIO",
    "storageos",
    "vsphereVolume",
];

/// The segment of a path that stands for every value of a map.
const EACH_VALUE: &str = "*";

#[derive(Clone, Copy, Debug, PartialEq)]
enum Treatment {
    Drop,
    /// Warns of any value that starts with `prefix`, which is empty for a whole field.
    Warn {
        prefix: &'static str,
        consequence: &'static str,
    },
}

/// The unsupported fields of each type.
static BY_TYPE: LazyLock<HashMap<&str, Vec<(&str, Treatment)>>> = LazyLock::new(|| {
    let mut table = HashMap::<_, Vec<_>>::new();
    let mut add = |name: &'static str, treatment| {
        let (type_name, field) = name.split_once('.').expect("invariant: a field is written as Type.field");
        table.entry(type_name).or_default().push((field, treatment));
    };
    for line in include_str!("../facts/feature_gates.txt").lines() {
        let Some((_gate, fields)) = line.split_once(" off ") else { continue };
        for name in fields.split(' ').filter(|name| !GATED_BUT_KEPT.contains(name)) {
            add(name, Treatment::Drop);
        }
    }
    for name in DISABLED_WITHOUT_MARKER {
        add(name, Treatment::Drop);
    }
    for (consequence, names) in NOT_ENFORCED {
        names.iter().for_each(|name| add(name, Treatment::Warn { prefix: "", consequence }));
    }
    for (name, prefix, consequence) in VALUES_NOT_ENFORCED {
        add(name, Treatment::Warn { prefix, consequence });
    }
    let treatment = Treatment::Warn { prefix: "", consequence: "workers cannot mount it; use a CSI driver" };
    for type_name in ["Volume", "PersistentVolumeSpec"] {
        table
            .entry(type_name)
            .or_default()
            .extend(MISSING_VOLUME_PLUGINS.iter().map(|field| (*field, treatment)));
    }
    table
});

/// Returns the type and the name of each field that is dropped or always causes a warning, such as
/// `("PodSpec", "schedulingGroup")`.
pub fn unsupported_fields() -> impl Iterator<Item = (&'static str, &'static str)> {
    BY_TYPE.iter().flat_map(|(type_name, fields)| {
        let whole = fields
            .iter()
            .filter(|(_, it)| matches!(it, Treatment::Drop | Treatment::Warn { prefix: "", .. }));
        whole.map(|(field, _)| (*type_name, *field))
    })
}

/// The paths of the unsupported fields of one kind. Lists along a path are traversed item by item.
#[derive(Clone, Debug, Default)]
pub(crate) struct UnsupportedFields(Vec<(Vec<Box<str>>, Treatment)>);

impl UnsupportedFields {
    /// Finds the fields in the schema of a built-in kind.
    pub(crate) fn of(schema: Schema<'_>) -> Self {
        let mut found = Self::default();
        found.search(schema, &mut Vec::new());
        found
    }

    /// `path` has the schema and the field of each step, so that a recursive type ends the search.
    fn search<'a>(&mut self, schema: Schema<'a>, path: &mut Vec<(SchemaId, &'a str)>) {
        match schema.node() {
            SchemaNode::List(list) => self.search(schema.at(list.item), path),
            SchemaNode::Map(map) => {
                path.push((schema.id(), EACH_VALUE));
                self.search(schema.at(map.value), path);
                path.pop();
            }
            SchemaNode::Object(object) if path.iter().all(|(outer, _)| *outer != schema.id()) => {
                let rules = BY_TYPE.get(&*object.name).map_or(&[][..], Vec::as_slice);
                for field in &object.fields {
                    path.push((schema.id(), &field.name));
                    match rules.iter().find(|(name, _)| *name == &*field.name) {
                        Some((_, treatment)) => {
                            self.0
                                .push((path.iter().map(|(_, name)| Box::from(*name)).collect(), *treatment));
                        }
                        None => self.search(schema.at(field.schema), path),
                    }
                    path.pop();
                }
            }
            _ => {}
        }
    }

    /// Removes each disabled field from `new`, unless `old` has it.
    pub(crate) fn drop_disabled(&self, new: &mut Value, old: Option<&Value>) {
        for (path, treatment) in &self.0 {
            if *treatment == Treatment::Drop && is_added(new, old, path) {
                remove(new, path);
            }
        }
    }

    /// Returns a warning for the first use of each field that is not enforced, unless `old` has it already.
    pub(crate) fn warnings(&self, new: &Value, old: Option<&Value>) -> Vec<String> {
        let mut warnings = Vec::new();
        for (path, treatment) in &self.0 {
            if let Treatment::Warn { prefix, consequence } = treatment
                && is_present(new, path)
                && old.is_none_or(|old| first_use(FieldRef::root(old), path, prefix).is_none())
                && let Some(field) = first_use(FieldRef::root(new), path, prefix)
            {
                warnings
                    .push(format!("{}: stored but not enforced by this cluster: {consequence}", field.path));
            }
        }
        warnings
    }
}

fn is_added(new: &Value, old: Option<&Value>, path: &[Box<str>]) -> bool {
    is_present(new, path) && !old.is_some_and(|old| is_present(old, path))
}

fn is_present(value: &Value, path: &[Box<str>]) -> bool {
    match (value, path) {
        (_, []) => !value.is_null(),
        (Value::Array(items), _) => items.iter().any(|item| is_present(item, path)),
        (Value::Object(map), [name, rest @ ..]) if &**name == EACH_VALUE => {
            map.values().any(|child| is_present(child, rest))
        }
        (_, [name, rest @ ..]) => value.get(&**name).is_some_and(|child| is_present(child, rest)),
    }
}

/// Returns the first field at `path` that starts with `prefix` and asks for something, which a zero value does not.
fn first_use<'a>(field: FieldRef<'a>, path: &[Box<str>], prefix: &str) -> Option<FieldRef<'a>> {
    match path {
        [] if field.is_zero() || !field.text().starts_with(prefix) => None,
        [] => Some(field),
        _ if field.value.is_array() => {
            field.items().into_iter().find_map(|item| first_use(item, path, prefix))
        }
        [name, rest @ ..] if &**name == EACH_VALUE => {
            field.entries().into_iter().find_map(|(_, child)| first_use(child, rest, prefix))
        }
        [name, rest @ ..] => first_use(field.get(name), rest, prefix),
    }
}

fn remove(value: &mut Value, path: &[Box<str>]) {
    match (value, path) {
        (Value::Array(items), _) => items.iter_mut().for_each(|item| remove(item, path)),
        (Value::Object(map), [name, rest @ ..]) if &**name == EACH_VALUE => {
            map.values_mut().for_each(|child| remove(child, rest));
        }
        (Value::Object(fields), [name, rest @ ..]) => {
            let Some(child) = fields.get_mut(&**name).filter(|child| is_present(child, rest)) else { return };
            remove(child, rest);
            // Upstream also drops a lifecycle that held nothing but the stop signal.
            if rest.is_empty() || (&**name == "lifecycle" && is_zero(child)) {
                fields.remove(&**name);
            }
        }
        _ => {}
    }
}
