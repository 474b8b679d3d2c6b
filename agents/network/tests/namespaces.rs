//! Connects two network namespaces through a bridge on the real kernel. Skipped without root.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;

use libtest_mimic::{Arguments, Completion, Trial};
use network::{LinkError, Links, Namespace, NamespaceError, Subnet, sysctl};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

type Outcome = Result<(), Box<dyn std::error::Error>>;

/// Deletes the namespaces on drop.
struct Cleanup(Vec<Namespace>);

impl Drop for Cleanup {
    fn drop(&mut self) {
        for namespace in &self.0 {
            let _ = namespace.delete();
        }
    }
}

fn namespace(dir: &Path, name: &str, cleanup: &mut Cleanup) -> Result<Namespace, NamespaceError> {
    let created = Namespace::create(dir, name)?;
    cleanup.0.push(created.clone());
    Ok(created)
}

fn main() -> std::process::ExitCode {
    let test = Trial::ignorable_test("namespaces_joined_by_a_bridge_reach_each_other", || {
        if !nix::unistd::geteuid().is_root() {
            return Ok(Completion::ignored_with("skipped: requires root"));
        }
        namespaces_joined_by_a_bridge_reach_each_other()?;
        Ok(Completion::Completed)
    });
    libtest_mimic::run(&Arguments::from_args(), vec![test]).exit_code()
}

#[tokio::main(flavor = "current_thread")]
async fn namespaces_joined_by_a_bridge_reach_each_other() -> Outcome {
    let dir = std::env::temp_dir().join(format!("xebec-network-{}", std::process::id()));
    let mut cleanup = Cleanup(Vec::new());
    let hub = namespace(&dir, "hub", &mut cleanup)?;
    let leaf = namespace(&dir, "leaf", &mut cleanup)?;
    assert!(matches!(Namespace::create(&dir, "hub"), Err(NamespaceError::Exists { .. })));
    assert_eq!(Namespace::list(&dir)?, ["hub", "leaf"]);

    let links = Links::open(Some(&hub))?;
    links.up("lo").await?;
    links.create_bridge("br0").await?;
    assert!(matches!(links.create_bridge("br0").await, Err(LinkError::Exists { .. })));
    links.create_veth("v0", "v1").await?;
    links.attach("v0", "br0").await?;
    links.move_to("v1", &leaf).await?;
    let gateway: Subnet = "10.99.0.1/24".parse()?;
    links.add_address("br0", gateway).await?;
    links.add_address("br0", gateway).await?;
    links.up("br0").await?;
    links.up("v0").await?;

    let inside = Links::open(Some(&leaf))?;
    inside.up("lo").await?;
    inside.rename("v1", "eth0").await?;
    inside.add_address("eth0", "10.99.0.2/24".parse()?).await?;
    inside.up("eth0").await?;
    let everything: Subnet = "0.0.0.0/0".parse()?;
    inside.replace_route(everything, Some(gateway.address()), None).await?;
    inside.replace_route(everything, Some(gateway.address()), None).await?;
    assert!(inside.routes().await?.iter().any(|route| route.destination == everything && route.ours));
    let bridge = links.find("br0").await?.expect("the bridge is listed");
    assert_eq!(bridge.kind, "bridge");
    assert_eq!(links.find("v0").await?.expect("the port is listed").controller, Some(bridge.index));
    assert!(links.addresses().await?.iter().any(|address| address.subnet == gateway));

    // A new namespace inherits the host's setting.
    sysctl::set(Some(&leaf), "net.ipv4.ip_forward", "0")?;
    sysctl::set(Some(&hub), "net.ipv4.ip_forward", "1")?;
    assert_eq!(sysctl::get(Some(&hub), "net.ipv4.ip_forward")?, "1");
    assert_eq!(sysctl::get(Some(&leaf), "net.ipv4.ip_forward")?, "0");

    let listener = leaf.listen(SocketAddr::from((Ipv4Addr::new(10, 99, 0, 2), 0))).await?;
    let address = listener.local_addr()?;
    let mut client = hub.connect(address).await?;
    let (mut server, _) = listener.accept().await?;
    client.write_all(b"ahoy").await?;
    let mut received = [0; 4];
    server.read_exact(&mut received).await?;
    assert_eq!(&received, b"ahoy");

    assert!(inside.routes().await?.iter().any(|route| route.destination == everything));
    inside.delete_route(everything).await?;
    assert!(inside.routes().await?.iter().all(|route| route.destination != everything));
    inside.delete_route(everything).await?;
    links.delete("br0").await?;
    links.delete("br0").await?;
    hub.delete()?;
    leaf.delete()?;
    leaf.delete()?;
    std::fs::remove_dir(&dir)?;
    Ok(())
}
