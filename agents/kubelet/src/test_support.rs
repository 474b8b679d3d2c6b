//! Helpers for tests that need privileges or host programs.

use std::io::Write;
use std::sync::Arc;

use crate::linux::Linux;
use crate::prober::handler::Access;
use crate::remote_runtime::RemoteRuntime;

/// Reports that the current test, or a part of it, was skipped because `requirement` is not met.
///
/// libtest cannot skip a test at run time and captures `eprintln!`, so this writes to stderr directly.
pub(crate) fn report_skipped(requirement: &str) {
    let thread = std::thread::current();
    let line = format!("test {} ... skipped (requires {requirement})\n", thread.name().unwrap_or("unnamed"));
    let _ = std::io::stderr().write_all(line.as_bytes());
}

/// Returns access to this host's network, and to a runtime that is unreachable.
pub(crate) fn without_runtime() -> Access {
    Access { cri: Arc::new(RemoteRuntime::unreachable()), host: Arc::new(Linux) }
}
