//! The kernel's side: a table of our own, changed by atomic netlink batches.

mod batch;
mod expressions;
mod raw;

use std::io;

use nftnl::FinalizedBatch;
use nix::sys::socket::SockProtocol;

use crate::netlink::{Socket, attribute, request};
use crate::ruleset::{Change, Map, Ruleset, diff};

/// Why the kernel does not hold the ruleset.
#[derive(Debug, thiserror::Error)]
pub enum NftError {
    /// The netlink socket failed.
    #[error("cannot talk to nftables (this needs root)")]
    Socket(#[source] io::Error),
    /// The kernel refused a batch, and with it all of it.
    #[error("nftables refused a change")]
    Refused(#[source] io::Error),
}

/// A table in the network namespace in which this was opened.
pub struct Table {
    socket: Socket,
    name: String,
    /// What its rules may dispatch by.
    maps: &'static [Map],
}

impl Table {
    /// Opens the way to the proxy's table; changes nothing.
    pub fn open() -> Result<Table, NftError> {
        Table::with(batch::TABLE, &Map::ALL)
    }

    /// The same for a table of another name, which has no maps.
    pub(crate) fn plain(name: &str) -> Result<Table, NftError> {
        Table::with(name, &[])
    }

    fn with(name: &str, maps: &'static [Map]) -> Result<Table, NftError> {
        let socket = Socket::open(SockProtocol::NetlinkNetFilter).map_err(NftError::Socket)?;
        Ok(Table { socket, name: name.to_owned(), maps })
    }

    /// Puts `ruleset` in place of whatever the table holds, in one step: no packet sees less than the
    /// old or the new rules.
    pub fn replace(&self, ruleset: &Ruleset) -> Result<(), NftError> {
        self.send(&batch::rebuild(&self.name, self.maps, &diff(&Ruleset::default(), ruleset)))
    }

    /// Makes all of `changes`, or none of them.
    pub fn apply(&self, changes: &[Change]) -> Result<(), NftError> {
        if changes.is_empty() {
            return Ok(());
        }
        self.send(&batch::changes(&self.name, changes))
    }

    /// Removes the table; one that is gone is fine.
    pub fn delete(&self) -> Result<(), NftError> {
        self.send(&batch::delete(&self.name))
    }

    /// Whether the table is there: `nft flush ruleset` takes it away.
    pub fn is_present(&self) -> Result<bool, NftError> {
        /// NFTA_TABLE_NAME.
        const NAME: u16 = 1;
        let kind = (libc::NFNL_SUBSYS_NFTABLES << 8) | libc::NFT_MSG_GETTABLE;
        let flags = libc::NLM_F_REQUEST | libc::NLM_F_DUMP;
        let mut found = false;
        let all = request(kind as u16, flags, [libc::NFPROTO_IPV4 as u8, 0, 0, 0], &[]);
        let looked = self.socket.dump(&all, |body| {
            let name = body.get(4..).and_then(|attributes| attribute(attributes, NAME));
            found |= name.and_then(|name| name.strip_suffix(&[0])) == Some(self.name.as_bytes());
        });
        looked.map_err(NftError::Socket)?;
        Ok(found)
    }

    fn send(&self, batch: &FinalizedBatch) -> Result<(), NftError> {
        self.socket.send(batch.iter()).map_err(NftError::Socket)?;
        self.socket.first_error().map_err(NftError::Socket)?.map_or(Ok(()), |e| Err(NftError::Refused(e)))
    }
}
