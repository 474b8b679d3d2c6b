//! Runs scripts with the `nft` program, for the rules with which drills partition a network. A node's own rules do
//! not need the program; see the `proxy` crate.

use std::io::{self, Write};
use std::process::{Command, Stdio};

/// Why a script was not applied.
#[derive(Debug, thiserror::Error)]
pub enum NftError {
    /// The program did not start.
    #[error("failed to start nft: install the nftables package")]
    Start(#[source] io::Error),
    /// The script or the result could not be passed.
    #[error("failed to communicate with nft")]
    Io(#[from] io::Error),
    /// The program failed with this message.
    #[error("nft: {0}")]
    Rejected(String),
}

/// Returns the name of the `inet` table that partitions the local cluster on `bridge`.
pub fn partition_table(bridge: &str) -> String {
    format!("{bridge}-drill")
}

/// Applies `script` atomically in the calling thread's network namespace. Blocks until `nft` exits.
pub fn apply(script: &str) -> Result<(), NftError> {
    let mut child = Command::new("nft")
        .args(["-f", "-"])
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .map_err(NftError::Start)?;
    child.stdin.take().expect("invariant: stdin is piped").write_all(script.as_bytes())?;
    let output = child.wait_with_output()?;
    if !output.status.success() {
        return Err(NftError::Rejected(String::from_utf8_lossy(&output.stderr).into_owned()));
    }
    Ok(())
}

/// Deletes the `inet` table `name` if it exists.
pub fn delete_table(name: &str) -> Result<(), NftError> {
    // Deleting a missing table fails, so it is created first.
    apply(&format!("add table inet {name}\ndelete table inet {name}\n"))
}
