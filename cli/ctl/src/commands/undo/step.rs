//! One write of an undo, and the reasons to leave it out. Everything here is pure.

use std::collections::BTreeMap;

use serde_json::Value;

use super::change::Key;
use super::replay::Conflict;
use super::restorable;
use crate::printers::diff;
use crate::selection::Target;

/// The step of each object, before the steps are put in order.
pub(super) type Steps = BTreeMap<Key, Step>;

pub(super) fn is_planned(steps: &Steps, key: &Key, action: Action) -> bool {
    steps.get(key).is_some_and(|step| step.action == action && step.skip.is_none())
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Action {
    Create,
    Revert,
    Delete,
    /// Deletes another object that has taken the name, and then creates the old one.
    Replace,
    /// Sets a volume's reclaim policy to `Retain`, so that its data outlives a deletion in progress.
    Retain,
    /// Restores the owner references of an object that has returned before its owners.
    Adopt,
}

/// What is done to one object.
pub(super) struct Step {
    pub(super) action: Action,
    pub(super) target: Target,
    /// The state to return to, or `null`.
    pub(super) old: Value,
    /// The object as previewed, or `null`.
    pub(super) live: Value,
    /// The volume that is reserved for this claim first.
    pub(super) volume: Option<Value>,
    /// The step is not taken if creating or retaining one of these objects fails.
    pub(super) needs: Vec<Key>,
    /// Which data does not return, and why. It heads the preview and sets the exit code.
    pub(super) loss: Option<String>,
    /// Side effects, such as what will run again.
    pub(super) notes: Vec<String>,
    /// Why the step is left out, if it is.
    pub(super) skip: Option<Skip>,
}

impl Step {
    pub(super) fn new(action: Action, key: &Key, old: &Value, live: &Value) -> Step {
        Step {
            action,
            target: key.target(if action == Action::Delete { live } else { old }),
            old: old.clone(),
            live: live.clone(),
            volume: None,
            needs: Vec::new(),
            loss: None,
            notes: Vec::new(),
            skip: None,
        }
    }

    pub(super) fn creates(&self) -> bool {
        matches!(self.action, Action::Create | Action::Replace)
    }

    /// Returns whether the step is skipped until the user has done something, as opposed to on purpose or for good.
    pub(super) fn is_blocked(&self) -> bool {
        match &self.skip {
            None | Some(Skip::Conflict(_) | Skip::Lost(_) | Skip::EndangersData | Skip::BoundSince) => false,
            Some(Skip::HoldsData | Skip::Contains(_)) => self.action == Action::Replace,
            Some(_) => true,
        }
    }

    pub(super) fn key(&self) -> Key {
        Key::of(&self.target)
    }

    pub(super) fn diff(&self) -> String {
        if self.action == Action::Adopt {
            return String::new();
        }
        let restored = restorable::restored(&self.old, &self.live);
        diff::preview(&restorable::intent(&self.live), &restorable::intent(&restored))
    }
}

/// Why an object stays as it is.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Skip {
    #[error("{} by {} at revision {}; --force overrides that", .0.what, .0.user, .0.revision)]
    Conflict(Conflict),
    #[error("it is still being deleted; run the command again when it is gone")]
    Terminating,
    #[error("{0} has been deleted; run `xebec undo {0}` first")]
    NoParent(Key),
    #[error("it can return only with {0}, which is skipped too")]
    ParentSkipped(Key),
    /// The data is gone, for this reason.
    #[error("{0}")]
    Lost(String),
    #[error("deleting it may destroy the data in a volume; delete it yourself")]
    HoldsData,
    #[error("reverting it may destroy the data in a volume; change it yourself")]
    EndangersData,
    /// A volume has been bound to another claim.
    #[error("reverting it would take it from the claim that has bound it since")]
    BoundSince,
    /// Another object has the name.
    #[error("it was deleted and created again, so it is another object; --force replaces it")]
    Recreated,
    /// Likewise, and deleting that object could destroy data.
    #[error("it was deleted and created again, so it is another object; replacing it may destroy data")]
    RecreatedWithContents,
    /// Another object has the name of this owner.
    #[error("{0} is no longer the object that owned it; to restore it anyway, undo it by name")]
    OtherOwner(Key),
    /// A new claim has the name of one whose volume was retained. The old claim existed at `revision`.
    #[error(
        "it is a new claim, and the old data is in the volume {volume}. To get that back, stop whatever creates \
         the claim, copy what you need from the new claim, delete it, and undo with --force --to {revision}"
    )]
    OtherVolume { volume: String, revision: u64 },
    /// The caller lacks the permission to do this.
    #[error(
        "you may not {0}; let an administrator run this undo, or add --force to go on without its contents"
    )]
    Forbidden(String),
    /// A claim or a Secret of this owner can still return, but not in this run.
    #[error("it waits for {0}, which its controller would create without the contents")]
    WaitsFor(Key),
    /// Its pods may be all that keeps this claim, and so its data, from being deleted.
    #[error("stopping its pods may complete the deletion of {0}; save that volume first")]
    KeepsAlive(Key),
    #[error("deleting it would also delete {0}; delete it yourself")]
    Contains(Key),
}
