//! What may change through the subresources of a Pod: its ephemeral containers, and its resources.

use apimachinery::{FieldError, FieldErrors, Path};
use serde_json::Value;

use super::pod;
use crate::field_ref::FieldRef;
use crate::json::{ensure, is_zero, same};
use crate::prepare::qos_class;

/// The annotation of Pods that a kubelet runs from its own files.
const MIRROR: &str = "kubernetes.io/config.mirror";

/// `ephemeralcontainers`: what is there stays as it is, and what is new is a legal Pod with the rest.
pub(super) fn ephemeral_containers(new: &FieldRef<'_>, old: &FieldRef<'_>, errors: &mut FieldErrors) {
    if is_mirror(old) {
        *errors = FieldErrors::new();
        errors.push(FieldError::forbidden(&Path::root(), "static pods do not support ephemeral containers"));
        return;
    }
    pod::pod(new, false, errors);
    let containers = new.get2("spec", "ephemeralContainers");
    for before in old.get2("spec", "ephemeralContainers").items() {
        let name = before.get("name").text();
        let what = match containers.items().iter().find(|item| item.get("name").text() == name) {
            None => "removed",
            Some(now) if !same(now.value, before.value) => "changed",
            Some(_) => continue,
        };
        containers.forbidden(errors, &format!("existing ephemeral containers {name:?} may not be {what}\n"));
    }
}

/// `resize`: only cpu and memory of what keeps running change, within the Pod's quality of service.
pub(super) fn resize(new: &FieldRef<'_>, old: &FieldRef<'_>, errors: &mut FieldErrors) {
    let is_windows = old.get("spec").get2("os", "name").text() == "windows";
    let fixed = [(is_mirror(old), "static"), (is_windows, "windows")];
    if let Some((_, sort)) = fixed.into_iter().find(|(is_fixed, _)| *is_fixed) {
        *errors = FieldErrors::new();
        errors.push(FieldError::forbidden(&Path::root(), format!("{sort} pods cannot be resized")));
        return;
    }
    pod::pod(new, false, errors);
    let (now, before) = (new.get("spec"), old.get("spec"));
    let class = old.get2("status", "qosClass").text();
    let was = if class.is_empty() { qos_class(before.value) } else { class };
    if qos_class(now.value) != was {
        let detail = "Pod QOS Class may not change as a result of resizing";
        errors.push(FieldError::invalid(&now.path, was, detail));
    }
    if !node_resizes(old) {
        now.forbidden(errors, "Pod running on node without support for resize");
    }
    let count = errors.len();
    for list in ["containers", "initContainers"] {
        same_order(list, &now.get(list), &before.get(list), errors);
    }
    if errors.len() > count {
        return;
    }
    kept(&now.get("resources"), &before.get("resources"), "pod-level resource", errors);
    let mut frozen = now.value.clone();
    take_cpu_and_memory(&mut frozen, before.value);
    for list in ["initContainers", "containers"] {
        for (index, (item, was)) in now.get(list).items().iter().zip(before.get(list).items()).enumerate() {
            let sidecar = was.get("restartPolicy").text() == "Always";
            let problem = match (list, sidecar) {
                ("containers", _) => ONLY_CPU_AND_MEMORY,
                (_, true) => "only cpu and memory resources for sidecar containers are mutable",
                // It has ended before the others began: there is nothing left to resize.
                (_, false) => "resources for non-sidecar init containers are immutable",
            };
            let frozen = &mut frozen[list][index];
            if list == "containers" || sidecar {
                kept(&item.get("resources"), &was.get("resources"), "resource", errors);
                take_cpu_and_memory(frozen, was.value);
            }
            if !same(frozen, was.value) {
                now.forbidden(errors, problem);
            }
        }
    }
    if errors.is_empty() && !same(&frozen, before.value) {
        now.forbidden(errors, ONLY_CPU_AND_MEMORY);
    }
}

const ONLY_CPU_AND_MEMORY: &str = "only cpu and memory resources are mutable";

/// A Pod is the mirror of the same static pod all its life, or of none: the kubelet neither runs nor evicts a mirror.
pub(super) fn same_mirror(new: &FieldRef<'_>, old: &FieldRef<'_>, errors: &mut FieldErrors) {
    let (now, before) = (new.get2("metadata", "annotations"), old.get2("metadata", "annotations"));
    if now.get(MIRROR).value != before.get(MIRROR).value {
        let change = if is_mirror(old) { "remove or update" } else { "add" };
        errors.push(FieldError::forbidden(
            &now.path.key(MIRROR),
            format!("may not {change} mirror pod annotation"),
        ));
    }
}

fn is_mirror(pod: &FieldRef<'_>) -> bool {
    !pod.get2("metadata", "annotations").get(MIRROR).is_absent()
}

/// A kubelet that can resize says what each running container has. Nothing is known as long as none runs.
fn node_resizes(pod: &FieldRef<'_>) -> bool {
    let statuses = pod.get2("status", "containerStatuses").items();
    let running = statuses.iter().find(|status| !status.get2("state", "running").is_absent());
    running.is_none_or(|status| !status.get("resources").is_absent())
}

fn same_order(list: &str, now: &FieldRef<'_>, before: &FieldRef<'_>, errors: &mut FieldErrors) {
    if now.len() != before.len() {
        now.forbidden(errors, &format!("{list} may not be added or removed on resize"));
        return;
    }
    for (item, was) in now.items().iter().zip(before.items()) {
        if item.get("name").text() != was.get("name").text() {
            let detail = format!("{list} may not be renamed or reordered on resize");
            item.get("name").forbidden(errors, &detail);
        }
    }
}

/// A request or limit that is there can change and not go.
fn kept(now: &FieldRef<'_>, before: &FieldRef<'_>, what: &str, errors: &mut FieldErrors) {
    for section in ["requests", "limits"] {
        let (now, before) = (now.get(section), before.get(section));
        if before.entries().iter().any(|(name, _)| now.get(name).is_absent()) {
            now.forbidden(errors, &format!("{what} {section} cannot be removed"));
        }
    }
}

/// Gives `item` the cpu and memory of `before`, so that whatever else differs shows.
fn take_cpu_and_memory(item: &mut Value, before: &Value) {
    let Some(fields) = item.as_object_mut() else { return };
    for section in ["requests", "limits"] {
        let Some(amounts) = ensure(fields, &["resources", section]) else { continue };
        for name in ["cpu", "memory"] {
            match &before["resources"][section][name] {
                Value::Null => amounts.remove(name),
                was => amounts.insert(name.to_owned(), was.clone()),
            };
        }
        if amounts.is_empty() {
            ensure(fields, &["resources"]).map(|resources| resources.remove(section));
        }
    }
    if fields.get("resources").is_some_and(is_zero) {
        fields.remove("resources");
    }
}
