//! Node-local cluster DNS: authoritative for the cluster domain, and a forwarder for all other names. It
//! replaces CoreDNS and NodeLocal DNSCache.

mod address;
mod forward;
mod overrides;
mod records;
mod server;
#[cfg(test)]
mod tests;
mod zone;

pub(crate) use address::remove_from_loopback;
pub use forward::nameservers;
pub(crate) use forward::{Forwarder, upstreams};
pub(crate) use overrides::Overrides;
pub(crate) use records::service_records;
pub(crate) use server::{Dns, Listeners};
pub(crate) use zone::Zone;
