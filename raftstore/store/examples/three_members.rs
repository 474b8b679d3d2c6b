//! Runs a three-member cluster with mutual TLS in one process, stops the leader, wipes its data and lets it rejoin.
//!
//! Run it with `cargo run -p store --example three_members`. In production, each member runs on its own host.

#![expect(clippy::print_stdout, reason = "the example reports its progress")]

use std::net::TcpListener;
use std::time::Duration;

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use store::{Bootstrap, BoxError, Cluster, KeyRange, MemberRole, PeerTls, Store, WatchItem, WriteError};

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let root = tempfile::tempdir()?;
    let ca = new_ca()?;
    let members = free_addresses(["a", "b", "c"])?;
    let start = async |name: &str, bootstrap| -> Result<Store, BoxError> {
        let cluster = Cluster::new(name, members.clone()).bootstrap(bootstrap);
        Ok(Store::builder(root.path().join(name)).cluster(cluster).peer_tls(issue(&ca)?).start().await?)
    };

    let mut stores = Vec::new();
    for (name, _) in &members {
        stores.push(start(name, Bootstrap::NewCluster).await?);
    }
    for store in &stores {
        store.ready().await?;
    }

    // A write on one member is visible to reads and watches on all the others.
    let mut watch = stores[2].watch(KeyRange::prefix("config/"))?;
    put_with_retry(&stores[0], "config/color", "blue").await?;
    assert_eq!(stores[1].get("config/color").await?.ok_or("key not found")?.value, "blue");
    loop {
        if let WatchItem::Events { revision, events } = watch.next().await? {
            println!("c saw {:?} change at revision {revision}", events[0].kv.key);
            break;
        }
    }
    drop(watch);

    // The cluster keeps accepting writes after it loses its leader.
    let leader = stores.iter().position(|store| store.status().role == MemberRole::Leader).unwrap_or(0);
    let leader = stores.remove(leader);
    let old = leader.member().clone();
    leader.shutdown().await;
    put_with_retry(&stores[0], "config/color", "green").await?;
    println!("stopped {}; the other two members accepted a write", old.name);

    // A member that lost its data rejoins under a new ID and catches up.
    std::fs::remove_dir_all(root.path().join(&old.name))?;
    let rejoined = start(&old.name, Bootstrap::Rejoin).await?;
    rejoined.ready().await?;
    assert_ne!(rejoined.member().id, old.id);
    assert_eq!(rejoined.get("config/color").await?.ok_or("key not found")?.value, "green");
    println!("wiped {}; it rejoined under a new ID", old.name);

    stores.push(rejoined);
    for store in stores {
        store.shutdown().await;
    }
    Ok(())
}

/// Retries a put during a leader election. Retrying an unknown outcome is safe here because nothing else writes
/// the key.
async fn put_with_retry(store: &Store, key: &'static str, value: &'static str) -> Result<(), BoxError> {
    for _ in 0..10 {
        match store.put(key, value).await {
            Ok(_) => return Ok(()),
            Err(WriteError::NoLeader { .. } | WriteError::Unknown(_)) => {}
            Err(error) => return Err(error.into()),
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    Err("no leader was elected".into())
}

/// Pairs each name with an unused loopback address.
fn free_addresses(names: [&'static str; 3]) -> Result<Vec<(&'static str, String)>, BoxError> {
    // All sockets stay open until the end, so that the ports differ.
    let sockets = names.map(|name| (name, TcpListener::bind("127.0.0.1:0")));
    sockets.into_iter().map(|(name, socket)| Ok((name, socket?.local_addr()?.to_string()))).collect()
}

fn new_ca() -> Result<CertifiedIssuer<'static, KeyPair>, BoxError> {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, "example peer CA");
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    Ok(CertifiedIssuer::self_signed(params, KeyPair::generate()?)?)
}

/// Issues a peer certificate for a member on the loopback address.
fn issue(ca: &CertifiedIssuer<'static, KeyPair>) -> Result<PeerTls, BoxError> {
    let key = KeyPair::generate()?;
    let certificate = CertificateParams::new(["127.0.0.1".to_owned()])?.signed_by(&key, ca)?;
    Ok(PeerTls::from_pem(ca.pem().as_bytes(), certificate.pem().as_bytes(), key.serialize_pem().as_bytes())?)
}

#[test]
fn example_runs() -> Result<(), BoxError> {
    main()
}
