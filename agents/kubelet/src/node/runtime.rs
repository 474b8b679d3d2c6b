//! What the node says of a runtime that does not answer.

use std::time::Duration;

use k8s_cri::v1::Image;
use tokio::time::Instant;

use crate::cri::{CriError, Readiness};

/// For so long the runtime's last answer holds, as upstream: containers do not notice its restart, and a node that is
/// not ready is tainted.
const SILENCE_MAX: Duration = Duration::from_secs(30);

/// What the runtime said last.
#[derive(Default)]
pub(super) struct LastHeard {
    readiness: Option<(Readiness, Instant)>,
    images: Vec<Image>,
}

impl LastHeard {
    /// Takes in what came of asking, and returns how ready the runtime is, or why it counts as down.
    pub(super) fn note(
        &mut self,
        answer: Result<(Readiness, Vec<Image>), CriError>,
        now: Instant,
    ) -> Result<Readiness, String> {
        match (answer, &self.readiness) {
            (Ok((readiness, images)), _) => {
                *self = LastHeard { readiness: Some((readiness.clone(), now)), images };
                Ok(readiness)
            }
            (Err(_), Some((last, at))) if now < *at + SILENCE_MAX => Ok(last.clone()),
            (Err(error), _) => Err(error.to_string()),
        }
    }

    /// The images that it had.
    pub(super) fn images(&self) -> &[Image] {
        &self.images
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
        assert!(heard.note(Ok((Readiness::default(), vec![Image::default()])), begun).is_ok());
        assert!(heard.note(silence(), begun + SILENCE_MAX / 2).is_ok());
        assert_eq!(heard.images().len(), 1);
        assert!(heard.note(silence(), begun + SILENCE_MAX).is_err());
    }
}
