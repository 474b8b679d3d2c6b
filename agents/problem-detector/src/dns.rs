//! A probe of cluster DNS.

use std::net::{Ipv4Addr, SocketAddrV4};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use network::Namespace;
use tokio::net::UdpSocket;

const HEADER_BYTES: usize = 12;

/// Sends one A query for `name` to `server` from inside a network namespace. Succeeds if the response
/// has at least one record.
pub async fn query(namespace: &Namespace, server: Ipv4Addr, name: &str, timeout: Duration) -> Result<()> {
    // A socket stays in the namespace in which it was created.
    let socket = namespace.run(|| std::net::UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)))??;
    socket.set_nonblocking(true)?;
    let socket = UdpSocket::from_std(socket)?;
    socket.connect(SocketAddrV4::new(server, 53)).await?;
    let id: u16 = rand::random();
    socket.send(&encode_query(id, name)).await?;
    let mut response = [0; 512];
    let received =
        tokio::time::timeout(timeout, socket.recv(&mut response)).await.context("DNS query timed out")??;
    check_response(id, &response[..received])
}

/// Encodes a query for the A records of `name` (RFC 1035, section 4.1).
///
/// For example, the name `a.bc` is encoded as `\x01a\x02bc\x00`.
fn encode_query(id: u16, name: &str) -> Vec<u8> {
    let mut packet = id.to_be_bytes().to_vec();
    // Recursion desired; one question.
    packet.extend([0x01, 0x00, 0, 1, 0, 0, 0, 0, 0, 0]);
    for label in name.split('.').filter(|label| !label.is_empty()) {
        packet.push(u8::try_from(label.len()).unwrap_or(63));
        packet.extend(label.as_bytes());
    }
    // Root label, type A, class IN.
    packet.extend([0, 0, 1, 0, 1]);
    packet
}

fn check_response(id: u16, response: &[u8]) -> Result<()> {
    ensure!(
        response.len() >= HEADER_BYTES && response[..2] == id.to_be_bytes(),
        "DNS response does not match the query"
    );
    let code = response[3] & 0x0f;
    ensure!(code == 0, "DNS query failed with RCODE {code}");
    ensure!(u16::from_be_bytes([response[6], response[7]]) > 0, "DNS response has no records");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn response_needs_a_record_and_no_error() {
        assert_eq!(&encode_query(7, "a.bc")[HEADER_BYTES..], b"\x01a\x02bc\x00\x00\x01\x00\x01");
        let response = |code: u8, records: u8| [0, 7, 0x81, code, 0, 1, 0, records, 0, 0, 0, 0];
        assert!(check_response(7, &response(0, 1)).is_ok());
        assert!(check_response(7, &response(3, 0)).is_err());
        assert!(check_response(7, &response(0, 0)).is_err());
        assert!(check_response(8, &response(0, 1)).is_err());
    }
}
