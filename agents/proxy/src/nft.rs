//! Applies rulesets to an nftables table through atomic netlink batches.

mod batch;
mod expressions;
mod raw;

use std::io;

use nftnl::{FinalizedBatch, ProtoFamily};
use nix::sys::socket::SockProtocol;

use crate::netlink::{Socket, attribute, request};
use crate::ruleset::{Change, Map, Ruleset, diff};

/// The name of the tables that enforce NetworkPolicies.
const POLICY_TABLE: &str = "xebec-policy";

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
    /// The verdict maps that the table contains.
    maps: &'static [Map],
}

impl Table {
    /// Opens a handle to the proxy's table without modifying it.
    pub fn open() -> Result<Table, NftError> {
        Table::with(batch::TABLE, &[Map::Services, Map::Refused, Map::ClusterIps])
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

    fn with(name: &str, maps: &'static [Map]) -> Result<Table, NftError> {
        let socket = Socket::open(SockProtocol::NetlinkNetFilter).map_err(NftError::Socket)?;
        Ok(Table { socket, family: ProtoFamily::Ipv4, name: name.to_owned(), maps })
    }

    /// Atomically replaces the contents of the table: every packet sees either the old or the new rules.
    pub fn replace(&self, ruleset: &Ruleset) -> Result<(), NftError> {
        self.rebuild(&diff(&Ruleset::default(), ruleset))
    }

    /// Atomically empties the table and applies `changes`.
    pub(crate) fn rebuild(&self, changes: &[Change]) -> Result<(), NftError> {
        self.send(&batch::rebuild(self.family, &self.name, self.maps, changes))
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
        /// NFTA_TABLE_NAME.
        const NAME: u16 = 1;
        let kind = (libc::NFNL_SUBSYS_NFTABLES << 8) | libc::NFT_MSG_GETTABLE;
        let flags = libc::NLM_F_REQUEST | libc::NLM_F_DUMP;
        let mut found = false;
        let all = request(kind as u16, flags, [self.family as u8, 0, 0, 0], &[]);
        let dump_result = self.socket.dump(&all, |body| {
            let name = body.get(4..).and_then(|attributes| attribute(attributes, NAME));
            found |= name.and_then(|name| name.strip_suffix(&[0])) == Some(self.name.as_bytes());
        });
        dump_result.map_err(NftError::Socket)?;
        Ok(found)
    }

    fn send(&self, batch: &FinalizedBatch) -> Result<(), NftError> {
        self.socket.send(batch.iter()).map_err(NftError::Socket)?;
        self.socket.first_error().map_err(NftError::Socket)?.map_or(Ok(()), |e| Err(NftError::Refused(e)))
    }
}
