//! Loopback ports for servers that are about to start.

use std::collections::VecDeque;
use std::net::TcpListener;

use anyhow::Result;
use parking_lot::Mutex;

/// How many ports are remembered. It is far below the size of the kernel's range, so a search always ends.
const RECENT_MAX: usize = 1024;

/// Returns a loopback port that was free a moment ago.
pub fn free_port() -> Result<u16> {
    // The kernel may return the same port again until something listens on it.
    static RECENT: Mutex<VecDeque<u16>> = Mutex::new(VecDeque::new());
    let mut recent = RECENT.lock();
    loop {
        let port = TcpListener::bind("127.0.0.1:0")?.local_addr()?.port();
        if !recent.contains(&port) {
            recent.push_front(port);
            recent.truncate(RECENT_MAX);
            return Ok(port);
        }
    }
}

/// Returns a loopback URL with a [`free_port`].
pub fn free_url(scheme: &str) -> Result<String> {
    Ok(format!("{scheme}://127.0.0.1:{}", free_port()?))
}
