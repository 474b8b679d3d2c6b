//! The read path: a consistency barrier ([`linearizable`]) followed by a read of the local state ([`local`]).

pub(crate) mod confirmation;
pub(crate) mod linearizable;
pub(crate) mod local;
