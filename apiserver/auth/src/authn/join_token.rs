//! Join tokens for new workers and masters: `xebec1.<CA hash>.<id>.<secret>`. The hash pins the cluster CA,
//! so that the first connection can authenticate the server, like kubeadm's `--discovery-token-ca-cert-hash`.

use hex::FromHex;
use sha2::{Digest, Sha256};

use crate::authn::bootstrap_token::BootstrapToken;

const PREFIX: &str = "xebec1";

/// A bootstrap token together with the SHA-256 of the cluster CA's certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoinToken {
    /// SHA-256 of the CA certificate's DER.
    pub ca_sha256: [u8; 32],
    /// The credential of the joining node.
    pub token: BootstrapToken,
}

/// A join token error.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum JoinTokenError {
    /// The token is malformed.
    #[error(
        "invalid join token: {reason}; expected xebec1.<64 hex digits>.<6 characters>.<16 characters>. \
         Copy the whole token that the cluster printed"
    )]
    Malformed {
        /// The problem with the token.
        reason: String,
    },
    /// The server's CA does not match the pinned hash.
    #[error(
        "the server's CA certificate has SHA-256 {found}, but the token expects {expected}: the token belongs to \
         another cluster, or the connection is being intercepted"
    )]
    WrongCa {
        /// The hash in the token.
        expected: String,
        /// The hash of the CA certificate that the server presented.
        found: String,
    },
}

impl JoinToken {
    /// Creates a join token for the cluster with this DER-encoded CA certificate.
    pub fn new(ca_der: &[u8], token: BootstrapToken) -> Self {
        Self { ca_sha256: sha256(ca_der), token }
    }

    /// Checks the DER-encoded CA certificate that the server presented against the pinned hash.
    pub fn check_ca(&self, ca_der: &[u8]) -> Result<(), JoinTokenError> {
        let found = sha256(ca_der);
        if found == self.ca_sha256 {
            return Ok(());
        }
        Err(JoinTokenError::WrongCa { expected: hex::encode(self.ca_sha256), found: hex::encode(found) })
    }
}

impl std::fmt::Display for JoinToken {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{PREFIX}.{}.{}", hex::encode(self.ca_sha256), self.token)
    }
}

impl std::str::FromStr for JoinToken {
    type Err = JoinTokenError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let malformed = |reason: &str| JoinTokenError::Malformed { reason: reason.to_owned() };
        let parts: Vec<&str> = text.trim().split('.').collect();
        let [prefix, hash, id, secret] = parts[..] else {
            return Err(JoinTokenError::Malformed {
                reason: format!("it has {} parts instead of 4", parts.len()),
            });
        };
        if prefix != PREFIX {
            return Err(malformed("it does not begin with xebec1"));
        }
        let ca_sha256 =
            <[u8; 32]>::from_hex(hash).map_err(|_| malformed("its second part is not 64 hex digits"))?;
        let token = BootstrapToken::new(id, secret)
            .ok_or_else(|| malformed("its last two parts are not 6 and 16 lowercase letters or digits"))?;
        Ok(Self { ca_sha256, token })
    }
}

fn sha256(bytes: &[u8]) -> [u8; 32] {
    Sha256::digest(bytes).into()
}
