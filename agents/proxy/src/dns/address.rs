//! Removes the node-local DNS address from the loopback interface.

use std::io;
use std::net::Ipv4Addr;

use network::Links;
use nix::sys::socket::SockProtocol;

use crate::error::ProxyError;
use crate::netlink::{Socket, request};

const HOST_PREFIX: u8 = 32;

/// Removes `address` from the loopback interface. Succeeds if it is not assigned.
pub(crate) async fn remove_from_loopback(address: Ipv4Addr) -> Result<(), ProxyError> {
    let links = Links::open(None)?;
    if !links.addresses().await?.iter().any(|known| known.subnet.address() == address) {
        return Ok(());
    }
    remove(address, links.index("lo").await?).map_err(ProxyError::Address)
}

fn remove(address: Ipv4Addr, link: u32) -> io::Result<()> {
    let head = [libc::AF_INET as u8, HOST_PREFIX, 0, 0];
    let mut body = link.to_ne_bytes().to_vec();
    body.extend(8_u16.to_ne_bytes());
    body.extend(libc::IFA_LOCAL.to_ne_bytes());
    body.extend(address.octets());
    let socket = Socket::open(SockProtocol::NetlinkRoute)?;
    let message = request(libc::RTM_DELADDR, libc::NLM_F_REQUEST, head, &body);
    socket.send(std::iter::once(message.as_slice()))?;
    socket.first_error()?.map_or(Ok(()), Err)
}
