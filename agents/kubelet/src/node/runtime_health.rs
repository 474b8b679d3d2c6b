//! Container runtime health for the node's `Ready` condition, as in upstream's `pkg/kubelet/runtime.go`.

use std::time::Duration;

use tokio::time::Instant;

use crate::cri::{CriError, Readiness};

/// Time for which the last successful check remains valid, as upstream. A containerd restart does not affect
/// running containers and should not get the node tainted as not ready.
const STALE_AFTER: Duration = Duration::from_secs(30);

/// Result and time of the last successful runtime status check.
#[derive(Default)]
pub(super) struct RuntimeHealth(Option<(Readiness, Instant)>);

impl RuntimeHealth {
    /// Records the result of a check. Returns the runtime's readiness, or the error if it is considered down.
    pub(super) fn record(
        &mut self,
        result: Result<Readiness, CriError>,
        now: Instant,
    ) -> Result<Readiness, CriError> {
        match (result, &self.0) {
            (Ok(readiness), _) => Ok(self.0.insert((readiness, now)).0.clone()),
            (Err(_), Some((last, at))) if now < *at + STALE_AFTER => Ok(last.clone()),
            (Err(error), _) => Err(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runtime_is_down_before_first_response_and_after_timeout() {
        let (mut health, start) = (RuntimeHealth::default(), Instant::now());
        let unavailable = || Err(tonic::Status::unavailable("gone").into());
        assert!(health.record(unavailable(), start).is_err());
        assert!(health.record(Ok(Readiness::default()), start).is_ok());
        assert!(health.record(unavailable(), start + STALE_AFTER / 2).is_ok());
        assert!(health.record(unavailable(), start + STALE_AFTER).is_err());
    }
}
