//! The part of a plan that concerns data: which volumes and Secrets return, which can still be saved, and which are lost.
//! Everything here is pure.

use std::collections::{BTreeMap, BTreeSet};

use apimachinery::json::items;
use apimachinery::object;
use serde_json::Value;

use crate::commands::undo::change::{CLAIMS, Key};
use crate::commands::undo::replay::{Timelines, all_owners};
use crate::commands::undo::restorable::{self, is_irreplaceable};
use crate::commands::undo::step::{Action, Skip, Step, Steps, is_planned};
use crate::commands::undo::volumes::{self, Binding, Volumes};

const RETAIN_PATCH: &str = r#"{"spec":{"persistentVolumeReclaimPolicy":"Retain"}}"#;

/// What a plan depends on besides the history.
#[derive(Default)]
pub(crate) struct Facts {
    pub(crate) volumes: Volumes,
    /// For an object that may own data, the resources that would show it, but whose changes the caller may not read.
    pub(crate) hidden: BTreeMap<Key, Vec<String>>,
    /// The claims and Secrets that the caller may not create.
    pub(crate) forbidden: BTreeSet<Key>,
    pub(crate) is_forced: bool,
}

/// Adjusts the steps so that no data is lost, or stays lost unnoticed. Returns further steps that save volumes.
pub(super) fn protect(timelines: &Timelines, facts: &Facts, steps: &mut Steps) -> Vec<Step> {
    let mut rescues = Steps::new();
    let mut returning_volumes = BTreeSet::new();
    for (key, step) in steps.iter_mut() {
        if key.is_volume() && step.live.is_null() {
            restore_volume(step, timelines);
            if step.skip.is_none() {
                returning_volumes.insert(key.clone());
            }
        }
    }
    for (key, step) in steps.iter_mut() {
        if let Some(resources) = facts.hidden.get(key) {
            report_hidden(step, resources);
        }
        let is_data = is_irreplaceable(&step.old) || volumes::is_storage(&step.old);
        if !is_data || !step.creates() || !timelines.objects[key].has_mistake {
            continue;
        }
        if step.skip.is_none() && facts.forbidden.contains(key) {
            step.skip = Some(Skip::Forbidden("create it".to_owned()));
        }
        if step.action == Action::Create && !step.live.is_null() {
            rescues.extend(rescue(step, facts).map(|rescue| (rescue.key(), rescue)));
        } else if volumes::takes_snapshot(&step.old) {
            step.skip =
                Some(Skip::Lost("creating it again would take a new snapshot under the old name".to_owned()));
        } else if !volumes::name(&step.old).is_empty() {
            bind(step, timelines, facts, &returning_volumes);
        }
        if step.loss.is_none() {
            step.loss = step.skip.as_ref().map(Skip::to_string);
        }
    }
    hold_owners(timelines, facts, steps);
    keep_pods(facts, steps);
    // A revert of the same volume could overwrite the new policy.
    for key in rescues.keys() {
        if is_planned(steps, key, Action::Revert) {
            steps.entry(key.clone()).and_modify(|step| step.skip = Some(Skip::EndangersData));
        }
    }
    rescues.into_values().collect()
}

/// Only its pods keep a terminating claim alive. Makes the steps that may stop them wait until its volume is retained.
fn keep_pods(facts: &Facts, steps: &mut Steps) {
    let mut endangered = Vec::new();
    for (key, step) in steps.iter() {
        let volume = volumes::name(&step.live);
        let is_going = step.action == Action::Create && key.is_claim();
        if is_going && volumes::holds_data(&step.live, &facts.volumes) {
            endangered.push((key.clone(), Key::volume(volume)));
        }
    }
    for (claim, volume) in endangered {
        for step in steps.values_mut().filter(|step| step.skip.is_none() && may_stop_pods(step, &claim)) {
            if facts.volumes.contains_key(&volume.name) {
                step.needs.push(volume.clone());
            } else {
                step.skip = Some(Skip::KeepsAlive(claim.clone()));
            }
        }
    }
}

/// Returns whether a step changes or deletes something that may run a pod with `claim`.
fn may_stop_pods(step: &Step, claim: &Key) -> bool {
    if step.target.namespace != claim.namespace {
        return false;
    }
    let spec = &step.live["spec"];
    let pod_specs = [spec, &spec["template"]["spec"], &spec["jobTemplate"]["spec"]["template"]["spec"]];
    let mut pod_volumes = pod_specs.into_iter().flat_map(|spec| items(&spec["volumes"]));
    restorable::may_own_data(&step.live)
        || pod_volumes.any(|volume| volume["persistentVolumeClaim"]["claimName"] == claim.name)
}

/// Judges a deleted volume by its last version, because its policy or its claim may have changed after `old`.
fn restore_volume(step: &mut Step, timelines: &Timelines) {
    let last = timelines.volumes.get(&step.target.name).map_or(&step.old, |history| &history.last).clone();
    if volumes::is_storage_deleted(&last) {
        step.skip = Some(Skip::Lost("its storage was deleted with it".to_owned()));
        return;
    }
    if volumes::is_retained(&last) {
        set_retain(&mut step.old);
    }
    if volumes::takes_from_claim(&step.old, &last) {
        step.old["spec"]["claimRef"] = last["spec"]["claimRef"].clone();
    }
}

fn set_retain(volume: &mut Value) {
    volume["spec"]["persistentVolumeReclaimPolicy"] = "Retain".into();
}

/// Says that an owner may return without its data, and keeps one whose deletion could take unseen claims with it.
fn report_hidden(step: &mut Step, resources: &[String]) {
    let hides_claims = resources.iter().any(|resource| resource == CLAIMS);
    if hides_claims && step.skip.is_none() && matches!(step.action, Action::Delete | Action::Replace) {
        step.skip = Some(Skip::HoldsData);
    }
    if step.creates() && matches!(step.skip, None | Some(Skip::Terminating)) {
        let mut loss = format!(
            "any claims and Secrets of it that you cannot see, because you lack `list` or `history` on {}; let an \
             administrator run this undo",
            resources.join(" and ")
        );
        if step.skip.is_some() {
            loss.push_str(" now, while the reclaim policy of its volumes can still be set to Retain");
        }
        step.loss = Some(loss);
    }
}

/// Explains how to keep the data of a claim or a volume whose deletion has begun, which nothing can cancel. Returns the
/// step that saves the volume, if one is needed and allowed.
fn rescue(step: &mut Step, facts: &Facts) -> Option<Step> {
    let is_claim = step.key().is_claim();
    let name = if step.key().is_volume() { object::name(&step.live) } else { volumes::name(&step.live) };
    if name.is_empty() {
        return None;
    }
    let volume = facts.volumes.get(name);
    if let Some(volume) = volume {
        // Anyone can name the volume of someone else in a claim.
        let is_foreign = is_claim && volumes::claim_uid(volume) != object::uid(&step.live);
        if is_foreign || volume["status"]["phase"] != "Bound" {
            return None;
        }
    }
    let danger =
        format!("its data will be destroyed unless the reclaim policy of the volume {name} is Retain");
    let command = format!("xebec patch pv {} -p '{RETAIN_PATCH}'", crate::shell::quote(name));
    let mut rescue = None;
    let state = match volume {
        None => format!("{danger}. Keep its pods running until an administrator has run `{command}`"),
        Some(volume) if volumes::is_retained(volume) => {
            format!("its data is safe, because the reclaim policy of the volume {name} is Retain")
        }
        Some(volume) => {
            let mut retained = volume.clone();
            set_retain(&mut retained);
            rescue = Some(Step::new(Action::Retain, &Key::volume(name), &retained, volume));
            format!("{danger}. Keep its pods running until this undo, or `{command}`, has set that")
        }
    };
    let next = if is_claim {
        "stop its pods and whatever would create the claim anew, and run this undo again"
    } else {
        "it works for as long as its claim exists; once the claim is deleted, undo the volume and then the claim"
    };
    step.loss = Some(format!("it is being deleted, and {state}. With that policy in place, {next}"));
    rescue
}

/// Gives a claim that is created again its old volume, or says why not.
fn bind(step: &mut Step, timelines: &Timelines, facts: &Facts, returning_volumes: &BTreeSet<Key>) {
    let name = volumes::name(&step.old).to_owned();
    let volume_key = Key::volume(&name);
    let uids = &timelines.objects[&step.key()].uids;
    let binding = volumes::binding(&step.old, uids, facts.volumes.get(&name), timelines.volumes.get(&name));
    if step.action == Action::Replace && volumes::name(&step.live) != name {
        step.skip = Some(match binding {
            Binding::Lost(reason) => {
                Skip::Lost(format!("it is a new claim without the old data: the volume {name} {reason}"))
            }
            Binding::Forbidden => Skip::Lost(format!(
                "it is a new claim without the old data; ask an administrator whether the volume {name} was retained"
            )),
            _ => Skip::OtherVolume { volume: name, revision: timelines.since },
        });
        return;
    }
    if step.skip.is_some() {
        return;
    }
    match binding {
        Binding::Available(volume) => step.volume = Some(volume.clone()),
        Binding::StorageRetained if returning_volumes.contains(&volume_key) => step.needs.push(volume_key),
        Binding::StorageRetained => step.skip = Some(Skip::NoParent(volume_key)),
        Binding::Forbidden if facts.is_forced => return give_up_volume(step, "is not accessible to you"),
        Binding::Forbidden => {
            step.skip = Some(Skip::Forbidden(format!("inspect and bind its volume {name}")))
        }
        Binding::Lost(reason) => return give_up_volume(step, reason),
    }
    step.notes.push(format!("is bound to its retained volume {name} again"));
}

fn give_up_volume(step: &mut Step, reason: &str) {
    let loss = format!("its data cannot return, because the volume {} {reason}", volumes::name(&step.old));
    if restorable::owners(&step.old).iter().any(|owner| owner["controller"] == true) {
        // The old annotations could make an operator take an empty volume for an initialized one.
        step.skip = Some(Skip::Lost(format!("{loss}; its controller will start with an empty volume")));
    } else {
        restorable::forget_volume(&mut step.old);
        step.loss = Some(format!("{loss}; the claim gets a new, empty volume"));
    }
}

/// Makes an owner wait for those of its claims and Secrets that can still return. Its controller would otherwise take
/// their names for empty ones.
fn hold_owners(timelines: &Timelines, facts: &Facts, steps: &mut Steps) {
    for (key, timeline) in &timelines.objects {
        let (Some(step), Some(old)) = (steps.get(key), &timeline.old) else { continue };
        if !step.creates() || !is_irreplaceable(old) {
            continue;
        }
        let is_delayed = match &step.skip {
            Some(Skip::Terminating) => true,
            Some(Skip::NoParent(_) | Skip::ParentSkipped(_) | Skip::Forbidden(_)) => !facts.is_forced,
            _ => false,
        };
        let owners = all_owners(&timelines.deleted, object::uid(old));
        if owners.is_empty() && !key.is_claim() {
            continue;
        }
        for owner in steps.values_mut().filter(|step| step.skip.is_none()) {
            let is_owner =
                owners.contains(object::uid(&owner.old)) || volumes::is_claim_of_set(old, &owner.old);
            if !is_owner || owner.key().is_parent() || is_irreplaceable(&owner.old) {
                continue;
            }
            if is_delayed {
                owner.skip = Some(Skip::WaitsFor(key.clone()));
            } else if !facts.is_forced {
                owner.needs.push(key.clone());
            }
        }
    }
}
