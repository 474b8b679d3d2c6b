//! Pod workers: one task per pod that drives it to its desired state, and the sync loop that starts and wakes
//! them.

mod background_pull;
pub(crate) mod sync_loop;
pub(crate) mod worker;
