//! The write path.
//!
//! [`propose`] assigns a proposal ID and forwards to the leader if necessary. The leader checks the [`quota`]
//! and appends proposals in batches ([`batching`]). Apply drops duplicates with
//! [`crate::storage::proposal_dedup`].

pub(crate) mod appended;
pub(crate) mod batching;
pub(crate) mod forwarded;
pub(crate) mod propose;
pub(crate) mod quota;
pub(crate) mod stall;
