//! Injectable sources of time, UIDs and randomness.

use jiff::Timestamp;

/// Source of nondeterministic values. They are drawn before a write is proposed, so that all members apply
/// the same bytes.
pub trait Environment: Send + Sync + 'static {
    /// Returns the wall-clock time.
    fn now(&self) -> Timestamp;
    /// Returns a new version 4 UUID.
    fn new_uid(&self) -> String;
    /// Returns a random number.
    fn random(&self) -> u64;
}

/// The system clock and random number generator.
#[derive(Clone, Copy, Debug, Default)]
pub struct SystemEnvironment;

impl Environment for SystemEnvironment {
    fn now(&self) -> Timestamp {
        Timestamp::now()
    }

    fn new_uid(&self) -> String {
        uuid::Uuid::new_v4().to_string()
    }

    fn random(&self) -> u64 {
        let (high, low) = uuid::Uuid::new_v4().as_u64_pair();
        // The version and variant bits of a UUID are fixed, so mix the two halves.
        high.rotate_left(32) ^ low
    }
}

/// Alphabet of generated names. It omits vowels, to avoid forming words, and easily confused characters.
const ALPHABET: &[u8] = b"bcdfghjklmnpqrstvwxz2456789";

/// Returns a random name suffix of `length` characters. One random number yields at most 12 characters.
pub fn random_suffix(environment: &dyn Environment, length: usize) -> String {
    let mut suffix = String::with_capacity(length);
    let mut bits = environment.random();
    for index in 0..length {
        if index % 12 == 11 {
            bits = environment.random();
        }
        let letters = ALPHABET.len() as u64;
        suffix.push(char::from(ALPHABET[usize::try_from(bits % letters).unwrap_or_default()]));
        bits /= letters;
    }
    suffix
}
