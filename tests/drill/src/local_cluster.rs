//! The nodes of an `xebec up` cluster, and nftables partitions between them.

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

use crate::nemesis::Link;

const PEER_PORT: u16 = 2380;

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
    /// The masters, followed by the workers.
    pub nodes: Vec<Node>,
    /// The number of masters.
    pub masters: usize,
    /// The address that follows the lease holder.
    pub(crate) virtual_ip: String,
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
        let bridge = format!("xebec{}", plan["number"]);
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
            nodes,
            masters: all("masters").count(),
            virtual_ip: format!("10.89.{}.100", plan["number"]),
            table: nft::partition_table(&bridge),
        })
    }

    /// Returns the index of the node called `name`.
    pub fn index(&self, name: &str) -> Result<usize> {
        let names: Vec<&str> = self.nodes.iter().map(|node| node.name.as_str()).collect();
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
    pub(crate) fn pem(&self, name: &str) -> Result<String> {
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

    pub(crate) fn master_dir(&self, master: usize) -> PathBuf {
        self.dir.join("masters").join(&self.nodes[master].name)
    }

    pub(crate) fn pid(&self, master: usize) -> Result<Pid> {
        let path = self.master_dir(master).join("pid");
        let text = fs::read_to_string(&path).with_context(|| format!("failed to read {}", path.display()))?;
        Ok(Pid::from_raw(text.trim().parse().context("invalid PID file")?))
    }

    /// Blocks exactly the given links by dropping their packets at the receiver. An empty list heals all
    /// partitions. After `limit`, the kernel heals them without any process's help.
    pub fn partition(&self, links: &[Link], limit: Option<Duration>) -> Result<()> {
        // The pairs of source and destination to drop in each namespace: any packets, and peer packets only.
        let mut pairs: BTreeMap<&Option<String>, [Vec<String>; 2]> =
            self.nodes.iter().map(|node| (&node.namespace, Default::default())).collect();
        let timeout = limit.map(|limit| format!(" timeout {}s", limit.as_secs().max(1))).unwrap_or_default();
        for (from, to) in links.iter().map(|(from, to)| (&self.nodes[*from], &self.nodes[*to])) {
            let [any, peer] = pairs.entry(&to.namespace).or_default();
            match from.loopback.zip(to.loopback) {
                // Local clients share these addresses, and must still reach every master.
                Some((from, to)) => peer.push(format!("{from} . {to}{timeout}")),
                None => any.push(format!("{} . {}{timeout}", from.address, to.address)),
            }
        }
        let table = format!("inet {}", self.table);
        for (namespace, sets) in pairs {
            // Create the table first, because deleting a missing table fails. nft applies the script atomically.
            let mut rules = format!("add table {table}\ndelete table {table}\n");
            let filters = [
                vec![String::new()],
                vec![format!("tcp dport {PEER_PORT}"), format!("tcp sport {PEER_PORT}")],
            ];
            for (number, (set, filters)) in
                sets.iter().zip(filters).enumerate().filter(|(_, (set, _))| !set.is_empty())
            {
                rules += &format!(
                    "add table {table}\n\
                     add chain {table} input {{ type filter hook input priority -200; policy accept; }}\n\
                     add set {table} cut{number} {{ type ipv4_addr . ipv4_addr; flags timeout; }}\n\
                     add element {table} cut{number} {{ {} }}\n",
                    set.join(", ")
                );
                for filter in filters {
                    rules +=
                        &format!("add rule {table} input ip saddr . ip daddr @cut{number} {filter} drop\n");
                }
            }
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
