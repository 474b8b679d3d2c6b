//! Newtypes for revisions, terms, log indexes and IDs.

use std::fmt;

use serde::{Deserialize, Serialize};

macro_rules! id {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(
            Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
        )]
        pub struct $name(pub u64);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(&self.0, f)
            }
        }
    };
}

id!(
    /// The sequence number of a committed transaction that changed at least one key. As in etcd, the empty
    /// store is at revision 1 and the first write creates revision 2. The Kubernetes API exposes it as
    /// `resourceVersion`.
    Revision
);
id!(
    /// A Raft term. Each term has at most one leader.
    Term
);
id!(
    /// The position of an entry in the Raft log, starting at 1.
    LogIndex
);
id!(
    /// The ID of a member (a Raft peer). It is never reused after the member is removed, wiped or found
    /// corrupt.
    MemberId
);
id!(
    /// The ID of a store lease. Keys attached to a lease are deleted when it expires. 0 means no lease.
    StoreLeaseId
);

impl Revision {
    /// The revision of a store that has never been written to.
    pub const EMPTY: Revision = Revision(1);

    /// Returns the next revision.
    #[must_use]
    pub fn next(self) -> Revision {
        Revision(self.0 + 1)
    }
}
