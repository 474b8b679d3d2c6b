//! Tests of the store through its public API, with real disks and sockets.

use std::fs;
use std::net::TcpListener;
use std::path::PathBuf;
use std::time::Duration;

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use store::backup::{Backup, Format, REVISION_BUMP, State};
use store::remote::RemoteCluster;
use store::{
    ANONYMOUS, Bootstrap, BoxError, Builder, ChangeError, Cluster, Compare, Error, Event, EventKind,
    KeyRange, Member, MemberId, MemberKind, Op, OpResult, PeerTls, ProvisionedCluster, Store, Txn, Watch,
    WatchError, WatchItem, WriteError, allow_bootstrap, peer_name, recovery,
};
use tempfile::TempDir;
use tokio::time::timeout;

type Result<T = (), E = BoxError> = std::result::Result<T, E>;

const TIMEOUT: Duration = Duration::from_secs(60);

/// The addresses and directories of a cluster on the loopback interface.
struct Fixture {
    root: TempDir,
    members: Vec<(&'static str, String)>,
}

impl Fixture {
    fn new(names: &[&'static str]) -> Result<Fixture> {
        let sockets: Vec<_> = names.iter().map(|name| (*name, TcpListener::bind("127.0.0.1:0"))).collect();
        let members = sockets.into_iter().map(|(name, socket)| Ok((name, socket?.local_addr()?.to_string())));
        Ok(Fixture { root: tempfile::tempdir()?, members: members.collect::<Result<_>>()? })
    }

    fn data_dir(&self, name: &str) -> PathBuf {
        self.root.path().join(name).join("data")
    }

    fn builder(&self, name: &str, bootstrap: Bootstrap) -> Builder {
        let cluster = Cluster::new(name, self.members.clone()).bootstrap(bootstrap);
        Store::builder(self.data_dir(name)).cluster(cluster).insecure_loopback_peers()
    }

    async fn start_all(&self) -> Result<Vec<Store>> {
        start_all(self.members.iter().map(|(name, _)| self.builder(name, Bootstrap::NewCluster))).await
    }
}

/// Starts members and waits until each has seen all the others start.
async fn start_all(builders: impl IntoIterator<Item = Builder>) -> Result<Vec<Store>> {
    let mut stores = Vec::new();
    for builder in builders {
        stores.push(timeout(TIMEOUT, builder.start()).await??);
    }
    for store in &stores {
        timeout(TIMEOUT, store.ready()).await??;
    }
    for store in &stores {
        catch_up(store).await?;
    }
    Ok(stores)
}

async fn start(builder: Builder) -> Result<Store> {
    let store = timeout(TIMEOUT, builder.start()).await??;
    timeout(TIMEOUT, store.ready()).await??;
    Ok(store)
}

/// Waits until there is a leader and the member has applied everything that is committed.
async fn catch_up(store: &Store) -> Result {
    let read = async {
        while store.get("any").await.is_err() {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    Ok(timeout(TIMEOUT, read).await?)
}

async fn shutdown_all(stores: Vec<Store>) {
    for store in stores {
        store.shutdown().await;
    }
}

async fn value(store: &Store, key: &'static str) -> Result<Option<String>> {
    Ok(store.get(key).await?.map(|kv| String::from_utf8_lossy(&kv.value).into_owned()))
}

async fn next_event(watch: &mut Watch) -> Result<Event> {
    loop {
        if let WatchItem::Events { events, .. } = timeout(TIMEOUT, watch.next()).await?? {
            return Ok(events[0].clone());
        }
    }
}

#[tokio::test]
async fn data_survives_a_restart() -> Result {
    let dir = tempfile::tempdir()?;
    let store = start(Store::builder(dir.path())).await?;
    store.put("a", "1").await?;
    store.put("b", "2").await?;
    assert_eq!(store.delete("b").await?.map(|kv| kv.value.clone()), Some("2".into()));
    assert_eq!(store.delete("b").await?, None);
    assert!(matches!(Store::builder(dir.path()).start().await, Err(Error::DataDirInUse(_))));
    let client = store.client();
    store.shutdown().await;
    assert!(matches!(client.put("a", "late").await, Err(WriteError::Stopped(_))));
    drop(client);

    let store = start(Store::builder(dir.path())).await?;
    assert_eq!((value(&store, "a").await?.as_deref(), value(&store, "b").await?), (Some("1"), None));
    store.shutdown().await;
    Ok(())
}

#[tokio::test]
async fn txn_runs_the_branch_that_its_conditions_select() -> Result {
    let dir = tempfile::tempdir()?;
    let store = start(Store::builder(dir.path())).await?;
    let lock = |owner: &'static str| {
        Txn::new()
            .when([Compare::absent("lock")])
            .and_then([Op::put("lock", owner)])
            .or_else([Op::get("lock")])
    };
    assert!(store.txn(lock("first")).await?.succeeded);
    let second = store.txn(lock("second")).await?;
    assert!(!second.succeeded);
    assert!(matches!(&second.results[..], [OpResult::Get(read)] if read.kvs[0].value == "first"));
    let duplicate = Txn::new().and_then([Op::put("k", "1"), Op::put("k", "2")]);
    assert!(matches!(store.txn(duplicate).await, Err(WriteError::Invalid(_))));
    store.shutdown().await;
    Ok(())
}

#[tokio::test]
async fn watch_replays_history_until_it_is_compacted() -> Result {
    let dir = tempfile::tempdir()?;
    let store = start(Store::builder(dir.path())).await?;
    let first = store.put("k", "1").await?;
    store.put("k", "2").await?;
    let last = store.put("k", "3").await?;
    assert_eq!(next_event(&mut store.watch_from(KeyRange::key("k"), first)?).await?.kv.value, "1");
    store.compact(last).await?;
    let replayed = async { store.watch_from(KeyRange::key("k"), first)?.next().await }.await;
    assert!(matches!(replayed, Err(WatchError::Compacted { .. })));
    store.shutdown().await;
    Ok(())
}

#[tokio::test]
async fn expired_lease_deletes_its_keys() -> Result {
    let dir = tempfile::tempdir()?;
    let store = start(Store::builder(dir.path())).await?;
    let lease = store.grant_lease(Duration::from_millis(2500)).await?;
    let revision = store.put_with_lease("k", "v", lease).await?;
    assert_eq!(store.keep_alive(lease).await?, Duration::from_secs(3));
    let mut watch = store.watch_from(KeyRange::key("k"), revision.next())?;
    assert_eq!(next_event(&mut watch).await?.kind, EventKind::Delete);
    assert_eq!(store.keep_alive(lease).await, Err(WriteError::LeaseNotFound(lease)));
    store.shutdown().await;
    Ok(())
}

#[tokio::test]
async fn peers_never_fall_back_to_plaintext() -> Result {
    let fixture = Fixture::new(&["a"])?;
    let cluster = Cluster::new("a", fixture.members.clone()).bootstrap(Bootstrap::NewCluster);
    let builder = Store::builder(fixture.data_dir("a")).cluster(cluster);
    assert!(matches!(builder.clone().start().await, Err(Error::PeerTlsRequired)));
    let exposed = builder.insecure_loopback_peers().listen_peers("0.0.0.0:0".parse()?);
    assert!(matches!(exposed.start().await, Err(Error::PlaintextNotLoopback(_))));

    let standalone = start(Store::builder(fixture.data_dir("standalone"))).await?;
    assert!(matches!(standalone.add_learner("b", "192.0.2.1:2380").await, Err(ChangeError::Rejected(_))));
    standalone.shutdown().await;
    Ok(())
}

#[tokio::test]
async fn empty_member_does_not_create_a_cluster_by_default() -> Result {
    let fixture = Fixture::new(&["a", "b", "c"])?;
    let started = fixture.builder("a", Bootstrap::default()).start().await;
    assert!(matches!(started, Err(Error::PeersUnreachable(_))), "{started:?}");
    Ok(())
}

#[tokio::test]
async fn etcd_data_directory_is_rejected() -> Result {
    let fixture = Fixture::new(&["a"])?;
    fs::create_dir_all(fixture.data_dir("a").join("member/snap"))?;
    let started = fixture.builder("a", Bootstrap::NewCluster).start().await;
    assert!(matches!(started, Err(Error::EtcdDataDir(_))), "{started:?}");
    let standalone = Store::builder(fixture.data_dir("a")).start().await;
    assert!(matches!(standalone, Err(Error::EtcdDataDir(_))), "{standalone:?}");
    Ok(())
}

#[tokio::test]
async fn invalid_configuration_is_rejected() -> Result {
    let mut fixture = Fixture::new(&["a"])?;
    fixture.members.push(("b", fixture.members[0].1.clone()));
    let standalone = || Store::builder(fixture.data_dir("standalone"));
    for builder in [
        fixture.builder("a", Bootstrap::NewCluster),
        standalone().request_timeout(Duration::ZERO),
        standalone().quota_bytes(0),
        standalone().snapshot_count(0),
    ] {
        let started = builder.start().await;
        assert!(matches!(started, Err(Error::Config(_))), "{started:?}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wiped_member_is_rejected_until_it_is_added_under_a_new_id() -> Result {
    let fixture = Fixture::new(&["a", "b", "c"])?;
    let mut stores = fixture.start_all().await?;
    stores[0].put("k", "v").await?;
    let wiped = stores.remove(2);
    let old = wiped.member().clone();
    wiped.shutdown().await;
    fs::remove_dir_all(fixture.data_dir("c"))?;

    for bootstrap in [Bootstrap::NewCluster, Bootstrap::Join] {
        let started = fixture.builder("c", bootstrap).start().await;
        assert!(matches!(started, Err(Error::WipedMember { id, .. }) if id == old.id), "{started:?}");
    }

    // If c was the leader, this waits for its successor.
    catch_up(&stores[0]).await?;
    stores[0].remove_member(old.id).await?;
    let id = stores[0].add_learner("c", &old.peer_address).await?;
    catch_up(&stores[0]).await?;
    let joined = start(fixture.builder("c", Bootstrap::Join)).await?;
    assert_eq!(joined.member().id, id);
    assert_eq!(value(&joined, "k").await?.as_deref(), Some("v"));
    while let Err(error) = stores[0].promote_member(id).await {
        assert_eq!(error, ChangeError::NotReady(id));
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    stores.push(joined);
    shutdown_all(stores).await;
    Ok(())
}

/// Returns a function that issues a member's certificate from a new CA.
fn peer_issuer() -> Result<impl Fn(MemberId) -> Result<PeerTls> + Clone + Send + Sync + 'static> {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, "test CA");
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let ca = std::sync::Arc::new(CertifiedIssuer::self_signed(params, KeyPair::generate()?)?);
    Ok(move |id: MemberId| -> Result<PeerTls> {
        let key = KeyPair::generate()?;
        let cert = CertificateParams::new([peer_name(id), "127.0.0.1".to_owned()])?.signed_by(&key, &ca)?;
        Ok(PeerTls::from_pem(ca.pem().as_bytes(), cert.pem().as_bytes(), key.serialize_pem().as_bytes())?)
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wiped_provisioned_member_rejoins_under_a_new_id() -> Result {
    let fixture = Fixture::new(&["a", "b", "c"])?;
    let issue = peer_issuer()?;
    let members: Vec<Member> = (fixture.members.iter().zip(1..))
        .map(|((name, address), id)| Member {
            id: MemberId(id),
            name: (*name).to_owned(),
            peer_address: address.clone(),
            client_url: format!("https://{name}"),
        })
        .collect();
    let builder = |member: &Member| {
        let cluster = ProvisionedCluster {
            cluster_id: "test".to_owned(),
            member: member.clone(),
            members: members.clone(),
            marker_dir: fixture.root.path().join(&member.name),
        };
        Store::builder(fixture.data_dir(&member.name))
            .provisioned_cluster(cluster)
            .per_member_tls(issue.clone())
    };
    for member in &members {
        allow_bootstrap(&fixture.root.path().join(&member.name))?;
    }
    let mut stores = start_all(members.iter().map(builder)).await?;
    stores[0].put("k", "v").await?;
    stores.remove(2).shutdown().await;
    fs::remove_dir_all(fixture.data_dir("c"))?;

    let rejoined = start(builder(&members[2])).await?;
    let id = rejoined.member().id;
    assert_ne!(id, members[2].id);
    assert_eq!(value(&rejoined, "k").await?.as_deref(), Some("v"));
    let voters = rejoined.members().into_iter().filter(|(_, kind)| *kind == MemberKind::Voter);
    assert_eq!(voters.map(|(member, _)| member.id).collect::<Vec<_>>(), [MemberId(1), MemberId(2), id]);

    // The new ID is kept across restarts.
    rejoined.shutdown().await;
    let restarted = start(builder(&members[2])).await?;
    assert_eq!(restarted.member().id, id);
    let remote = RemoteCluster::connect(issue(ANONYMOUS)?, &[members[2].peer_address.clone()]).await?;
    assert_eq!(remote.members().len(), 3);
    // A caller that removes the old ID learns that the member is still there.
    let current = remote.remove_member(members[2].id).await?;
    assert!(current.members().iter().any(|member| member.id == id));
    stores.push(restarted);
    shutdown_all(stores).await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn provisioned_member_joins_after_all_initial_members_have_left() -> Result {
    let fixture = Fixture::new(&["a", "b", "c"])?;
    let members: Vec<Member> = (fixture.members.iter().zip([MemberId(1), ANONYMOUS, ANONYMOUS]))
        .map(|((name, address), id)| Member {
            id,
            name: (*name).to_owned(),
            peer_address: address.clone(),
            client_url: format!("https://{name}"),
        })
        .collect();
    let issue = peer_issuer()?;
    let builder = |index: usize| {
        let member: &Member = &members[index];
        Store::builder(fixture.data_dir(&member.name))
            .provisioned_cluster(ProvisionedCluster {
                cluster_id: "test".to_owned(),
                member: member.clone(),
                members: members[..=index].to_vec(),
                marker_dir: fixture.root.path().join(&member.name),
            })
            .per_member_tls(issue.clone())
    };
    allow_bootstrap(&fixture.root.path().join("a"))?;
    let a = start(builder(0)).await?;
    a.put("k", "v").await?;
    let b = start(builder(1)).await?;
    b.remove_member(a.member().id).await?;
    a.shutdown().await;

    let c = start(builder(2)).await?;
    assert_eq!(value(&c, "k").await?.as_deref(), Some("v"));
    shutdown_all(vec![b, c]).await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damaged_member_is_repaired_only_from_a_quorum_of_the_others() -> Result {
    let fixture = Fixture::new(&["a", "b", "c"])?;
    let stores = fixture.start_all().await?;
    stores[2].put("k", "v").await?;
    let old = stores[2].member().id;
    shutdown_all(stores).await;
    let (damaged, kept) = (fixture.data_dir("c"), fixture.data_dir("c").with_extension("damaged-1"));
    fs::remove_dir_all(damaged.join("log"))?;
    let started = fixture.builder("c", Bootstrap::NewCluster).start().await;
    assert!(matches!(&started, Err(Error::Replica(error)) if error.is_damage()), "{started:?}");

    let a = fixture.builder("a", Bootstrap::Join).start().await?;
    let mut repair = fixture.builder("c", Bootstrap::Rejoin).start();
    assert!(timeout(Duration::from_secs(1), &mut repair).await.is_err(), "one other member is no quorum");
    assert!(damaged.join("identity").exists() && !kept.exists());

    let b = fixture.builder("b", Bootstrap::Join).start().await?;
    let repaired = timeout(TIMEOUT, repair).await??;
    timeout(TIMEOUT, repaired.ready()).await??;
    catch_up(&repaired).await?;
    assert_ne!(repaired.member().id, old);
    assert_eq!(value(&repaired, "k").await?.as_deref(), Some("v"));
    assert!(kept.join("identity").exists());
    shutdown_all(vec![a, b, repaired]).await;
    Ok(())
}

#[tokio::test]
async fn backup_restores_in_either_format_and_at_an_earlier_revision() -> Result {
    let root = tempfile::tempdir()?;
    let store = start(Store::builder(root.path().join("source"))).await?;
    let earlier = store.put("k", "old").await?;
    let latest = store.put("k", "new").await?;
    let (native, etcd) = (store.backup(Format::Native).await?, store.backup(Format::Etcd).await?);
    store.shutdown().await;
    assert_eq!((Format::detect(&native), Format::detect(&etcd)), (Format::Native, Format::Etcd));

    let point_in_time = State::parse(&native)?.at_revision(earlier).await?;
    for (name, backup, expected) in
        [("etcd", Backup::parse(&etcd)?, "new"), ("earlier", point_in_time, "old")]
    {
        let builder = Store::builder(root.path().join(name));
        builder.restore(&backup.restore(REVISION_BUMP)?).await?;
        let restored = start(builder).await?;
        assert_eq!(value(&restored, "k").await?.as_deref(), Some(expected));
        assert_eq!(restored.status().revision.0, latest.0 + REVISION_BUMP);
        restored.shutdown().await;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn single_survivor_recovers_after_quorum_loss() -> Result {
    let fixture = Fixture::new(&["a", "b", "c"])?;
    let stores = fixture.start_all().await?;
    stores[0].put("k", "v").await?;
    let (member, old_cluster_id) = (stores[0].member().clone(), stores[0].cluster_id().to_owned());
    shutdown_all(stores).await;

    let inspection = recovery::inspect(&fixture.data_dir("a")).await?;
    assert_eq!(recovery::plan(std::slice::from_ref(&inspection.survivor)).await?.lost.len(), 2);
    let state = inspection.state.latest().restore(REVISION_BUMP)?;
    drop(inspection);
    fs::remove_dir_all(fixture.data_dir("a"))?;
    let cluster_id = state.force_new_cluster(&fixture.data_dir("a"), &member).await?;
    assert_ne!(cluster_id, old_cluster_id);

    let recovered = start(fixture.builder("a", Bootstrap::Join)).await?;
    assert_eq!((recovered.cluster_id(), recovered.members().len()), (cluster_id.as_str(), 1));
    assert_eq!(value(&recovered, "k").await?.as_deref(), Some("v"));
    recovered.shutdown().await;
    Ok(())
}
