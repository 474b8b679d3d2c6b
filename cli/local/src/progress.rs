//! The progress messages of `xebec up`.

use std::io::Write;
use std::time::Instant;

/// Prints progress messages prefixed with the elapsed time.
pub struct Progress {
    started: Instant,
}

impl Progress {
    /// Starts the clock.
    pub fn start() -> Progress {
        Progress { started: Instant::now() }
    }

    /// Prints one message.
    pub fn report(&self, text: impl std::fmt::Display) {
        let line = format!("[{:6.2}s] {text}\n", self.started.elapsed().as_secs_f64());
        // Ignore write errors: the cluster keeps running if stdout is closed.
        let _ = std::io::stdout().write_all(line.as_bytes());
        let _ = std::io::stdout().flush();
    }
}
