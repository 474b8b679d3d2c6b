//! IPv4 CIDRs such as `10.244.1.0/24`: a thin wrapper around [`ipnet::Ipv4Net`] with a helpful parse error.

use std::net::Ipv4Addr;
use std::str::FromStr;

use ipnet::Ipv4Net;
use serde::{Deserialize, Serialize};

/// An IPv4 address with a prefix length. Host bits are preserved: `10.0.0.1/24` is the address 10.0.0.1 in
/// the network 10.0.0.0/24.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, derive_more::Display,
)]
#[serde(try_from = "String", into = "String")]
pub struct Subnet(Ipv4Net);

/// The error returned for a string that is not an IPv4 CIDR.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid IPv4 CIDR {text:?}: expected a value such as 10.244.0.0/16")]
pub struct SubnetError {
    text: String,
}

impl Subnet {
    /// Returns `address/prefix`, or an error if `prefix` exceeds 32.
    pub fn new(address: Ipv4Addr, prefix: u8) -> Result<Subnet, SubnetError> {
        Ipv4Net::new(address, prefix)
            .map(Subnet)
            .map_err(|_| SubnetError { text: format!("{address}/{prefix}") })
    }

    /// Returns the address, including its host bits.
    pub fn address(&self) -> Ipv4Addr {
        self.0.addr()
    }

    /// Returns the prefix length.
    pub fn prefix(&self) -> u8 {
        self.0.prefix_len()
    }

    /// Returns the network address.
    pub fn network(&self) -> Ipv4Addr {
        self.0.network()
    }

    /// Returns the last address of the network.
    pub fn last(&self) -> Ipv4Addr {
        self.0.broadcast()
    }

    /// Returns whether the network contains all addresses of `other`.
    pub fn covers(&self, other: Subnet) -> bool {
        self.0.contains(&other.0)
    }

    /// Returns whether the network contains `address`.
    pub fn contains(&self, address: Ipv4Addr) -> bool {
        self.0.contains(&address)
    }

    /// Returns the address at offset `index` from the network address, or `None` if it is outside the
    /// network.
    pub fn nth(&self, index: u32) -> Option<Ipv4Addr> {
        let address = Ipv4Addr::from_bits(self.network().to_bits().checked_add(index)?);
        self.contains(address).then_some(address)
    }
}

impl From<Subnet> for Ipv4Net {
    fn from(subnet: Subnet) -> Ipv4Net {
        subnet.0
    }
}

impl FromStr for Subnet {
    type Err = SubnetError;

    fn from_str(text: &str) -> Result<Subnet, SubnetError> {
        let wrong = || SubnetError { text: text.to_owned() };
        let (address, prefix) = text.split_once('/').ok_or_else(wrong)?;
        let address = address.parse().map_err(|_| wrong())?;
        let prefix = prefix.parse().map_err(|_| wrong())?;
        Subnet::new(address, prefix).map_err(|_| wrong())
    }
}

impl TryFrom<String> for Subnet {
    type Error = SubnetError;

    fn try_from(text: String) -> Result<Subnet, SubnetError> {
        text.parse()
    }
}

impl From<Subnet> for String {
    fn from(subnet: Subnet) -> String {
        subnet.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_and_indexes_cidrs() {
        let subnet: Subnet = "10.244.1.7/24".parse().expect("a valid CIDR");
        assert_eq!(subnet.network(), Ipv4Addr::new(10, 244, 1, 0));
        assert_eq!(subnet.nth(10), Some(Ipv4Addr::new(10, 244, 1, 10)));
        assert_eq!(subnet.nth(256), None);
        assert!(subnet.contains(Ipv4Addr::new(10, 244, 1, 255)));
        assert!(!subnet.contains(Ipv4Addr::new(10, 244, 2, 0)));
        assert!("0.0.0.0/0".parse::<Subnet>().expect("a valid CIDR").contains(Ipv4Addr::LOCALHOST));
        for wrong in ["10.0.0.0", "10.0.0.0/33", "::/64", "a/8"] {
            assert!(wrong.parse::<Subnet>().is_err(), "{wrong}");
        }
    }
}
