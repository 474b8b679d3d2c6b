//! Members of the store in this process, with etcd's face.

use std::error::Error;
use std::io::Cursor;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use etcd_client::{Client, ConnectOptions};
use futures::{StreamExt, stream};
use store_api::{Member, MemberId};
use store_backup::etcd;
use store_env::real::{RealDisk, RealEnv};
use store_etcd::{EtcdServer, Limits, Listen, Parts, SnapshotBlob, SnapshotFormat, SnapshotSource};
use store_raft::backup::Backups;
use store_raft::transport::grpc::{PeerAuth, PeerListener, TonicNet};
use store_raft::{Replica, ReplicaConfig};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// Makes snapshots in memory.
struct Snapshots(Arc<dyn Backups>);

#[async_trait]
impl SnapshotSource for Snapshots {
    async fn take(&self, form: SnapshotFormat) -> Result<SnapshotBlob, String> {
        assert_eq!(form, SnapshotFormat::Etcd, "etcd's clients know no other");
        let (view, _pin) = self.0.view();
        let mut file = Cursor::new(Vec::new());
        let bytes = etcd::export(&view, &mut file).await.map_err(|error| error.to_string())?;
        let pieces = stream::iter([Ok(Bytes::from(file.into_inner()))]).boxed();
        Ok(SnapshotBlob { bytes, revision: view.revision().0, pieces })
    }
}

/// Where a member is to start: its folder, and the door at which the others call.
pub(crate) struct Place {
    dir: tempfile::TempDir,
    net: TonicNet,
    door: PeerListener,
    pub(crate) member: Member,
}

impl Place {
    pub(crate) async fn open(id: MemberId, name: &str) -> Result<Place, Box<dyn Error>> {
        let net = TonicNet::new(id, PeerAuth::Plain);
        let door = net.listen(anywhere()).await?;
        let (peer_address, client_url) = (door.address().to_string(), "http://127.0.0.1:1".into());
        let member = Member { id, name: name.into(), peer_address, client_url };
        Ok(Place { dir: tempfile::tempdir()?, net, door, member })
    }

    pub(crate) async fn start(
        self,
        members: Vec<Member>,
        configure: impl FnOnce(&mut ReplicaConfig),
    ) -> Result<One, Box<dyn Error>> {
        let Place { dir, net, door, member } = self;
        let member_id = member.id.0;
        let mut config = ReplicaConfig::new("c", member, members);
        configure(&mut config);
        let env = RealEnv::new(RealDisk::open(dir.path())?, net);
        let replica = Box::pin(Replica::start(env, config)).await?;
        let parts = Parts {
            store: replica.handle(),
            operations: replica.operations(),
            snapshots: Some(Arc::new(Snapshots(replica.backups()))),
            cluster_id: 3,
            member_id,
            peer_scheme: "http",
            limits: Limits::default(),
        };
        let listen = |metrics_only| Listen { address: anywhere(), tls: None, metrics_only };
        let server = EtcdServer::start(parts, vec![listen(false), listen(true)]).await?;
        Ok(One { replica, door, server, _dir: dir })
    }
}

fn anywhere() -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], 0))
}

/// A member with etcd's face: a cluster of its own, if nothing else is said.
pub(crate) struct One {
    pub(crate) replica: Replica<RealEnv<TonicNet>>,
    door: PeerListener,
    pub(crate) server: EtcdServer,
    _dir: tempfile::TempDir,
}

impl One {
    pub(crate) async fn start(configure: impl FnOnce(&mut ReplicaConfig)) -> Result<One, Box<dyn Error>> {
        let place = Place::open(MemberId(7), "one").await?;
        let members = vec![place.member.clone()];
        place.start(members, configure).await
    }

    pub(crate) async fn client(&self, user: Option<(&str, &str)>) -> Result<Client, etcd_client::Error> {
        let mut options = ConnectOptions::new().with_timeout(Duration::from_secs(60));
        if let Some((name, password)) = user {
            options = options.with_user(name, password);
        }
        Client::connect([self.server.addresses()[0].to_string()], Some(options)).await
    }

    /// What it tells Prometheus.
    pub(crate) async fn metrics(&self) -> Result<String, Box<dyn Error>> {
        self.http("GET /metrics", "").await
    }

    /// Its answer by plain HTTP, head and all.
    pub(crate) async fn http(&self, what: &str, body: &str) -> Result<String, Box<dyn Error>> {
        self.http_at(self.server.addresses()[0], what, body).await
    }

    pub(crate) async fn http_at(
        &self,
        address: SocketAddr,
        what: &str,
        body: &str,
    ) -> Result<String, Box<dyn Error>> {
        let mut stream = TcpStream::connect(address).await?;
        let head = format!("Host: one\r\nConnection: close\r\nContent-Length: {}", body.len());
        stream.write_all(format!("{what} HTTP/1.1\r\n{head}\r\n\r\n{body}").as_bytes()).await?;
        let mut text = String::new();
        stream.read_to_string(&mut text).await?;
        Ok(text)
    }

    pub(crate) async fn stop(self) {
        self.server.shutdown().await;
        self.replica.shutdown().await;
        self.door.shutdown().await;
    }
}
