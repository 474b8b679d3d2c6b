//! ARP for addresses that move between hosts: gratuitous announcements and probes (RFC 5227), and replies.

use std::io;
use std::net::Ipv4Addr;
use std::os::fd::{AsRawFd, OwnedFd};

use nix::ifaddrs::getifaddrs;
use nix::sys::socket::{AddressFamily, LinkAddr, MsgFlags, SockFlag, SockType, bind, sendto, socket};
use socket2::{Domain, Protocol, SockRef, Socket, Type};
use tokio::net::UdpSocket;

/// A MAC address.
pub type HardwareAddress = [u8; 6];

const BROADCAST: HardwareAddress = [0xff; 6];
const ETHERTYPE_ARP: u16 = 0x0806;
/// Ethernet, IPv4, the lengths of their addresses, and the high byte of the opcode.
const HEADER: [u8; 7] = [0, 1, 0x08, 0, 6, 4, 0];
const REQUEST: u8 = 1;
const REPLY: u8 = 2;
const FRAME_BYTES: usize = 42;

/// An ARP request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Request {
    /// The hardware address of the sender.
    pub from: HardwareAddress,
    /// The address of the sender: the target itself in an announcement, and 0.0.0.0 in a probe.
    pub sender: Ipv4Addr,
    /// The address that is asked for.
    pub target: Ipv4Addr,
}

impl Request {
    fn frame(&self) -> Vec<u8> {
        frame(BROADCAST, REQUEST, (self.from, self.sender), ([0; 6], self.target))
    }

    fn parse(frame: &[u8; FRAME_BYTES]) -> Option<Request> {
        let address = |at: usize| Some(Ipv4Addr::from(*frame[at..].first_chunk::<4>()?));
        let request =
            Request { from: *frame[22..].first_chunk()?, sender: address(28)?, target: address(38)? };
        (frame[14..21] == HEADER && frame[21] == REQUEST).then_some(request)
    }
}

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
        let (to, from) = look_up(link)?;
        let announcement = Request { from, sender: address, target: address };
        sendto(self.0.as_raw_fd(), &announcement.frame(), &to, MsgFlags::empty())?;
        Ok(())
    }
}

/// A socket that receives and replies to the ARP requests of one link, for addresses that the link does not have.
pub struct Responder {
    /// A packet socket. The type provides only `recv`, which works for any datagram socket.
    socket: UdpSocket,
    hardware: HardwareAddress,
}

impl Responder {
    /// Opens the socket, which requires `CAP_NET_RAW` and a tokio runtime.
    pub fn open(link: &str) -> io::Result<Responder> {
        let (address, hardware) = look_up(link)?;
        let protocol = Protocol::from(i32::from(ETHERTYPE_ARP.to_be()));
        let socket = Socket::new(Domain::PACKET, Type::RAW.nonblocking(), Some(protocol))?;
        bind(socket.as_raw_fd(), &address)?;
        Ok(Responder { socket: UdpSocket::from_std(socket.into())?, hardware })
    }

    /// Returns the hardware address that the link had when the socket was opened.
    pub fn hardware(&self) -> HardwareAddress {
        self.hardware
    }

    /// Waits for a request from another host.
    pub async fn receive(&self) -> io::Result<Request> {
        loop {
            let mut frame = [0; FRAME_BYTES];
            let length = self.socket.recv(&mut frame).await?;
            if let Some(request) =
                Request::parse(&frame).filter(|it| length == FRAME_BYTES && it.from != self.hardware)
            {
                return Ok(request);
            }
        }
    }

    /// Broadcasts a request for `target` from `sender`.
    pub fn request(&self, sender: Ipv4Addr, target: Ipv4Addr) -> io::Result<()> {
        SockRef::from(&self.socket).send(&Request { from: self.hardware, sender, target }.frame()).map(drop)
    }

    /// Replies that the target of `request` is at this link.
    pub fn reply(&self, request: &Request) -> io::Result<()> {
        let reply =
            frame(request.from, REPLY, (self.hardware, request.target), (request.from, request.sender));
        SockRef::from(&self.socket).send(&reply).map(drop)
    }
}

fn look_up(link: &str) -> io::Result<(LinkAddr, HardwareAddress)> {
    let found = getifaddrs()?
        .filter(|interface| interface.interface_name == link)
        .find_map(|interface| interface.address?.as_link_addr().copied());
    found
        .and_then(|address| Some((address, address.addr()?)))
        .ok_or_else(|| io::Error::other(format!("link {link} has no hardware address")))
}

/// Returns the Ethernet frame of an ARP packet.
fn frame(
    to: HardwareAddress,
    opcode: u8,
    (sender_hardware, sender): (HardwareAddress, Ipv4Addr),
    (target_hardware, target): (HardwareAddress, Ipv4Addr),
) -> Vec<u8> {
    let ethernet = [&to[..], &sender_hardware, &ETHERTYPE_ARP.to_be_bytes()].concat();
    [
        &ethernet[..],
        &HEADER,
        &[opcode],
        &sender_hardware,
        &sender.octets(),
        &target_hardware,
        &target.octets(),
    ]
    .concat()
}
