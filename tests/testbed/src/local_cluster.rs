//! The nodes of an `xebec up` cluster, and nftables partitions between them.

mod processes;

use std::collections::BTreeMap;
use std::fs;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use client::{ClientTls, Trust};
use http::Uri;
use network::namespace::DEFAULT_DIR;
use network::{Namespace, nft};
use nix::unistd::Pid;
use serde_json::Value;
use tokio::task::JoinSet;

use crate::Link;
use crate::peer_links::{MARK, PeerLinks};
use crate::store::PEER_PORT;

/// A master or a worker.
#[derive(Clone, Debug)]
pub struct Node {
    /// The node's name.
    pub name: String,
    address: Ipv4Addr,
    /// The address of a master's peer traffic, if it shares the host's network namespace.
    loopback: Option<Ipv4Addr>,
    namespace: Option<String>,
}

/// A running `xebec up` cluster.
#[derive(Clone, Debug)]
pub struct LocalCluster {
    /// The cluster directory.
    pub dir: PathBuf,
    /// The ID, which names the cgroups of its pods.
    pub id: String,
    /// The cluster's index on this host, which is part of its addresses and interface names.
    pub number: u64,
    /// The masters, followed by the workers.
    pub nodes: Vec<Node>,
    /// The number of masters.
    pub masters: usize,
    /// The address that follows the lease holder.
    pub virtual_ip: String,
    /// The nftables table that holds the partition rules.
    table: String,
}

impl LocalCluster {
    /// Reads the layout of the cluster in `dir`.
    pub fn open(dir: &Path) -> Result<LocalCluster> {
        let text = fs::read(dir.join("cluster.json")).with_context(|| {
            format!("no `xebec up` cluster found in {}; specify its directory with --dir", dir.display())
        })?;
        let plan: Value = serde_json::from_slice(&text)?;
        let number = plan["number"].as_u64().context("cluster.json: the number is missing")?;
        let bridge = format!("xebec{number}");
        let node = |node: &Value, is_master: bool| {
            let name = node["name"].as_str()?.to_owned();
            let address = |field: &str| node[field].as_str()?.parse().ok();
            let namespace = if is_master {
                node["netns"].as_str().map(str::to_owned)
            } else {
                Some(format!("{bridge}-{name}"))
            };
            let loopback = address("loopback").filter(|_| namespace.is_none());
            Some(Node { name, address: address("address").or(loopback)?, loopback, namespace })
        };
        let all = |field: &str| plan[field].as_array().into_iter().flatten();
        let nodes =
            all("masters").map(|each| node(each, true)).chain(all("workers").map(|each| node(each, false)));
        let nodes = nodes.collect::<Option<_>>().context("cluster.json: a node lacks its name or address")?;
        Ok(LocalCluster {
            dir: dir.to_owned(),
            id: plan["id"].as_str().context("cluster.json: the ID is missing")?.to_owned(),
            number,
            nodes,
            masters: all("masters").count(),
            virtual_ip: format!("10.89.{number}.100"),
            table: nft::partition_table(&bridge),
        })
    }

    /// Returns the names of the nodes.
    pub fn names(&self) -> Vec<String> {
        self.nodes.iter().map(|node| node.name.clone()).collect()
    }

    /// Returns the index of the node called `name`.
    pub fn index(&self, name: &str) -> Result<usize> {
        let names = self.names();
        names
            .iter()
            .position(|each| *each == name)
            .with_context(|| format!("no node {name}; choose from {}", names.join(", ")))
    }

    /// Returns the URL of a master's API server.
    pub fn url(&self, master: usize) -> Result<Uri> {
        Ok(format!("https://{}:6443", self.nodes[master].address).parse()?)
    }

    /// Returns the contents of a file in the PKI directory.
    pub fn pem(&self, name: &str) -> Result<String> {
        let path = self.dir.join("pki").join(name);
        fs::read_to_string(&path).with_context(|| format!("failed to read {}", path.display()))
    }

    /// Returns the admin's TLS configuration.
    pub fn tls(&self) -> Result<ClientTls> {
        Ok(ClientTls {
            trust: Trust::Ca(self.pem("ca.crt")?),
            identity: Some((self.pem("admin.crt")?, self.pem("admin.key")?)),
        })
    }

    /// Returns a node's own directory.
    pub fn node_dir(&self, node: usize) -> PathBuf {
        self.dir.join(if node < self.masters { "masters" } else { "workers" }).join(&self.nodes[node].name)
    }

    /// Opens a node's network namespace, unless it shares the host's.
    pub fn namespace(&self, node: usize) -> Result<Option<Namespace>> {
        let Some(name) = &self.nodes[node].namespace else { return Ok(None) };
        Ok(Some(Namespace::open(&Path::new(DEFAULT_DIR).join(name))?))
    }

    /// Returns the MAC address of a node that has an interface of its own.
    fn hardware_address(&self, node: usize) -> Result<Option<String>> {
        let Some(namespace) = self.namespace(node)? else { return Ok(None) };
        let find = || {
            let mut uplink = nix::ifaddrs::getifaddrs().ok()?.filter(|found| found.interface_name == "eth0");
            uplink.find_map(|found| Some(found.address?.as_link_addr()?.to_string()))
        };
        namespace.run(find)?.with_context(|| format!("{} has no eth0", self.nodes[node].name)).map(Some)
    }

    /// Returns the process that the supervisor last started for a node.
    pub fn pid(&self, node: usize) -> Result<Pid> {
        read_pid(&self.node_dir(node).join("pid"), &self.nodes[node].name)
    }

    /// Returns the process of the node called `name`, or of the `supervisor`.
    pub fn pid_of(&self, name: &str) -> Result<Pid> {
        if name == "supervisor" {
            return read_pid(&self.dir.join("supervisor.pid"), name);
        }
        self.pid(self.index(name)?)
    }

    /// Returns a worker's runtime directory, which does not survive a reboot.
    pub fn run_dir(&self, worker: &str) -> PathBuf {
        Path::new("/run/xebec").join(&self.id).join(worker)
    }

    /// Redirects the traffic between the masters through `links` for the rest of the cluster's life, and returns the
    /// tasks that carry it. The proxy connects from the sender's namespace, so partitions still apply.
    pub async fn redirect_peers(&self, links: &PeerLinks) -> Result<JoinSet<()>> {
        const TABLE: &str = "ip xebec-drill-links";
        let mut tasks = JoinSet::new();
        for from in 0..self.masters {
            let namespace = self.namespace(from)?.context("a master has no network namespace of its own")?;
            let mut rules = format!(
                "add table {TABLE}\n\
                 add chain {TABLE} proxied {{ type nat hook output priority -100; }}\n\
                 add chain {TABLE} direct {{ type filter hook output priority 0; }}\n"
            );
            for to in (0..self.masters).filter(|to| *to != from) {
                let listener = namespace.listen((Ipv4Addr::LOCALHOST, 0).into()).await?;
                let (peer, port) = (self.nodes[to].address, listener.local_addr()?.port());
                let packets = format!("ip daddr {peer} tcp dport {PEER_PORT} meta mark != {MARK}");
                // Connections that already exist would bypass the proxy, so the second rule resets them.
                rules += &format!(
                    "add rule {TABLE} proxied {packets} redirect to :{port}\n\
                     add rule {TABLE} direct {packets} tcp flags psh reject with tcp reset\n"
                );
                tasks.spawn(links.carry(
                    (from, to),
                    listener,
                    namespace.clone(),
                    (peer, PEER_PORT).into(),
                )?);
            }
            namespace.run(|| nft::apply(&rules))?.context("failed to redirect the peer traffic")?;
        }
        Ok(tasks)
    }

    /// Blocks exactly the given links by dropping their packets at the receiver. An empty list heals all
    /// partitions. After `limit`, the kernel heals them without any process's help.
    pub fn partition(&self, links: &[Link], limit: Option<Duration>) -> Result<()> {
        let mut blocked: BTreeMap<&Option<String>, Blocked> =
            self.nodes.iter().map(|node| (&node.namespace, Blocked::default())).collect();
        for (sender, receiver) in links.iter().copied() {
            let (from, to) = (&self.nodes[sender], &self.nodes[receiver]);
            let blocked = blocked.entry(&to.namespace).or_default();
            if let Some((from, to)) = from.loopback.zip(to.loopback) {
                // Local clients share these addresses, and must still reach every master.
                blocked.peers.push(format!("{from} . {to}"));
            } else if to.namespace.is_some()
                && let Some(address) = self.hardware_address(sender)?
            {
                blocked.interfaces.push(address);
            } else {
                blocked.hosts.push(format!("{} . {}", from.address, to.address));
            }
        }
        for (namespace, blocked) in blocked {
            let rules = blocked.script(&format!("inet {}", self.table), limit);
            match namespace {
                Some(name) => {
                    Namespace::open(&Path::new(DEFAULT_DIR).join(name))?.run(|| nft::apply(&rules))?
                }
                None => nft::apply(&rules),
            }
            .context("failed to update the partition rules")?;
        }
        Ok(())
    }
}

fn read_pid(file: &Path, name: &str) -> Result<Pid> {
    let text = fs::read_to_string(file).with_context(|| format!("{name} is not running"))?;
    Ok(Pid::from_raw(text.trim().parse().context("invalid PID file")?))
}

/// What one network namespace drops.
#[derive(Default)]
struct Blocked {
    /// Pairs of source and destination.
    hosts: Vec<String>,
    /// The same, for peer traffic only.
    peers: Vec<String>,
    /// The MAC addresses of senders. Unlike their IP addresses, these cover their pods and the virtual IP.
    interfaces: Vec<String>,
}

impl Blocked {
    /// Returns the commands that replace `table`. nft applies them atomically.
    fn script(&self, table: &str, limit: Option<Duration>) -> String {
        const PAIR: &str = "ipv4_addr . ipv4_addr";
        let peer = |port: &str| format!("tcp {port} {PEER_PORT} ip saddr . ip daddr");
        let sets = [
            (&self.hosts, PAIR, "input", "ip saddr . ip daddr".to_owned()),
            (&self.peers, PAIR, "input", peer("dport")),
            (&self.peers, PAIR, "input", peer("sport")),
            (&self.interfaces, "ether_addr", "prerouting", "ether saddr".to_owned()),
        ];
        let timeout = limit.map(|limit| format!(" timeout {}s", limit.as_secs().max(1))).unwrap_or_default();
        // Create the table first, because deleting a missing table fails.
        let mut script = format!("add table {table}\ndelete table {table}\n");
        for (number, (elements, kind, hook, key)) in sets.into_iter().enumerate() {
            if elements.is_empty() {
                continue;
            }
            let elements: Vec<String> =
                elements.iter().map(|element| format!("{element}{timeout}")).collect();
            script += &format!(
                "add table {table}\n\
                 add chain {table} {hook} {{ type filter hook {hook} priority -300; policy accept; }}\n\
                 add set {table} cut{number} {{ type {kind}; flags timeout; }}\n\
                 add element {table} cut{number} {{ {} }}\n\
                 add rule {table} {hook} {key} @cut{number} drop\n",
                elements.join(", ")
            );
        }
        script
    }
}
