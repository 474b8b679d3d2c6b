//! The names of CustomResourceDefinitions, and the dependence of custom objects on their CRD.
//!
//! Upstream's naming and establishing controllers accept names some time after the write. Here each name is a key
//! that is claimed in the CRD's own transaction, so two CRDs never hold the same name and a CRD without conflicts
//! is established when its create returns.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use apimachinery::status::quote;
use apimachinery::{ApiError, object, time};
use bytes::Bytes;
use kinds::Kind;
use kinds::custom_resource::{condition_status, definitions_resource, set_approval_condition, set_condition};
use serde_json::{Value, json};
use store_api::{Compare, CompareTarget, KeyRange, Op, Revision};

use crate::hooks::{HookContext, SideOps, StorageHook};
use crate::{codec, keys};

/// Each field of `spec.names` that must be unique in its group: the set of names it belongs to, and the reason of
/// the condition that reports a conflict.
const NAMES: [(&str, &str, &str); 5] = [
    ("plural", "resource", "PluralConflict"),
    ("singular", "resource", "SingularConflict"),
    ("shortNames", "resource", "ShortNamesConflict"),
    ("kind", "kind", "KindConflict"),
    ("listKind", "kind", "ListKindConflict"),
];

/// Claims a CRD's names when it is created, when they change, and when `NamesAccepted` is set to `Unknown`.
pub(super) struct NameAllocator;

impl StorageHook for NameAllocator {
    fn before_commit(
        &self,
        context: &HookContext<'_>,
        old: Option<&Value>,
        new: Option<&mut Value>,
    ) -> Result<SideOps, ApiError> {
        let mut side = SideOps::default();
        let mut kept = BTreeSet::new();
        if let Some(new) = new {
            let is_renamed = old.is_none_or(|old| old["spec"]["names"] != new["spec"]["names"]);
            let needs_names = is_renamed || condition_status(new, "NamesAccepted") == "Unknown";
            if needs_names {
                accept_names(context, old, new, &mut side)?;
            }
            set_approval_condition(new, &time::format_time(context.environment.now().as_second()));
            if !needs_names {
                return Ok(side);
            }
            kept = accepted_keys(new);
        }
        let Some(old) = old else { return Ok(side) };
        for key in accepted_keys(old).difference(&kept) {
            if let Some(claim) =
                context.read_local(key)?.filter(|kv| kv.value == object::name(old).as_bytes())
            {
                side.compare.push(unchanged(key, claim.mod_revision));
                side.success.push(Op::Delete { range: KeyRange::key(key.clone()) });
            }
        }
        Ok(side)
    }
}

/// Returns the name claims of an existing CRD.
pub(super) fn claims(crd: &Value) -> Vec<(String, Bytes)> {
    accepted_keys(crd).into_iter().map(|key| (key, object::name(crd).to_owned().into())).collect()
}

fn unchanged(key: &str, revision: Revision) -> Compare {
    Compare { key: key.to_owned().into(), target: CompareTarget::ModRevisionIs(revision) }
}

fn definition_key(name: &str) -> String {
    keys::object_key(&definitions_resource(), "", name)
}

fn claim_key(crd: &Value, set: &str, name: &str) -> String {
    let group = crd["spec"]["group"].as_str().unwrap_or_default();
    keys::allocation_key("crdnames", &format!("{group}/{set}/{name}"))
}

/// Returns the names in a string or a list of strings.
fn names_in(field: &Value) -> impl Iterator<Item = &str> {
    let names = field.as_array().map_or(std::slice::from_ref(field), Vec::as_slice);
    names.iter().filter_map(Value::as_str).filter(|name| !name.is_empty())
}

fn accepted_keys(crd: &Value) -> BTreeSet<String> {
    let keys = NAMES.into_iter().flat_map(|(field, set, _)| {
        names_in(&crd["status"]["acceptedNames"][field]).map(move |name| claim_key(crd, set, name))
    });
    keys.collect()
}

/// Accepts each field of `spec.names` whose names are free, and sets the conditions accordingly.
fn accept_names(
    context: &HookContext<'_>,
    old: Option<&Value>,
    crd: &mut Value,
    side: &mut SideOps,
) -> Result<(), ApiError> {
    let owner = object::name(crd).to_owned();
    let mut accepted = crd["spec"]["names"].clone();
    let mut conflict = None;
    let mut claims = BTreeSet::new();
    for (field, set, reason) in NAMES {
        let (mut free, mut taken) = (Vec::new(), None);
        for name in names_in(&crd["spec"]["names"][field]) {
            let key = claim_key(crd, set, name);
            let claim = context.read_local(&key)?;
            let revision = claim.as_ref().map_or(Revision(0), |kv| kv.mod_revision);
            let holder = claim.map(|kv| String::from_utf8_lossy(&kv.value).into_owned());
            let Some(holder) = holder else {
                free.push((key, revision));
                continue;
            };
            side.compare.push(unchanged(&key, revision));
            if holder == owner {
                continue;
            }
            // A claim outlives its CRD if a client has removed the name from `status.acceptedNames`.
            if context.read_local(&definition_key(&holder))?.is_some() {
                taken = Some(name);
            } else {
                free.push((key, revision));
            }
        }
        let Some(name) = taken else {
            claims.extend(free);
            continue;
        };
        conflict = Some((reason, format!("{} is already in use", quote(name))));
        accepted[field] = match &crd["status"]["acceptedNames"][field] {
            Value::Null if matches!(field, "plural" | "kind") => json!(""),
            previous => previous.clone(),
        };
    }
    for (key, revision) in claims {
        side.put_if(key, revision, owner.clone().into());
    }
    if let Some(fields) = accepted.as_object_mut() {
        fields.retain(|_, value| !value.is_null());
    }
    crd["status"]["acceptedNames"] = accepted;
    // Starting from the stored conditions keeps their transition times.
    if let Some(old) = old {
        crd["status"]["conditions"] = old["status"]["conditions"].clone();
    }
    let now = time::format_time(context.environment.now().as_second());
    let (names, established) = match &conflict {
        None => (
            ["True", "NoConflicts", "no conflicts found"],
            ["True", "InitialNamesAccepted", "the initial names have been accepted"],
        ),
        Some((reason, message)) => {
            (["False", reason, message.as_str()], ["False", "NotAccepted", "not all names are accepted"])
        }
    };
    set_condition(crd, "NamesAccepted", names, &now);
    if condition_status(crd, "Established") != "True" {
        set_condition(crd, "Established", established, &now);
    }
    Ok(())
}

/// Returns the condition under which a custom object may be written: its CRD is still the one that defined `kind`
/// and, if the object is `created`, is not terminating. This keeps objects from appearing after the finalizer has
/// deleted them all, and a delayed finalizer from deleting the objects of a recreated CRD.
pub(crate) fn definition_guard(
    context: &HookContext<'_>,
    kind: &Kind,
    created: Option<&Value>,
) -> Result<SideOps, ApiError> {
    let Some(definition) = &kind.definition else { return Ok(SideOps::default()) };
    let key = definition_key(&definition.name);
    let crd = context.read_local(&key)?.filter(|kv| kv.create_revision.0 == definition.created_at);
    let crd = crd.ok_or_else(ApiError::no_such_path)?;
    let mut target = CompareTarget::CreateRevisionIs(crd.create_revision);
    if let Some(created) = created {
        if definition.active_at.load(Ordering::Relaxed) != crd.mod_revision.0 {
            let outline = codec::decode_outline(&crd.value).map_err(ApiError::internal)?;
            if object::deletion_timestamp(&outline).is_some() {
                let reason = "create not allowed while custom resource definition is terminating";
                return Err(ApiError::forbidden(&kind.group_resource(), object::name(created), reason));
            }
            definition.active_at.store(crd.mod_revision.0, Ordering::Relaxed);
        }
        target = CompareTarget::ModRevisionIs(crd.mod_revision);
    }
    Ok(SideOps { compare: vec![Compare { key: key.into(), target }], success: Vec::new() })
}
