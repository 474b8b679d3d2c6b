//! Password hashing and auth tokens. The counterpart is etcd's `auth.TokenProvider`.
//!
//! A token contains the user name and its issue time, and is signed with a replicated key so that every
//! member accepts it. It becomes invalid when the key or the user's password changes, or when it has been
//! idle for longer than its TTL. Each member tracks idle time separately.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use aws_lc_rs::{hmac, rand};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bcrypt::Version;
use bytes::Bytes;
use parking_lot::Mutex;

use crate::auth::state::AuthState;
use crate::errors::{self, EtcdError};

/// The default of etcd's `--bcrypt-cost`.
const BCRYPT_COST: u32 = 10;
/// bcrypt would silently truncate longer passwords.
const PASSWORD_BYTES_MAX: usize = 72;
/// Maximum number of tokens whose last use is tracked. Beyond it, the least recently used one is evicted.
const TRACKED_TOKENS_MAX: usize = 4096;

/// Returns `N` cryptographically secure random bytes.
pub(crate) fn random<const N: usize>() -> Bytes {
    let mut bytes = [0; N];
    rand::fill(&mut bytes).expect("invariant: the system RNG is available");
    Bytes::copy_from_slice(&bytes)
}

/// Hashes a password with bcrypt, as etcd does, so that users can migrate in both directions. Deliberately
/// takes tens of milliseconds.
pub(crate) fn hash_password(password: &str) -> Result<Bytes, EtcdError> {
    if password.len() > PASSWORD_BYTES_MAX {
        return Err(errors::PASSWORD_TOO_LONG);
    }
    let hash = bcrypt::hash_with_result(password, BCRYPT_COST)
        .expect("invariant: the cost is valid and the system RNG is available");
    Ok(Bytes::from(hash.format_for_version(Version::TwoA)))
}

/// Returns whether `password` matches the stored hash. As slow as [`hash_password`].
pub(crate) fn verify_password(password: &str, stored: &[u8]) -> bool {
    std::str::from_utf8(stored).is_ok_and(|stored| matches!(bcrypt::verify(password, stored), Ok(true)))
}

/// Issues and verifies tokens.
#[derive(Debug)]
pub(crate) struct Tokens {
    ttl: Duration,
    /// The last use of each token on this member, in seconds since the Unix epoch.
    last_used: Mutex<BTreeMap<String, u64>>,
}

impl Tokens {
    pub(crate) fn new(ttl: Duration) -> Tokens {
        Tokens { ttl, last_used: Mutex::default() }
    }

    /// Issues a token for `user`.
    pub(crate) fn issue(&self, state: &AuthState, user: &str) -> String {
        let body =
            format!("{}.{}.{}", URL_SAFE_NO_PAD.encode(user), now(), URL_SAFE_NO_PAD.encode(random::<8>()));
        let signature = hmac::sign(&key(state), &signed(&body, state, user));
        format!("{body}.{}", URL_SAFE_NO_PAD.encode(signature))
    }

    /// Verifies a token and returns its user, or `None` if it is invalid or expired.
    pub(crate) fn user(&self, state: &AuthState, token: &str) -> Option<String> {
        // With an empty key, anyone who knows the password hash could forge a token.
        if state.token_key.is_empty() {
            return None;
        }
        let (body, signature) = token.rsplit_once('.')?;
        let mut parts = body.split('.');
        let user = String::from_utf8(URL_SAFE_NO_PAD.decode(parts.next()?).ok()?).ok()?;
        let issued: u64 = parts.next()?.parse().ok()?;
        let signature = URL_SAFE_NO_PAD.decode(signature).ok()?;
        hmac::verify(&key(state), &signed(body, state, &user), &signature).ok()?;
        let now = now();
        let mut last_used = self.last_used.lock();
        let last = last_used.get(token).copied().unwrap_or(issued);
        if now.saturating_sub(last) > self.ttl.as_secs() {
            last_used.remove(token);
            return None;
        }
        if last_used.len() >= TRACKED_TOKENS_MAX && !last_used.contains_key(token) {
            let oldest =
                last_used.iter().min_by_key(|(_, last_used)| **last_used).map(|(token, _)| token.clone());
            oldest.and_then(|oldest| last_used.remove(&oldest));
        }
        last_used.insert(token.to_owned(), now);
        Some(user)
    }
}

fn key(state: &AuthState) -> hmac::Key {
    hmac::Key::new(hmac::HMAC_SHA256, &state.token_key)
}

/// Returns the bytes to sign. They include the password hash, so that a password change revokes the token.
fn signed(body: &str, state: &AuthState, user: &str) -> Vec<u8> {
    let password = state.user(user).map(|user| user.password.clone()).unwrap_or_default();
    [body.as_bytes(), b"\0", &password].concat()
}

fn now() -> u64 {
    // A clock set before 1970 only makes tokens expire early.
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::authpb::User;

    fn state(password: &'static str) -> AuthState {
        let mut state = AuthState::default();
        state.token_key = Bytes::from("key");
        let user = User { name: "alice".into(), password: password.into(), ..User::default() };
        state.add_user(user).expect("the user is new");
        state
    }

    #[test]
    fn token_is_invalid_after_password_change_or_tampering() {
        let tokens = Tokens::new(Duration::from_secs(300));
        let token = tokens.issue(&state("one"), "alice");
        assert_eq!(tokens.user(&state("one"), &token).as_deref(), Some("alice"));
        assert_eq!(tokens.user(&state("two"), &token), None);
        assert_eq!(tokens.user(&state("one"), &token[1..]), None);
        let mut other = state("one");
        other.token_key = Bytes::from("other");
        assert_eq!(tokens.user(&other, &token), None);
        other.token_key = Bytes::new();
        assert_eq!(tokens.user(&other, &tokens.issue(&other, "alice")), None);
    }

    #[test]
    fn password_verifies_against_its_hash() {
        let stored = hash_password("secret").expect("the password is within the length limit");
        assert!(stored.starts_with(b"$2a$10$"));
        assert!(verify_password("secret", &stored));
        assert!(!verify_password("Secret", &stored));
        assert!(!verify_password("", b""));
        assert_eq!(hash_password(&"x".repeat(73)), Err(errors::PASSWORD_TOO_LONG));
    }

    #[test]
    fn etcd_hashes_are_accepted() {
        assert!(verify_password("secret", b"$2a$10$abcdefghijklmnopqrstuuqflPDzB6gcMhKa1rZqKiun2YGL5sa2u"));
    }
}
