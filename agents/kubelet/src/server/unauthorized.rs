//! Bounds the connections of clients that have not proved to be authorized.
//!
//! They never make another client wait: when there are too many, the address that has the most loses its oldest.

use std::collections::HashMap;
use std::net::IpAddr;

use tokio_util::sync::CancellationToken;

/// The maximum number of connections that are in the TLS handshake or belong to an unauthorized client.
pub(crate) const UNAUTHORIZED_MAX: usize = 256;

/// The tracked connections, oldest first.
#[derive(Default)]
pub(crate) struct Unauthorized(Vec<(IpAddr, CancellationToken)>);

impl Unauthorized {
    /// Tracks a new connection, which must close if the token is cancelled. The connection cancels the token
    /// itself to give up its place.
    pub(crate) fn admit(&mut self, peer: IpAddr) -> CancellationToken {
        self.0.retain(|(_, place)| !place.is_cancelled());
        if self.0.len() >= UNAUTHORIZED_MAX {
            let mut counts: HashMap<IpAddr, usize> = HashMap::new();
            self.0.iter().for_each(|(address, _)| *counts.entry(*address).or_default() += 1);
            let most = counts.values().max();
            if let Some((_, oldest)) = self.0.iter().find(|(address, _)| counts.get(address) == most) {
                oldest.cancel();
            }
        }
        let place = CancellationToken::new();
        self.0.push((peer, place.clone()));
        place
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flood_displaces_only_its_own_connections() {
        let mut connections = Unauthorized::default();
        let master = connections.admit([10, 0, 0, 1].into());
        let flood: Vec<_> =
            (0..2 * UNAUTHORIZED_MAX).map(|_| connections.admit([10, 0, 0, 2].into())).collect();
        assert!(!master.is_cancelled());
        assert_eq!(flood.iter().filter(|place| !place.is_cancelled()).count(), UNAUTHORIZED_MAX - 1);
    }
}
