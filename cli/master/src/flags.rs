//! The flag groups that only a master has.

pub(crate) mod identity;
pub(crate) mod limits;
