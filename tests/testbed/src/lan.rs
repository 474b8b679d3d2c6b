//! Network namespaces on a bridge, which stand in for the hosts of a LAN.

use std::ops::Deref;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::Result;
use network::namespace::DEFAULT_DIR;
use network::{Links, Namespace, Subnet};

use crate::block_on;

/// Whether this process created `/run/netns`, in which case it is removed with the last host.
static CREATED_NETNS_DIR: AtomicBool = AtomicBool::new(false);

/// A network namespace whose loopback interface is up. It is deleted on drop.
pub(crate) struct OwnedNamespace(Namespace);

impl OwnedNamespace {
    pub(crate) async fn create(dir: &Path, name: &str) -> Result<OwnedNamespace> {
        if dir == Path::new(DEFAULT_DIR) && !dir.exists() {
            CREATED_NETNS_DIR.store(true, Ordering::Relaxed);
        }
        let namespace = OwnedNamespace(Namespace::create(dir, name)?);
        Links::open(Some(&namespace))?.up("lo").await?;
        Ok(namespace)
    }
}

impl Deref for OwnedNamespace {
    type Target = Namespace;

    fn deref(&self) -> &Namespace {
        &self.0
    }
}

impl Drop for OwnedNamespace {
    fn drop(&mut self) {
        // `Drop` cannot report an error.
        let _ = self.0.delete();
        if CREATED_NETNS_DIR.load(Ordering::Relaxed) {
            // Fails harmlessly while other namespaces exist.
            let _ = std::fs::remove_dir(DEFAULT_DIR);
        }
    }
}

/// A network interface that is deleted on drop.
struct Interface {
    name: String,
    /// `None` for the namespace of this process.
    namespace: Option<Namespace>,
}

impl Drop for Interface {
    fn drop(&mut self) {
        // `Drop` cannot report an error.
        let _ = block_on(async { Ok(Links::open(self.namespace.as_ref())?.delete(&self.name).await?) });
    }
}

/// A bridge that connects hosts. It has the address `.254` itself, and is deleted on drop.
pub struct Bridge {
    _interface: Interface,
}

impl Bridge {
    /// Creates a bridge that this process can reach, for the /24 with the prefix `network`, such as `10.98.0`.
    pub fn new(name: &str, network: &str) -> Result<Bridge> {
        block_on(Bridge::create(None, name, network))
    }

    /// Creates the bridge in the namespace `switch`.
    pub(crate) async fn create(switch: Option<&Namespace>, name: &str, network: &str) -> Result<Bridge> {
        let links = Links::open(switch)?;
        links.create_bridge(name).await?;
        let _interface = Interface { name: name.to_owned(), namespace: switch.cloned() };
        links.add_address(name, Subnet::new(format!("{network}.254").parse()?, 24)?).await?;
        links.up(name).await?;
        Ok(Bridge { _interface })
    }
}

/// A network namespace with one address on a bridge. It is deleted on drop.
pub struct Host {
    /// The bridge's end of the host's link.
    port: Interface,
    netns: String,
    namespace: OwnedNamespace,
    address: String,
}

impl Host {
    /// Creates a host with the address `{network}.{number}/24` on a bridge that this process can reach.
    pub fn on(bridge: &str, network: &str, number: u8) -> Result<Host> {
        block_on(Host::create(None, Path::new(DEFAULT_DIR), bridge, network, number))
    }

    /// Creates the host on a bridge in the namespace `switch`, and mounts the host's own namespace in `dir`.
    pub(crate) async fn create(
        switch: Option<&Namespace>,
        dir: &Path,
        bridge: &str,
        network: &str,
        number: u8,
    ) -> Result<Host> {
        let netns = format!("{bridge}-host-{number}");
        let namespace = OwnedNamespace::create(dir, &netns).await?;
        // Interface names are limited to 15 characters.
        let (name, peer) = (format!("{bridge}h{number}"), format!("{bridge}p{number}"));
        let outside = Links::open(switch)?;
        outside.create_veth(&name, &peer).await?;
        let port = Interface { name, namespace: switch.cloned() };
        outside.move_to(&peer, &namespace).await?;
        outside.attach(&port.name, bridge).await?;
        outside.up(&port.name).await?;

        let address = format!("{network}.{number}");
        let inside = Links::open(Some(&namespace))?;
        inside.rename(&peer, "eth0").await?;
        inside.add_address("eth0", Subnet::new(address.parse()?, 24)?).await?;
        inside.up("eth0").await?;
        Ok(Host { port, netns, namespace, address })
    }

    /// Returns the name of the network namespace, for `--netns`.
    pub fn netns(&self) -> &str {
        &self.netns
    }

    /// Returns the network namespace.
    pub fn namespace(&self) -> &Namespace {
        &self.namespace
    }

    /// Returns the host's IP address.
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Plugs or unplugs the host.
    pub(crate) async fn set_connected(&self, is_connected: bool) -> Result<()> {
        let switch = Links::open(self.port.namespace.as_ref())?;
        if is_connected {
            switch.up(&self.port.name).await?;
        } else {
            switch.down(&self.port.name).await?;
        }
        Ok(())
    }
}
