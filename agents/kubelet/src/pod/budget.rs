//! Limits on data that is derived from a pod spec. References let a small spec describe data of any size, and
//! the kubelet builds it outside the pod's cgroup.

use crate::pod::error::ResolveError;

/// The number of bytes that may still be produced for one purpose.
#[derive(Debug)]
pub(crate) struct Budget {
    what: &'static str,
    limit: usize,
    spent: usize,
}

impl Budget {
    /// Creates a budget of `limit` bytes. `what` names the data in errors.
    pub(crate) fn new(what: &'static str, limit: usize) -> Budget {
        Budget { what, limit, spent: 0 }
    }

    /// Accounts for `bytes`, or fails if they exceed the limit.
    pub(crate) fn spend(&mut self, bytes: usize) -> Result<(), ResolveError> {
        self.spent = self.spent.saturating_add(bytes);
        if self.spent <= self.limit {
            return Ok(());
        }
        Err(ResolveError::TooLarge { what: self.what, limit: self.limit })
    }
}
