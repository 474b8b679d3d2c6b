use std::os::unix::fs::PermissionsExt;

use super::*;

/// Restarts a master into a build that supports `supported`, and returns the level that the master has recorded.
async fn level_after_restart(supported: u32) -> Result<u32> {
    let dir = tempfile::tempdir()?;
    let build = Build { feature_level: supported, ..Build::current() };
    let path = dir.path().join("xebec");
    std::fs::write(&path, format!("#!/bin/sh\necho '{}'\n", serde_json::to_string(&build)?))?;
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755))?;
    let installation = Installation { path, ..Installation::of_master(dir.path())? };
    // The script is busy for as long as another test's child has inherited the descriptor that wrote it.
    for _ in 0..100 {
        let state = installation.perform(&Action::RestartInto(build.clone())).await?;
        if state.installed == Installed::Other(build.clone()) {
            return files::read_json(&dir.path().join("feature-level"));
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    anyhow::bail!("the installed binary never started")
}

#[tokio::test]
async fn a_rollback_lowers_the_recorded_level_but_an_upgrade_does_not_raise_it() -> Result<()> {
    assert_eq!(level_after_restart(FEATURE_LEVEL - 1).await?, FEATURE_LEVEL - 1);
    assert_eq!(level_after_restart(FEATURE_LEVEL + 1).await?, FEATURE_LEVEL);
    Ok(())
}
