//! Connection limits. At a limit, a new connection displaces one that has not authenticated, so that clients
//! without credentials cannot lock out those that have them. There is no upstream counterpart.
//!
//! A server that has authenticated a client says so in one of three ways, by how far it trusts the client:
//! - [`ConnectionSlot::mark_authenticated`] for a tenant, which can be displaced in turn if it has too many.
//! - [`ConnectionSlot::keep`] for a client that is never displaced, and may fill the shared slots.
//! - [`ConnectionSlot::promote`] for nodes and administrators. They have slots of their own, so that a large cluster
//!   does not need a limit that tenants could fill.

use std::collections::{BTreeSet, HashMap};
use std::hash::Hash;
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

/// Numbers of concurrent connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConnectionLimits {
    /// The slots in which every connection starts.
    pub shared: usize,
    /// The shared slots that one IP address may have.
    pub per_address: usize,
    /// The further slots for [`ConnectionSlot::promote`].
    pub reserved: usize,
}

impl ConnectionLimits {
    /// Allows `shared` connections, from any addresses.
    pub const fn new(shared: usize) -> ConnectionLimits {
        ConnectionLimits { shared, per_address: shared, reserved: 0 }
    }
}

/// The open connections.
#[derive(Debug)]
pub struct Connections {
    limits: ConnectionLimits,
    table: Mutex<Table>,
}

#[derive(Debug, Default)]
struct Table {
    open: HashMap<u64, Connection>,
    per_address: HashMap<IpAddr, usize>,
    unauthenticated: Groups<IpAddr>,
    authenticated: Groups<String>,
    /// Connections that count against no other limit, and their owners.
    reserved: Groups<String>,
    reserved_owners: HashMap<u64, String>,
    next_id: u64,
}

#[derive(Debug)]
struct Connection {
    address: IpAddr,
    tenant: Option<String>,
    displaced: CancellationToken,
}

/// Connection IDs, which are in order of age, by owner.
#[derive(Debug)]
struct Groups<K> {
    groups: HashMap<K, BTreeSet<u64>>,
    count: usize,
}

impl<K> Default for Groups<K> {
    fn default() -> Self {
        Groups { groups: HashMap::new(), count: 0 }
    }
}

impl<K: Eq + Hash> Groups<K> {
    fn insert(&mut self, owner: K, id: u64) {
        self.groups.entry(owner).or_default().insert(id);
        self.count += 1;
    }

    fn remove(&mut self, owner: &K, id: u64) {
        let Some(group) = self.groups.get_mut(owner) else { return };
        self.count -= usize::from(group.remove(&id));
        if group.is_empty() {
            self.groups.remove(owner);
        }
    }

    fn largest(&self) -> Option<&BTreeSet<u64>> {
        self.groups.values().max_by_key(|group| group.len())
    }
}

/// Guard that counts one connection against the limits.
#[derive(Debug)]
pub struct ConnectionSlot {
    connections: Arc<Connections>,
    id: u64,
    /// Canceled when the slot has been given to another connection. This one must then close.
    pub(super) displaced: CancellationToken,
}

impl Connections {
    /// Creates an empty table.
    pub fn new(limits: ConnectionLimits) -> Arc<Connections> {
        Arc::new(Connections { limits, table: Mutex::default() })
    }

    /// Returns how many connections to accept before other tasks run. A busy server that took one at a time would leave
    /// the kernel's queue full, and that drops the connections of all hosts alike. A batch is a small part of the slots,
    /// so that a client can authenticate before it is displaced.
    pub(super) fn accept_batch(&self) -> usize {
        (self.limits.per_address / 64).clamp(1, 64)
    }

    /// Reserves a slot for `address`, or returns `None` if its authenticated connections have reached the limit.
    pub(super) fn reserve(self: &Arc<Self>, address: IpAddr) -> Option<ConnectionSlot> {
        let mut table = self.table.lock();
        if table.per_address.get(&address).is_some_and(|count| *count >= self.limits.per_address) {
            let oldest = *table.unauthenticated.groups.get(&address)?.first()?;
            table.close(oldest);
        } else if table.open.len() >= self.limits.shared {
            // A flood displaces its own connections, not those of a client that is about to authenticate.
            let oldest = *table.unauthenticated.largest()?.first()?;
            table.close(oldest);
        }
        let (id, displaced) = (table.next_id, CancellationToken::new());
        table.next_id += 1;
        *table.per_address.entry(address).or_default() += 1;
        table.unauthenticated.insert(address, id);
        table.open.insert(id, Connection { address, tenant: None, displaced: displaced.clone() });
        Some(ConnectionSlot { connections: Arc::clone(self), id, displaced })
    }
}

impl Table {
    /// Frees a slot and makes its connection close.
    fn close(&mut self, id: u64) {
        if let Some(displaced) = self.release(id) {
            displaced.cancel();
        }
    }

    /// Frees a slot and returns the token that closes its connection.
    fn release(&mut self, id: u64) -> Option<CancellationToken> {
        let Connection { address, tenant, displaced } = self.open.remove(&id)?;
        match tenant {
            Some(tenant) => self.authenticated.remove(&tenant, id),
            None => self.unauthenticated.remove(&address, id),
        }
        if let Some(count) = self.per_address.remove(&address).filter(|count| *count > 1) {
            self.per_address.insert(address, count - 1);
        }
        Some(displaced)
    }
}

impl ConnectionSlot {
    /// Exempts the connection from displacement.
    pub fn keep(&self) {
        let mut table = self.connections.table.lock();
        if let Some(address) = table.open.get(&self.id).map(|open| open.address) {
            table.unauthenticated.remove(&address, self.id);
        }
    }

    /// Moves the connection to a reserved slot, unless there is none or `owner` has `owner_max` already.
    pub fn promote(&self, owner: &str, owner_max: usize) {
        let mut table = self.connections.table.lock();
        let is_allowed = table.reserved.count < self.connections.limits.reserved
            && table.reserved.groups.get(owner).map_or(0, BTreeSet::len) < owner_max;
        if is_allowed && table.release(self.id).is_some() {
            table.reserved.insert(owner.to_owned(), self.id);
            table.reserved_owners.insert(self.id, owner.to_owned());
        }
    }

    /// Records that the client has presented a valid credential of `tenant`. A tenant may have half of the slots,
    /// which leaves some to others behind the same address, and all tenants together seven eighths.
    pub fn mark_authenticated(&self, tenant: &str) {
        let (limit, mut table) = (self.connections.limits.shared, self.connections.table.lock());
        let Some(connection) = table.open.get_mut(&self.id).filter(|open| open.tenant.is_none()) else {
            return;
        };
        connection.tenant = Some(tenant.to_owned());
        let address = connection.address;
        table.unauthenticated.remove(&address, self.id);
        table.authenticated.insert(tenant.to_owned(), self.id);
        let tenants = &table.authenticated;
        let over_share = tenants.groups.get(tenant).filter(|own| own.len() > limit / 2);
        let excess = over_share.or_else(|| (tenants.count > limit / 8 * 7).then(|| tenants.largest())?);
        if let Some(oldest) = excess.and_then(BTreeSet::first).copied() {
            table.close(oldest);
        }
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        let mut table = self.connections.table.lock();
        match table.reserved_owners.remove(&self.id) {
            Some(owner) => table.reserved.remove(&owner, self.id),
            None => table.close(self.id),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CONNECTIONS_MAX: usize = 4096;

    /// Returns a table with the proportions of the API server's.
    fn table(shared: usize, reserved: usize) -> Arc<Connections> {
        Connections::new(ConnectionLimits { shared, per_address: shared / 4 * 3, reserved })
    }

    #[test]
    fn kept_connections_are_never_displaced() {
        let (connections, address) =
            (Connections::new(ConnectionLimits::new(2)), IpAddr::from([10, 0, 0, 1]));
        let kept = connections.reserve(address).expect("a slot");
        kept.keep();
        let [idle, last] = [(); 2].map(|()| connections.reserve(address).expect("a slot"));
        assert!(idle.displaced.is_cancelled() && !kept.displaced.is_cancelled());
        last.keep();
        assert!(connections.reserve(address).is_none());
        drop(kept);
        assert!(connections.reserve(address).is_some());
    }

    #[test]
    fn five_thousand_nodes_take_no_slots_from_tenants() {
        let (connections, address) = (table(CONNECTIONS_MAX, 7712), IpAddr::from([10, 0, 0, 1]));
        let connect = |node: usize| {
            let slot = connections.reserve(address).expect("a slot");
            slot.promote(&node.to_string(), 1);
            slot
        };
        let mut slots: Vec<ConnectionSlot> = (0..5000).chain([0]).map(connect).collect();
        assert!(slots.iter().all(|slot| !slot.displaced.is_cancelled()));
        assert_eq!(
            connections.table.lock().open.len(),
            1,
            "only the second connection of a node is an ordinary one"
        );
        slots.clear();
        assert_eq!(connections.table.lock().reserved.count, 0);
    }

    #[test]
    fn connections_are_limited_per_ip() {
        let addresses = table(CONNECTIONS_MAX, 0);
        let (greedy, other) = (IpAddr::from([10, 0, 0, 1]), IpAddr::from([10, 0, 0, 2]));
        let reserved = std::iter::from_fn(|| addresses.reserve(greedy));
        let mut slots: Vec<ConnectionSlot> =
            reserved.inspect(|slot| slot.mark_authenticated(&slot.id.to_string())).collect();
        assert_eq!(slots.len(), CONNECTIONS_MAX / 4 * 3);
        assert!(addresses.reserve(other).is_some());
        slots.pop();
        assert!(addresses.reserve(greedy).is_some());
        slots.clear();
        assert!(addresses.table.lock().per_address.is_empty());
    }

    #[test]
    fn authenticated_floods_leave_slots_and_descriptors_to_others() {
        for (hosts, tenants) in [(1, 1), (2, 1), (2, 2), (50, 9)] {
            let connections = table(256, 0);
            let connect = |host: usize, tenant: &str| {
                let slot = connections.reserve(IpAddr::from([10, 0, 0, host as u8])).expect("a slot");
                slot.mark_authenticated(tenant);
                slot
            };
            let before = connect(0, "other");
            let flood: Vec<_> = (0..2000).map(|n| connect(n % hosts, &(n % tenants).to_string())).collect();
            assert!(flood.iter().filter(|slot| !slot.displaced.is_cancelled()).count() < 256);
            let kept = [before, connect(0, "other"), connect(255, "third")];
            assert!(kept.iter().all(|slot| !slot.displaced.is_cancelled()));
        }
    }

    #[test]
    fn a_flood_displaces_only_its_own_connections() {
        for flooders in [1, 2, 200] {
            let connections = table(CONNECTIONS_MAX, 0);
            let reserve =
                |host: usize| connections.reserve(IpAddr::from([10, 0, 0, host as u8])).expect("a slot");
            let (neighbor, handshaking) = (reserve(0), reserve(255));
            neighbor.mark_authenticated("neighbor");
            let flood: Vec<_> = (0..2 * CONNECTIONS_MAX).map(|n| reserve(n % flooders)).collect();
            let open = flood.iter().filter(|slot| !slot.displaced.is_cancelled()).count();
            assert!(open + 2 <= CONNECTIONS_MAX);
            let kept = [neighbor, handshaking, reserve(0), reserve(254)];
            assert!(kept.iter().all(|slot| !slot.displaced.is_cancelled()));
            drop((flood, kept));
            assert_eq!(connections.table.lock().open.len(), 0);
        }
    }
}
