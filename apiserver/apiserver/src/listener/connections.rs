//! Connection limits. At a limit, a new connection displaces one that has not authenticated, so that clients
//! without credentials cannot lock out those that have them. There is no upstream counterpart.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

/// Maximum number of concurrent connections across all listeners. An HTTP/2 client needs only one.
const CONNECTIONS_MAX: usize = 4096;
/// Maximum number of connections from one IP address, so that a single client cannot starve the others.
const CONNECTIONS_PER_IP_MAX: usize = CONNECTIONS_MAX / 4 * 3;

/// The open connections.
#[derive(Debug, Default)]
pub(super) struct Connections(Mutex<Table>);

#[derive(Debug, Default)]
struct Table {
    clients: HashMap<IpAddr, Client>,
    count: usize,
    next_id: u64,
}

/// The connections from one IP address.
#[derive(Debug, Default)]
struct Client {
    count: usize,
    /// The connections that can be displaced, oldest first.
    unauthenticated: BTreeMap<u64, CancellationToken>,
}

/// Guard that counts one connection against the limits.
#[derive(Debug)]
pub(super) struct ConnectionSlot {
    connections: Arc<Connections>,
    address: IpAddr,
    id: u64,
    /// Canceled when the slot has been given to another connection. This one must then close.
    pub(super) displaced: CancellationToken,
}

impl Connections {
    /// Reserves a slot for `address`, or returns `None` if authenticated connections have reached a limit.
    pub(super) fn reserve(self: &Arc<Self>, address: IpAddr) -> Option<ConnectionSlot> {
        let mut table = self.0.lock();
        if table.clients.get(&address).is_some_and(|client| client.count >= CONNECTIONS_PER_IP_MAX) {
            table.displace(address)?;
        } else if table.count >= CONNECTIONS_MAX {
            // A flood displaces its own connections, not those of a client that is about to authenticate.
            let (busiest, _) = table.clients.iter().max_by_key(|(_, client)| client.unauthenticated.len())?;
            let busiest = *busiest;
            table.displace(busiest)?;
        }
        let (id, displaced) = (table.next_id, CancellationToken::new());
        table.next_id += 1;
        table.count += 1;
        let client = table.clients.entry(address).or_default();
        client.count += 1;
        client.unauthenticated.insert(id, displaced.clone());
        Some(ConnectionSlot { connections: Arc::clone(self), address, id, displaced })
    }
}

impl Table {
    /// Frees the slot of the oldest unauthenticated connection from `address`, if there is one.
    fn displace(&mut self, address: IpAddr) -> Option<()> {
        let (id, displaced) = self.clients.get_mut(&address)?.unauthenticated.pop_first()?;
        displaced.cancel();
        self.release(address, id);
        Some(())
    }

    fn release(&mut self, address: IpAddr, id: u64) {
        let Some(client) = self.clients.get_mut(&address) else { return };
        client.unauthenticated.remove(&id);
        client.count -= 1;
        self.count -= 1;
        if client.count == 0 {
            self.clients.remove(&address);
        }
    }
}

impl ConnectionSlot {
    /// Records that the client has presented a valid credential, after which it keeps its slot.
    pub(super) fn mark_authenticated(&self) {
        if let Some(client) = self.connections.0.lock().clients.get_mut(&self.address) {
            client.unauthenticated.remove(&self.id);
        }
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        let mut table = self.connections.0.lock();
        if !self.displaced.is_cancelled() {
            table.release(self.address, self.id);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_are_limited_per_ip() {
        let addresses = Arc::new(Connections::default());
        let (greedy, other) = (IpAddr::from([10, 0, 0, 1]), IpAddr::from([10, 0, 0, 2]));
        let reserved = std::iter::from_fn(|| addresses.reserve(greedy));
        let mut slots: Vec<ConnectionSlot> = reserved.inspect(ConnectionSlot::mark_authenticated).collect();
        assert_eq!(slots.len(), CONNECTIONS_PER_IP_MAX);
        assert!(addresses.reserve(other).is_some());
        slots.pop();
        assert!(addresses.reserve(greedy).is_some());
        slots.clear();
        assert!(addresses.0.lock().clients.is_empty());
    }

    #[test]
    fn a_flood_displaces_only_its_own_connections() {
        for flooders in [1, 2, 200] {
            let connections = Arc::new(Connections::default());
            let reserve =
                |host: usize| connections.reserve(IpAddr::from([10, 0, 0, host as u8])).expect("a slot");
            let (neighbor, handshaking) = (reserve(0), reserve(255));
            neighbor.mark_authenticated();
            let flood: Vec<_> = (0..2 * CONNECTIONS_MAX).map(|n| reserve(n % flooders)).collect();
            let open = flood.iter().filter(|slot| !slot.displaced.is_cancelled()).count();
            assert!(open + 2 <= CONNECTIONS_MAX);
            let kept = [neighbor, handshaking, reserve(0), reserve(254)];
            assert!(kept.iter().all(|slot| !slot.displaced.is_cancelled()));
            drop((flood, kept));
            assert_eq!(connections.0.lock().count, 0);
        }
    }
}
