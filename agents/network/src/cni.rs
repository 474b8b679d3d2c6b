//! The CNI configuration that containerd uses for pod sandboxes: the `bridge` plugin with `host-local` IPAM.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use crate::subnet::Subnet;

/// The configuration file name. containerd uses the first file in lexical order, so a third-party CNI with a
/// lower prefix takes precedence.
pub const FILE_NAME: &str = "10-xebec.conflist";

/// Parameters of a node's pod network.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BridgeNetwork {
    /// The CNI network name.
    pub name: String,
    /// The bridge name in the worker's network namespace, such as `cni0`.
    pub bridge: String,
    /// The node's pod CIDR.
    pub pod_cidr: Subnet,
    /// The directory in which `host-local` stores its IP allocations.
    pub data_dir: PathBuf,
    /// The interface MTU, or 0 for the kernel default.
    pub mtu: u32,
}

/// Returns the conflist for `network`.
///
/// Masquerading and host ports are left to the proxy, because their CNI plugins write iptables rules. Hairpin
/// mode lets a pod reach itself through its own Service. `forceAddress` replaces the bridge's address when the
/// node has been assigned another pod CIDR.
pub fn conflist(network: &BridgeNetwork) -> Value {
    json!({
        "cniVersion": "0.4.0",
        "name": network.name,
        "plugins": [
            {
                "type": "bridge",
                "bridge": network.bridge,
                "isGateway": true,
                "forceAddress": true,
                "ipMasq": false,
                "hairpinMode": true,
                "mtu": network.mtu,
                "ipam": {
                    "type": "host-local",
                    "dataDir": network.data_dir,
                    "ranges": [[{ "subnet": format!("{}/{}", network.pod_cidr.network(), network.pod_cidr.prefix()) }]],
                    "routes": [{ "dst": "0.0.0.0/0" }],
                },
            },
        ],
    })
}

/// Writes the conflist into `dir` unless it is unchanged, and returns whether it was written. The write is
/// atomic, because containerd watches the directory.
pub fn write(dir: &Path, network: &BridgeNetwork) -> io::Result<bool> {
    let text = format!("{:#}\n", conflist(network));
    let path = dir.join(FILE_NAME);
    if fs::read_to_string(&path).is_ok_and(|old| old == text) {
        return Ok(false);
    }
    fs::create_dir_all(dir)?;
    let temporary = dir.join(format!(".{FILE_NAME}.new"));
    let mut file = File::create(&temporary)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()?;
    fs::rename(&temporary, &path)?;
    Ok(true)
}

/// Removes the conflist. Succeeds if it does not exist.
pub fn remove(dir: &Path) -> io::Result<()> {
    match fs::remove_file(dir.join(FILE_NAME)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conflist_uses_the_pod_cidr_and_no_iptables() {
        let network = BridgeNetwork {
            name: "xebec".to_owned(),
            bridge: "cni0".to_owned(),
            pod_cidr: "10.244.3.0/24".parse().expect("a valid CIDR"),
            data_dir: "/var/lib/x".into(),
            mtu: 0,
        };
        let list = conflist(&network);
        let bridge = &list["plugins"][0];
        assert_eq!(bridge["ipam"]["ranges"][0][0]["subnet"], "10.244.3.0/24");
        assert_eq!(bridge["ipMasq"], false);
        assert_eq!(bridge["hairpinMode"], true);
        assert_eq!(list["plugins"].as_array().map(Vec::len), Some(1));
    }
}
