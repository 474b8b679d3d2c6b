//! Bootstrap tokens: `<id>.<secret>` credentials for joining a node, stored as Secrets in `kube-system`. The
//! upstream counterpart is `plugin/pkg/auth/authenticator/token/bootstrap`.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;
use serde_json::{Value, json};

use crate::authn::lookup::{LookupError, ObjectLookup};
use crate::user::{BOOTSTRAPPERS, UserInfo};

const ID_LEN: usize = 6;
const SECRET_LEN: usize = 16;
const SECRET_TYPE: &str = "bootstrap.kubernetes.io/token";
const NAMESPACE: &str = "kube-system";

/// A bootstrap token.
#[derive(Clone, PartialEq, Eq)]
pub struct BootstrapToken {
    /// The public ID: six lowercase letters or digits.
    pub id: String,
    /// The secret: sixteen lowercase letters or digits.
    pub secret: String,
}

/// A bootstrap token error. Messages include the ID but never the secret.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BootstrapTokenError {
    /// The token is not of the form `<id>.<secret>`.
    #[error(
        "invalid bootstrap token: expected <id>.<secret> with 6 and 16 lowercase letters or digits, got {found}"
    )]
    Malformed {
        /// A description of the input that does not reveal it.
        found: String,
    },
    /// No Secret exists for this ID.
    #[error(
        "bootstrap token {id:?} not found: it was deleted or belongs to another cluster; create a new token"
    )]
    Unknown {
        /// The token's ID.
        id: String,
    },
    /// The secret does not match.
    #[error("invalid secret for bootstrap token {id:?}: copy the whole token again")]
    WrongSecret {
        /// The token's ID.
        id: String,
    },
    /// The token has expired.
    #[error("bootstrap token {id:?} expired at {expiration}: create a new token")]
    Expired {
        /// The token's ID.
        id: String,
        /// The expiration time.
        expiration: String,
    },
    /// The Secret does not enable authentication.
    #[error(
        "bootstrap token {id:?} may not be used for authentication: usage-bootstrap-authentication is not \"true\""
    )]
    NotForAuthentication {
        /// The token's ID.
        id: String,
    },
    /// The Secret is malformed.
    #[error("invalid Secret kube-system/bootstrap-token-{id}: {reason}")]
    BadSecret {
        /// The token's ID.
        id: String,
        /// The problem with the Secret.
        reason: String,
    },
    /// The Secret could not be read from the store.
    #[error("failed to look up the bootstrap token")]
    Lookup(#[source] LookupError),
}

impl std::fmt::Debug for BootstrapToken {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("BootstrapToken").field("id", &self.id).finish_non_exhaustive()
    }
}

impl std::fmt::Display for BootstrapToken {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}.{}", self.id, self.secret)
    }
}

impl std::str::FromStr for BootstrapToken {
    type Err = BootstrapTokenError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        BootstrapToken::recognize(text).ok_or_else(|| {
            let lengths: Vec<String> = text.split('.').map(|part| part.len().to_string()).collect();
            let has_invalid_chars = text.chars().any(|c| !is_token_char(c) && c != '.');
            let other = if has_invalid_chars { ", including invalid characters" } else { "" };
            BootstrapTokenError::Malformed {
                found: format!("parts of {} characters{other}", lengths.join(" and ")),
            }
        })
    }
}

impl BootstrapToken {
    /// Creates a token from its parts. Returns `None` if either is malformed.
    pub fn new(id: &str, secret: &str) -> Option<Self> {
        let fits = |part: &str, len: usize| part.len() == len && part.chars().all(is_token_char);
        (fits(id, ID_LEN) && fits(secret, SECRET_LEN))
            .then(|| BootstrapToken { id: id.to_owned(), secret: secret.to_owned() })
    }

    /// Parses `text` if it has the form of a bootstrap token.
    pub fn recognize(text: &str) -> Option<Self> {
        let (id, secret) = text.split_once('.')?;
        Self::new(id, secret)
    }

    /// Returns the name of the Secret that stores the token.
    pub fn secret_name(&self) -> String {
        format!("bootstrap-token-{}", self.id)
    }

    /// Returns the Secret that stores the token.
    pub fn to_secret(&self, expiration: Option<Timestamp>, description: &str) -> Value {
        let mut data = json!({
            "token-id": STANDARD.encode(&self.id),
            "token-secret": STANDARD.encode(&self.secret),
            "usage-bootstrap-authentication": STANDARD.encode("true"),
            "usage-bootstrap-signing": STANDARD.encode("true"),
            "description": STANDARD.encode(description),
        });
        if let Some(at) = expiration {
            data["expiration"] = json!(STANDARD.encode(whole_seconds(at)));
        }
        json!({
            "apiVersion": "v1",
            "kind": "Secret",
            "metadata": {"name": self.secret_name(), "namespace": NAMESPACE},
            "type": SECRET_TYPE,
            "data": data,
        })
    }
}

/// Looks up the token's Secret and validates the token against it.
pub(crate) async fn authenticate(
    token: &BootstrapToken,
    lookup: &dyn ObjectLookup,
    now: Timestamp,
) -> Result<UserInfo, BootstrapTokenError> {
    let secret = lookup
        .lookup("", "secrets", NAMESPACE, &token.secret_name())
        .await
        .map_err(BootstrapTokenError::Lookup)?;
    evaluate(token, secret.as_deref(), now)
}

/// Validates a token against the Secret stored under its name.
pub(crate) fn evaluate(
    token: &BootstrapToken,
    secret: Option<&Value>,
    now: Timestamp,
) -> Result<UserInfo, BootstrapTokenError> {
    let id = token.id.clone();
    let Some(secret) = secret.filter(|s| s["metadata"]["deletionTimestamp"].is_null()) else {
        return Err(BootstrapTokenError::Unknown { id });
    };
    if secret["type"] != SECRET_TYPE {
        let reason = format!("type is not {SECRET_TYPE}");
        return Err(BootstrapTokenError::BadSecret { id, reason });
    }
    if data(secret, "token-id").as_deref() != Some(token.id.as_str()) {
        return Err(BootstrapTokenError::BadSecret {
            id,
            reason: "token-id does not match the Secret's name".to_owned(),
        });
    }
    let stored = data(secret, "token-secret").unwrap_or_default();
    if stored.is_empty() || !equal_in_constant_time(stored.as_bytes(), token.secret.as_bytes()) {
        return Err(BootstrapTokenError::WrongSecret { id });
    }
    if let Some(expiration) = data(secret, "expiration").filter(|e| !e.is_empty()) {
        let at: Timestamp = expiration.parse().map_err(|_| BootstrapTokenError::BadSecret {
            id: id.clone(),
            reason: format!("expiration {expiration:?} is not an RFC 3339 time"),
        })?;
        if now >= at {
            return Err(BootstrapTokenError::Expired { id, expiration });
        }
    }
    if data(secret, "usage-bootstrap-authentication").as_deref() != Some("true") {
        return Err(BootstrapTokenError::NotForAuthentication { id });
    }
    let mut groups = vec![BOOTSTRAPPERS.to_owned()];
    for group in data(secret, "auth-extra-groups").unwrap_or_default().split(',').filter(|g| !g.is_empty()) {
        if !is_bootstrap_group(group) {
            let reason = format!("extra group {group:?} does not start with system:bootstrappers:");
            return Err(BootstrapTokenError::BadSecret { id, reason });
        }
        groups.push(group.to_owned());
    }
    Ok(UserInfo::new(format!("system:bootstrap:{id}"), groups))
}

/// Formats a time as RFC 3339 without fractional seconds, as other tools expect.
fn whole_seconds(at: Timestamp) -> String {
    Timestamp::from_second(at.as_second()).unwrap_or(at).to_string()
}

fn is_token_char(c: char) -> bool {
    c.is_ascii_lowercase() || c.is_ascii_digit()
}

fn is_bootstrap_group(group: &str) -> bool {
    let Some(suffix) = group.strip_prefix("system:bootstrappers:") else { return false };
    suffix.len() <= 63
        && suffix.starts_with(is_token_char)
        && suffix.ends_with(is_token_char)
        && suffix.chars().all(|c| is_token_char(c) || matches!(c, ':' | '-'))
}

fn data(secret: &Value, key: &str) -> Option<String> {
    String::from_utf8(STANDARD.decode(secret["data"][key].as_str()?).ok()?).ok()
}

/// Compares two byte strings in a time that does not depend on where they differ.
fn equal_in_constant_time(a: &[u8], b: &[u8]) -> bool {
    a.len() == b.len() && a.iter().zip(b).fold(0u8, |acc, (x, y)| acc | (x ^ y)) == 0
}
