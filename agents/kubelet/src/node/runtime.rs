//! What the node says of a runtime that does not answer.

use std::time::Duration;

use tokio::time::Instant;

use crate::cri::{CriError, Readiness};

/// For so long the runtime's last answer holds, as upstream: containers do not notice its restart, and a node that is
/// not ready is tainted.
const SILENCE_MAX: Duration = Duration::from_secs(30);

/// What the runtime said last, and when.
#[derive(Default)]
pub(super) struct LastHeard(Option<(Readiness, Instant)>);

impl LastHeard {
    /// Takes in what came of asking, and returns how ready the runtime is, or why it counts as down.
    pub(super) fn note(
        &mut self,
        answer: Result<Readiness, CriError>,
        now: Instant,
    ) -> Result<Readiness, String> {
        match (answer, &self.0) {
            (Ok(readiness), _) => Ok(self.0.insert((readiness, now)).0.clone()),
            (Err(_), Some((last, at))) if now < *at + SILENCE_MAX => Ok(last.clone()),
            (Err(error), _) => Err(error.to_string()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_runtime_is_down_until_it_answers_and_after_a_long_silence() {
        let (mut heard, begun) = (LastHeard::default(), Instant::now());
        let silence = || Err(tonic::Status::unavailable("gone").into());
        assert!(heard.note(silence(), begun).is_err());
        assert!(heard.note(Ok(Readiness::default()), begun).is_ok());
        assert!(heard.note(silence(), begun + SILENCE_MAX / 2).is_ok());
        assert!(heard.note(silence(), begun + SILENCE_MAX).is_err());
    }
}
