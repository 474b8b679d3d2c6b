//! The node's DNS: an authority for the cluster domain that forwards everything else.

mod forward;
mod records;
mod server;
#[cfg(test)]
mod tests;
mod zone;

pub(crate) use forward::{Forwarder, upstreams};
pub(crate) use records::service_records;
pub(crate) use server::{Dns, Listeners};
pub(crate) use zone::Zone;
