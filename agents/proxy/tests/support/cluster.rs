//! A test topology of two nodes, their pods and an external host, each in a network namespace.

use std::error::Error;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use client::Informers;
use client::kube::Client;
use network::{Links, Namespace, Subnet, sysctl};
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use proxy::policy::{self, Gate};
use proxy::{ProxyConfig, ProxyError};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, UdpSocket};
use tokio_util::sync::CancellationToken;

pub(crate) type Outcome<T = ()> = Result<T, Box<dyn Error + Send + Sync>>;

pub(crate) const NODE_1: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 11);
pub(crate) const NODE_2: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 12);
pub(crate) const HOST: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 1);

/// Returns the proxy configuration of node1.
pub(crate) fn config(upstream_dns: Vec<SocketAddr>) -> Outcome<ProxyConfig> {
    Ok(ProxyConfig {
        node_name: "node1".to_owned(),
        node_ip: NODE_1,
        pod_cidr: "10.244.0.0/16".parse()?,
        service_cidr: "10.96.0.0/16".parse()?,
        cluster_domain: "cluster.local".to_owned(),
        cluster_dns: Ipv4Addr::new(10, 96, 0, 10),
        dns_listen: Ipv4Addr::new(169, 254, 20, 10),
        dns_overrides: Default::default(),
        upstream_dns,
        resolv_conf: None,
        api_servers: Vec::new(),
        replaced: Default::default(),
    })
}

/// The host (10.77.0.1), node1 (pods a and b) and node2 (pod c). The namespaces are deleted on drop.
pub(crate) struct Cluster {
    dir: PathBuf,
    namespaces: Vec<Namespace>,
    proxies: Vec<(CancellationToken, JoinHandle<Result<(), ProxyError>>)>,
    /// The gate of the proxy that was started last.
    pub(crate) gate: Option<Gate>,
}

impl Cluster {
    pub(crate) async fn new(name: &str) -> Outcome<Cluster> {
        let dir = std::env::temp_dir().join(format!("xebec-proxy-{name}-{}", std::process::id()));
        let mut cluster = Cluster { dir, namespaces: Vec::new(), proxies: Vec::new(), gate: None };
        for name in ["host", "node1", "node2", "a", "b", "c"] {
            let made = Namespace::create(&cluster.dir, name)?;
            cluster.namespaces.push(made);
            Links::open(Some(cluster.ns(name)))?.up("lo").await?;
        }
        cluster.bridge("host", "br0", "10.77.0.1/24").await?;
        cluster.join("host", Some("br0"), "node1", "10.77.0.11/24", HOST).await?;
        cluster.join("host", Some("br0"), "node2", "10.77.0.12/24", HOST).await?;
        cluster.bridge("node1", "cni0", "10.244.1.1/24").await?;
        cluster.join("node1", Some("cni0"), "a", "10.244.1.2/24", Ipv4Addr::new(10, 244, 1, 1)).await?;
        cluster.join("node1", Some("cni0"), "b", "10.244.1.3/24", Ipv4Addr::new(10, 244, 1, 1)).await?;
        cluster.bridge("node2", "cni0", "10.244.2.1/24").await?;
        cluster.join("node2", Some("cni0"), "c", "10.244.2.2/24", Ipv4Addr::new(10, 244, 2, 1)).await?;
        for (at, to, through) in [
            ("node1", "10.244.2.0/24", NODE_2),
            ("node2", "10.244.1.0/24", NODE_1),
            ("host", "10.96.0.0/16", NODE_1),
        ] {
            let links = Links::open(Some(cluster.ns(at)))?;
            links.replace_route(to.parse()?, Some(through), None).await?;
        }
        cluster.hairpin("node1", "vb")?;
        for node in ["node1", "node2"] {
            sysctl::set(Some(cluster.ns(node)), "net.ipv4.ip_forward", "1")?;
        }
        Ok(cluster)
    }

    pub(crate) fn ns(&self, name: &str) -> &Namespace {
        let found = self.namespaces.iter().find(|ns| ns.path().ends_with(name));
        found.expect("a namespace of the cluster")
    }

    async fn bridge(&self, at: &str, name: &str, address: &str) -> Outcome {
        let links = Links::open(Some(self.ns(at)))?;
        links.create_bridge(name).await?;
        links.add_address(name, address.parse()?).await?;
        Ok(links.up(name).await?)
    }

    async fn join(
        &self,
        at: &str,
        bridge: Option<&str>,
        leaf: &str,
        address: &str,
        gateway: Ipv4Addr,
    ) -> Outcome {
        let outer = Links::open(Some(self.ns(at)))?;
        let inner = Links::open(Some(self.ns(leaf)))?;
        let (near, far) = (format!("v{leaf}"), format!("p{leaf}"));
        outer.create_veth(&near, &far).await?;
        if let Some(bridge) = bridge {
            outer.attach(&near, bridge).await?;
        }
        outer.up(&near).await?;
        outer.move_to(&far, self.ns(leaf)).await?;
        inner.rename(&far, "eth0").await?;
        inner.add_address("eth0", address.parse()?).await?;
        inner.up("eth0").await?;
        let everywhere: Subnet = "0.0.0.0/0".parse()?;
        Ok(inner.replace_route(everywhere, Some(gateway), None).await?)
    }

    /// Enables hairpin mode on a bridge port, as the CNI bridge plugin does. This needs a sysfs mounted in
    /// the namespace.
    fn hairpin(&self, at: &str, port: &str) -> Outcome {
        let file = format!("/sys/class/net/{port}/brport/hairpin_mode");
        self.ns(at).run(|| {
            let none: Option<&str> = None;
            unshare(CloneFlags::CLONE_NEWNS)?;
            mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none)?;
            mount(Some("sysfs"), "/sys", Some("sysfs"), MsFlags::empty(), none)?;
            std::fs::write(file, "1")
        })??;
        Ok(())
    }

    /// Runs a proxy and a NetworkPolicy enforcer on a dedicated thread in node1's namespace.
    pub(crate) fn start_proxy(
        &mut self,
        client: impl FnOnce() -> Client + Send + 'static,
        upstream_dns: Vec<SocketAddr>,
    ) -> Outcome {
        let config = config(upstream_dns)?;
        let (stop, node) = (CancellationToken::new(), self.ns("node1").clone());
        let stopped = stop.clone();
        let (gate_sender, gate) = std::sync::mpsc::channel();
        let thread = std::thread::spawn(move || {
            node.enter().expect("node1's namespace");
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            let runtime = runtime.expect("a runtime");
            runtime.block_on(async move {
                let informers = Arc::new(Informers::new(client()));
                let gate = Gate::new(&informers);
                gate_sender.send(gate.clone()).expect("the caller is waiting");
                let enforcer =
                    policy::run(config.clone(), "cni0".to_owned(), informers.clone(), gate, stopped.clone());
                let (enforcer, proxy) =
                    (tokio::spawn(enforcer), tokio::spawn(proxy::run(config, informers, stopped)));
                enforcer.await.expect("the enforcer's task").and(proxy.await.expect("the proxy's task"))
            })
        });
        self.proxies.push((stop, thread));
        self.gate = Some(gate.recv()?);
        Ok(())
    }

    pub(crate) fn kill_responders(&self) -> Outcome {
        self.ns("node1").run(|| {
            tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()?
                .block_on(proxy::responder::kill_all());
            Ok(())
        })?
    }

    pub(crate) fn stop_proxies(&mut self) -> Outcome {
        for (stop, thread) in self.proxies.drain(..) {
            stop.cancel();
            thread.join().map_err(|_| "the proxy panicked")??;
        }
        Ok(())
    }

    /// Returns the output of `nft list` for the proxy's tables in node1. Fails unless `nft` could load it: administrators
    /// save it as `/etc/nftables.conf`, and one bad line would leave the host without its firewall.
    pub(crate) fn nft(&self) -> Outcome<String> {
        let (listed, saved) = (self.run_nft(&["list", "ruleset"])?, self.dir.join("saved.nft"));
        std::fs::write(&saved, format!("flush ruleset\n{listed}"))?;
        let checked = self.run_nft(&["--check", "--file", &saved.to_string_lossy()]);
        std::fs::remove_file(saved)?;
        checked.map(|_| listed)
    }

    /// Runs `nft flush ruleset` in node1.
    pub(crate) fn flush_nft(&self) -> Outcome {
        self.run_nft(&["flush", "ruleset"]).map(drop)
    }

    pub(crate) fn run_nft(&self, args: &[&str]) -> Outcome<String> {
        let ran = self.ns("node1").run(|| std::process::Command::new("nft").args(args).output())??;
        if !ran.status.success() {
            return Err(String::from_utf8_lossy(&ran.stderr).into());
        }
        Ok(String::from_utf8_lossy(&ran.stdout).into_owned())
    }

    /// Starts a UDP server in namespace `at` that replies with the namespace name.
    pub(crate) async fn serve_udp(&self, at: &'static str, port: u16) -> Outcome {
        let socket = self.udp_at(at, port)?;
        tokio::spawn(async move {
            let mut buffer = [0; 64];
            while let Ok((_, from)) = socket.recv_from(&mut buffer).await {
                let _ = socket.send_to(at.as_bytes(), from).await;
            }
        });
        Ok(())
    }

    /// Starts a TCP server in namespace `at` that replies with the namespace name and the client IP.
    pub(crate) async fn serve(&self, at: &'static str, port: u16) -> Outcome {
        let listener: TcpListener = self.ns(at).listen((Ipv4Addr::UNSPECIFIED, port).into()).await?;
        tokio::spawn(async move {
            while let Ok((mut stream, peer)) = listener.accept().await {
                let _ = stream.write_all(format!("{at} {}", peer.ip()).as_bytes()).await;
            }
        });
        Ok(())
    }

    /// Connects from namespace `from` and returns the server's reply.
    pub(crate) async fn request(&self, from: &str, to: SocketAddr) -> io::Result<String> {
        let exchange = async {
            let mut stream = self.ns(from).connect(to).await?;
            let mut reply = String::new();
            stream.read_to_string(&mut reply).await?;
            Ok::<String, io::Error>(reply)
        };
        tokio::time::timeout(Duration::from_secs(3), exchange).await?
    }

    /// Polls until a connection is dropped.
    pub(crate) async fn expect_dropped(&self, from: &str, to: SocketAddr) -> Outcome {
        for _ in 0..600 {
            if tokio::time::timeout(Duration::from_millis(300), self.ns(from).connect(to)).await.is_err() {
                return self.nft().map(drop);
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        Err(format!("{from} → {to} is not dropped\n{}", self.nft()?).into())
    }

    /// Like `request`, but retries to tolerate host stalls.
    pub(crate) async fn request_with_retry(&self, from: &str, to: SocketAddr) -> io::Result<String> {
        for _ in 0..10 {
            if let Ok(reply) = self.request(from, to).await {
                return Ok(reply);
            }
        }
        self.request(from, to).await
    }

    /// Polls until the reply is `wanted`, since changes reach the kernel asynchronously.
    pub(crate) async fn expect(&self, from: &str, to: SocketAddr, wanted: &str) -> Outcome {
        let mut last = String::new();
        for _ in 0..100 {
            last = match self.request(from, to).await {
                Ok(reply) => reply,
                Err(error) => format!("{:?}", error.kind()),
            };
            if last == wanted {
                return Ok(());
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        Err(format!("{from} → {to}: expected {wanted}, got {last}\n{}", self.nft()?).into())
    }

    pub(crate) fn udp(&self, at: &str) -> Outcome<UdpSocket> {
        self.udp_at(at, 0)
    }

    pub(crate) fn udp_at(&self, at: &str, port: u16) -> Outcome<UdpSocket> {
        let socket = self.ns(at).run(|| std::net::UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port)))??;
        socket.set_nonblocking(true)?;
        Ok(UdpSocket::from_std(socket)?)
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        let _ = self.stop_proxies();
        if self.gate.is_some() {
            let _ = self.kill_responders();
        }
        for namespace in &self.namespaces {
            let _ = namespace.delete();
        }
        let _ = std::fs::remove_dir(&self.dir);
    }
}
