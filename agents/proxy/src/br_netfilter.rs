//! The kernel's `br_netfilter` module, which makes traffic between local pods traverse the IP hooks.

use std::process::{Command, Stdio};

use network::sysctl::{self, SysctlError};

const IPV4: &str = "net.bridge.bridge-nf-call-iptables";
const IPV6: &str = "net.bridge.bridge-nf-call-ip6tables";

/// Enables the module in the current network namespace, and loads it if necessary, as k3s does.
pub(crate) fn enable() -> Result<(), SysctlError> {
    if sysctl::get(None, IPV4).is_err() {
        // A failure shows when the sysctl is read again.
        let _ = Command::new("modprobe").arg("br_netfilter").stderr(Stdio::null()).status();
    }
    for name in [IPV4, IPV6] {
        if sysctl::get(None, name)? != "1" {
            sysctl::set(None, name, "1")?;
        }
    }
    Ok(())
}
