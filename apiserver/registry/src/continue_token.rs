//! Continue tokens for paginated lists (KEP-365): base64url-encoded JSON, opaque to clients. The upstream
//! counterpart is `k8s.io/apiserver/pkg/storage/continue.go`.

use apimachinery::ApiError;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use store_api::Revision;

/// Lifetime of a paginated list in seconds, regardless of how long the store retains its revision. Upstream
/// compacts every five minutes, and clients expect tokens to expire accordingly.
const LIST_SECONDS: i64 = 300;

/// The position at which a paginated list resumes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ContinueToken {
    /// Revision shared by all pages, or `None` for an inconsistent continuation from the latest revision
    /// after the original token expired.
    pub(crate) revision: Option<Revision>,
    /// Expiry as a Unix time. An inconsistent continuation has none.
    pub(crate) until: Option<i64>,
    /// First key of the next page, relative to the collection prefix.
    pub(crate) start: String,
    /// Number of objects from `start` on, if the first page has counted them. It is only reported to the client.
    pub(crate) remaining: Option<u64>,
}

#[derive(Serialize, Deserialize)]
struct Wire {
    #[serde(rename = "v")]
    version: String,
    rv: i64,
    until: Option<i64>,
    start: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    remaining: Option<u64>,
}

const VERSION: &str = "meta.k8s.io/v1";

/// Returns the expiry of a list that starts at `now`, as a Unix time.
pub(crate) fn list_expiry(now: Timestamp) -> i64 {
    now.as_second() + LIST_SECONDS
}

impl ContinueToken {
    /// Returns whether the token has expired.
    pub(crate) fn is_expired(&self, now: Timestamp) -> bool {
        self.until.is_some_and(|until| until <= now.as_second())
    }

    /// Returns a 410 error carrying a token that resumes at the same key from the latest revision.
    pub(crate) fn expired(&self) -> ApiError {
        let inconsistent =
            ContinueToken { revision: None, until: None, start: self.start.clone(), remaining: None };
        ApiError::expired_continue(Some(&inconsistent.encode()))
    }

    /// Encodes the token.
    pub(crate) fn encode(&self) -> String {
        let rv = self.revision.map_or(-1, |revision| i64::try_from(revision.0).unwrap_or(i64::MAX));
        let wire = Wire {
            version: VERSION.to_owned(),
            rv,
            until: self.until,
            start: self.start.clone(),
            remaining: self.remaining,
        };
        URL_SAFE_NO_PAD.encode(serde_json::to_vec(&wire).expect("invariant: the token serializes"))
    }

    /// Decodes a token received from a client.
    pub(crate) fn decode(text: &str) -> Result<ContinueToken, ApiError> {
        let invalid = |reason: String| ApiError::bad_request(format!("continue key is not valid: {reason}"));
        let bytes =
            URL_SAFE_NO_PAD.decode(text.trim_end_matches('=')).map_err(|error| invalid(error.to_string()))?;
        let wire: Wire = serde_json::from_slice(&bytes).map_err(|error| invalid(error.to_string()))?;
        if wire.version != VERSION {
            return Err(invalid(format!(
                "server does not recognize this encoded version {:?}",
                wire.version
            )));
        }
        let revision = match u64::try_from(wire.rv) {
            Ok(0) => {
                return Err(invalid(
                    "incorrect encoded start resourceVersion (version meta.k8s.io/v1)".into(),
                ));
            }
            Ok(revision) => Some(Revision(revision)),
            Err(_) => None,
        };
        if wire.start.is_empty() {
            return Err(invalid("encoded start key empty (version meta.k8s.io/v1)".into()));
        }
        Ok(ContinueToken { revision, until: wire.until, start: wire.start, remaining: wire.remaining })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_round_trip_and_invalid_ones_are_rejected() {
        for (revision, until) in [(Some(Revision(12)), Some(300)), (None, None)] {
            let token = ContinueToken { revision, until, start: "ns/a\0".into(), remaining: Some(3) };
            assert_eq!(ContinueToken::decode(&token.encode()), Ok(token));
        }
        for text in ["garbage", "", "e30"] {
            assert_eq!(ContinueToken::decode(text).map_err(|error| error.code), Err(400), "{text:?}");
        }
    }

    #[test]
    fn expired_token_yields_an_inconsistent_continue_token() {
        let at = |second| Timestamp::from_second(second).expect("a time");
        let revision = Some(Revision(12));
        let token = ContinueToken {
            revision,
            until: Some(list_expiry(at(0))),
            start: "ns/a".into(),
            remaining: None,
        };
        assert_eq!((token.is_expired(at(299)), token.is_expired(at(300))), (false, true));
        let expired = token.expired();
        let text = expired.continue_token.as_deref().expect("a token");
        let inconsistent = ContinueToken::decode(text).expect("a token");
        assert_eq!((expired.code, inconsistent.revision), (410, None));
        assert!(!inconsistent.is_expired(at(300)));
    }
}
