//! Notices a recovery key that a service has left for its operator, and that nobody has taken.
//!
//! The key itself is only in memory. A marker on disk, which holds no secret, remembers that it was waiting, so that a
//! reboot does not pass for its collection.

use std::path::Path;

use anyhow::Result;
use serde::{Deserialize, Serialize};

use crate::backup::recovery_key::RecoveryKey;
use crate::files;

/// A recovery key of which the operator has no copy, as far as its master can tell.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UncollectedKey {
    /// Its ID.
    pub id: String,
    /// Whether the host has rebooted, which destroyed it.
    pub lost: bool,
}

#[derive(PartialEq, Serialize, Deserialize)]
struct Marker {
    id: String,
    boot_id: String,
}

/// Looks for a key in `key_file`, and updates the file `marker`. `boot_id` changes with each boot of the host.
pub fn observe(key_file: &Path, marker: &Path, boot_id: &str) -> Result<Option<UncollectedKey>> {
    let key = files::read_to_string(key_file).and_then(|text| text.parse::<RecoveryKey>());
    let marked = files::read_json::<Marker>(marker).ok();
    match (key, marked) {
        (Ok(key), marked) => {
            let current = Marker { id: key.recipient().id(), boot_id: boot_id.to_owned() };
            if marked.as_ref() != Some(&current) {
                files::write_json(marker, &current)?;
            }
            Ok(Some(UncollectedKey { id: current.id, lost: false }))
        }
        (Err(_), Some(marked)) if marked.boot_id != boot_id => {
            Ok(Some(UncollectedKey { id: marked.id, lost: true }))
        }
        (Err(_), Some(_)) => {
            std::fs::remove_file(marker)?;
            Ok(None)
        }
        (Err(_), None) => Ok(None),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reboot_loses_only_a_key_that_was_still_waiting() -> Result<()> {
        let dir = tempfile::tempdir()?;
        let (file, marker) = (dir.path().join("key"), dir.path().join("marker"));
        let is_lost = |boot_id| Ok::<_, anyhow::Error>(observe(&file, &marker, boot_id)?.map(|key| key.lost));
        for (boot_after_removal, expected) in [("first", None), ("second", Some(true))] {
            std::fs::write(&file, RecoveryKey::generate().announcement())?;
            assert_eq!(is_lost("first")?, Some(false));
            std::fs::remove_file(&file)?;
            assert_eq!(is_lost(boot_after_removal)?, expected);
            assert_eq!(is_lost("third")?, expected);
        }
        Ok(())
    }
}
