//! Applies rulesets to an nftables table through atomic netlink batches.

mod batch;
mod expressions;
mod monitor;
mod raw;

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use component_base::Backoff;
use network::netlink::Seen;
use nftnl::{FinalizedBatch, ProtoFamily};
use nix::sys::socket::SockProtocol;

use crate::netlink::{Socket, attribute, attributes, encode_attribute, request};
use crate::ruleset::{BALANCED_ENDPOINTS_MAX, Change, Map, Member, Ruleset, diff};

/// The delays between attempts to install rules.
pub(crate) const RETRY: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(5));
/// The remedy for rules that cannot be installed.
pub(crate) const CHECK_NFTABLES: &str = "check that the kernel supports nftables, with `nft list ruleset`";
pub(crate) use monitor::{Edit, Monitor};

/// The name of the tables that enforce NetworkPolicies.
const POLICY_TABLE: &str = "xebec-policy";
/// The largest batch that is sent while this process listens for changes. It has a few thousand objects.
const MONITORED_BYTES_MAX: usize = 256 * 1024;

/// An error from an nftables operation.
#[derive(Debug, thiserror::Error)]
pub enum NftError {
    /// The netlink socket failed.
    #[error("failed to communicate with nftables (requires root)")]
    Socket(#[source] io::Error),
    /// The kernel rejected a batch; none of it was applied.
    #[error("nftables rejected the batch")]
    Refused(#[source] io::Error),
}

/// An nftables table in the network namespace in which the handle was opened.
pub struct Table {
    socket: Socket,
    family: ProtoFamily,
    name: String,
    /// The fixed maps and sets that the table contains.
    maps: Vec<Map>,
    /// The kernel's number of the table after the last rebuild.
    handle: AtomicU64,
}

impl Table {
    /// Opens a handle to the proxy's table without modifying it.
    pub fn open() -> Result<Table, NftError> {
        let mut maps = vec![
            Map::Services,
            Map::Refused,
            Map::NoEndpoints,
            Map::ClusterIps,
            Map::Balanced,
            Map::Hairpins,
        ];
        maps.extend((0..BALANCED_ENDPOINTS_MAX).map(Map::Endpoints));
        Table::with(batch::TABLE, &maps)
    }

    /// Opens handles to the IPv4 and the IPv6 table of NetworkPolicies.
    pub(crate) fn policy() -> Result<[Table; 2], NftError> {
        let ipv6 = Table { family: ProtoFamily::Ipv6, ..Table::plain(POLICY_TABLE)? };
        Ok([Table::with(POLICY_TABLE, &[Map::Ingress, Map::Egress])?, ipv6])
    }

    /// Opens a handle to another table, which has no verdict maps.
    pub(crate) fn plain(name: &str) -> Result<Table, NftError> {
        Table::with(name, &[])
    }

    fn with(name: &str, maps: &[Map]) -> Result<Table, NftError> {
        let socket = Socket::open(SockProtocol::NetlinkNetFilter).map_err(NftError::Socket)?;
        Ok(Table {
            socket,
            family: ProtoFamily::Ipv4,
            name: name.to_owned(),
            maps: maps.to_vec(),
            handle: AtomicU64::new(0),
        })
    }

    /// Atomically replaces the contents of the table: every packet sees either the old or the new rules.
    /// Clients with session affinity keep their endpoints, and their timeouts start again.
    pub fn replace(&self, ruleset: &Ruleset) -> Result<(), NftError> {
        let mut changes = diff(&Ruleset::default(), ruleset);
        // One limit for all sets together bounds the size of the batch.
        let mut room = batch::AFFINITY_CLIENTS_MAX as usize;
        for set in ruleset.affinity_sets.keys() {
            // Reading fails if the set does not exist yet.
            let clients = self.addresses_in(set).unwrap_or_default();
            if (1..=room).contains(&clients.len()) {
                room -= clients.len();
                changes.push(Change::AddMembers(set.clone(), Vec::from_iter(clients)));
            }
        }
        self.rebuild(&changes)
    }

    /// Reads a set of addresses from the kernel.
    fn addresses_in(&self, set: &str) -> io::Result<BTreeSet<Member>> {
        // The attributes NFTA_SET_ELEM_LIST_*, NFTA_SET_ELEM_KEY and NFTA_DATA_VALUE.
        const TABLE: u16 = 1;
        const SET: u16 = 2;
        const ELEMENTS: u16 = 3;
        const KEY: u16 = 1;
        const VALUE: u16 = 1;
        let name = |kind, text: &str| encode_attribute(kind, raw::c_string(text).as_bytes_with_nul());
        let names = [name(TABLE, &self.name), name(SET, set)].concat();
        let kind = (libc::NFNL_SUBSYS_NFTABLES << 8) | libc::NFT_MSG_GETSETELEM;
        let flags = libc::NLM_F_REQUEST | libc::NLM_F_DUMP;
        let mut found = BTreeSet::new();
        self.socket.dump(&request(kind as u16, flags, [self.family as u8, 0, 0, 0], &names), |body| {
            let elements = body.get(4..).and_then(|list| attribute(list, ELEMENTS)).unwrap_or_default();
            found.extend(attributes(elements).filter_map(|(_, element)| {
                let octets: [u8; 4] = attribute(attribute(element, KEY)?, VALUE)?.try_into().ok()?;
                Some(Member::Address(octets.into()))
            }));
        })?;
        Ok(found)
    }

    /// Atomically empties the table and applies `changes`.
    pub(crate) fn rebuild(&self, changes: &[Change]) -> Result<(), NftError> {
        self.send(&batch::rebuild(self.family, &self.name, &self.maps, changes))?;
        self.handle.store(self.current_handle()?.unwrap_or(0), Ordering::Relaxed);
        Ok(())
    }

    /// Applies `changes` atomically.
    pub fn apply(&self, changes: &[Change]) -> Result<(), NftError> {
        if changes.is_empty() {
            return Ok(());
        }
        self.send(&batch::changes(self.family, &self.name, changes))
    }

    /// Deletes the table. Succeeds if it does not exist.
    pub fn delete(&self) -> Result<(), NftError> {
        self.send(&batch::delete(self.family, &self.name))
    }

    /// Returns whether the table exists. It disappears if someone runs `nft flush ruleset`.
    pub fn is_present(&self) -> Result<bool, NftError> {
        Ok(self.current_handle()?.is_some())
    }

    /// Returns whether the table is still the one that was last rebuilt through `self`, and not a saved copy that a
    /// firewall has loaded after a flush.
    pub(crate) fn is_intact(&self) -> Result<bool, NftError> {
        Ok(self.current_handle()? == Some(self.handle.load(Ordering::Relaxed)))
    }

    /// Returns the number that the kernel gave the table when it was created.
    fn current_handle(&self) -> Result<Option<u64>, NftError> {
        /// NFTA_TABLE_HANDLE.
        const HANDLE: u16 = 4;
        let mut found = None;
        dump_tables(&self.socket, self.family, |name, attributes| {
            if name == self.name {
                let handle = attribute(attributes, HANDLE).and_then(|bytes| bytes.try_into().ok());
                found = Some(handle.map_or(0, u64::from_be_bytes));
            }
        })?;
        Ok(found)
    }

    fn send(&self, batch: &FinalizedBatch) -> Result<(), NftError> {
        let is_large = batch.iter().map(<[u8]>::len).sum::<usize>() > MONITORED_BYTES_MAX;
        let send = || self.socket.send(batch.iter());
        let sent = if is_large { monitor::unmonitored(send) } else { send() };
        sent.map_err(NftError::Socket)?;
        self.socket.first_error().map_err(NftError::Socket)?.map_or(Ok(()), |e| Err(NftError::Refused(e)))
    }
}

/// Notices when another program changes some tables.
pub(crate) struct Watch {
    monitor: Arc<Monitor>,
    names: Vec<String>,
    own_ports: Vec<u32>,
}

impl Watch {
    /// Starts to watch. Must be called within a tokio runtime, in the network namespace of `tables`.
    pub(crate) fn of(tables: &[&Table]) -> Result<Watch, NftError> {
        Ok(Watch {
            monitor: Monitor::open()?,
            names: tables.iter().map(|table| table.name.clone()).collect(),
            own_ports: tables.iter().map(|table| table.socket.port).collect(),
        })
    }

    /// Waits for a change. After [`Seen::Overrun`], rebuild only if [`Table::is_intact`] is false. A rebuild overflows
    /// the watches of the other tables, so unconditional rebuilds would trigger each other forever.
    pub(crate) async fn next(&self) -> Seen {
        let is_foreign = |edit: &Edit<'_>| {
            self.names.iter().any(|name| name == edit.table) && !self.own_ports.contains(&edit.port)
        };
        self.monitor.next(is_foreign).await
    }
}

/// A table as the `nft` program names it.
#[derive(Clone, Debug, derive_more::Display)]
#[display("{family} {name}")]
pub(crate) struct TableName {
    pub(crate) family: &'static str,
    pub(crate) name: String,
}

impl TableName {
    pub(crate) fn is_of_iptables(&self) -> bool {
        self.family == "ip" && self.name == "filter"
    }

    pub(crate) fn is_of_firewalld(&self) -> bool {
        self.family == "inet" && self.name == "firewalld"
    }
}

/// Lists the tables that see IPv4 packets in the calling thread's network namespace.
pub(crate) fn ipv4_tables() -> Result<Vec<TableName>, NftError> {
    let socket = Socket::open(SockProtocol::NetlinkNetFilter).map_err(NftError::Socket)?;
    let mut found = Vec::new();
    for (number, family) in [(ProtoFamily::Ipv4, "ip"), (ProtoFamily::Inet, "inet")] {
        dump_tables(&socket, number, |name, _| found.push(TableName { family, name: name.to_owned() }))?;
    }
    Ok(found)
}

/// Calls `each` with the name and the attributes of every table of `family`.
fn dump_tables(
    socket: &Socket,
    family: ProtoFamily,
    mut each: impl FnMut(&str, &[u8]),
) -> Result<(), NftError> {
    let kind = (libc::NFNL_SUBSYS_NFTABLES << 8) | libc::NFT_MSG_GETTABLE;
    let all = request(kind as u16, libc::NLM_F_REQUEST | libc::NLM_F_DUMP, [family as u8, 0, 0, 0], &[]);
    let dumped = socket.dump(&all, |body| {
        if let (Some(name), Some(attributes)) = (table_name(body), body.get(4..)) {
            each(name, attributes);
        }
    });
    dumped.map_err(NftError::Socket)
}

/// Returns the table that a message is about, which is the first attribute for every kind of object.
fn table_name(body: &[u8]) -> Option<&str> {
    std::str::from_utf8(attribute(body.get(4..)?, 1)?.strip_suffix(&[0])?).ok()
}
