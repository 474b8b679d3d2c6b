//! Gratuitous ARP (RFC 5227), which points the neighbors' caches at the link that now has an address.

use std::io;
use std::net::Ipv4Addr;
use std::os::fd::{AsRawFd, OwnedFd};

use nix::ifaddrs::getifaddrs;
use nix::sys::socket::{AddressFamily, MsgFlags, SockFlag, SockType, sendto, socket};

/// A send-only packet socket in the namespace in which it was opened.
pub struct Announcer(OwnedFd);

impl Announcer {
    /// Opens the socket, which requires `CAP_NET_RAW`.
    pub fn open() -> io::Result<Announcer> {
        let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
        Ok(Announcer(socket(AddressFamily::Packet, SockType::Raw, flags, None)?))
    }

    /// Broadcasts that `address` is at the hardware address of `link`.
    pub fn announce(&self, link: &str, address: Ipv4Addr) -> io::Result<()> {
        // Looked up every time, because a bridge or a bond changes its hardware address with its ports.
        let found = getifaddrs()?
            .filter(|interface| interface.interface_name == link)
            .find_map(|interface| interface.address?.as_link_addr().copied());
        let (to, hardware) = found
            .and_then(|to| Some((to, to.addr()?)))
            .ok_or_else(|| io::Error::other(format!("link {link} has no hardware address")))?;
        sendto(self.0.as_raw_fd(), &announcement(hardware, address), &to, MsgFlags::empty())?;
        Ok(())
    }
}

/// Returns the Ethernet frame of an ARP request whose sender and target are both `address`.
fn announcement(hardware: [u8; 6], address: Ipv4Addr) -> Vec<u8> {
    const BROADCAST: [u8; 6] = [0xff; 6];
    const ETHERTYPE_ARP: [u8; 2] = [0x08, 0x06];
    // Ethernet, IPv4, the lengths of their addresses, and the request opcode.
    const REQUEST: [u8; 8] = [0, 1, 0x08, 0, 6, 4, 0, 1];
    let ip = address.octets();
    [&BROADCAST[..], &hardware, &ETHERTYPE_ARP, &REQUEST, &hardware, &ip, &[0; 6], &ip].concat()
}
