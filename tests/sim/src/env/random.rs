//! A small seeded random number generator, so that a run depends only on its seed.

use std::time::Duration;

use rand::TryRng;

/// A SplitMix64 generator. Each consumer derives its own named stream from the seed, so that an extra draw in
/// one place does not affect the others.
#[derive(Clone, Debug)]
pub struct SimRng {
    state: u64,
}

impl SimRng {
    /// Returns the generator for `stream` of `seed`.
    pub fn new(seed: u64, stream: u64) -> SimRng {
        let mut rng = SimRng { state: seed ^ stream.wrapping_mul(0xd6e8_feb8_6659_fd93) };
        // Decorrelate adjacent seeds.
        rng.state = rng.next() ^ rng.next().rotate_left(17);
        rng
    }

    /// Returns the generator for the stream called `name` of `seed`.
    pub fn named(seed: u64, name: &str) -> SimRng {
        let mix = |hash: u64, byte| hash.wrapping_mul(0x0100_0000_01b3) ^ u64::from(byte);
        SimRng::new(seed, name.bytes().fold(0x5ce0, mix))
    }

    /// Returns a uniformly distributed number.
    // Deliberately not an `Iterator`: the sequence is infinite and adapters would hide draws.
    #[allow(clippy::should_implement_trait)]
    pub fn next(&mut self) -> u64 {
        self.state = self.state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.state ^ (self.state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    /// Returns a number in `0..end`, or 0 if `end` is 0.
    pub fn below(&mut self, end: u64) -> u64 {
        ((u128::from(self.next()) * u128::from(end)) >> 64) as u64
    }

    /// Returns `true` with probability `times / of`.
    pub fn chance(&mut self, times: u64, of: u64) -> bool {
        self.below(of) < times
    }

    /// Returns a duration in `min..=max`.
    pub fn duration(&mut self, min: Duration, max: Duration) -> Duration {
        let span = max.saturating_sub(min).as_nanos() as u64;
        min + Duration::from_nanos(self.below(span + 1))
    }

    /// Returns a duration between `min` and `max` milliseconds.
    pub fn millis(&mut self, min: u64, max: u64) -> Duration {
        self.duration(Duration::from_millis(min), Duration::from_millis(max))
    }

    /// Returns one of `choices`, which must not be empty.
    pub fn one_of<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len() as u64) as usize]
    }

    /// Returns a random element, or `None` if `items` is empty.
    pub fn pick<'a, T>(&mut self, items: &'a [T]) -> Option<&'a T> {
        items.get(self.below(items.len() as u64) as usize)
    }
}

impl TryRng for SimRng {
    type Error = !;

    fn try_next_u32(&mut self) -> Result<u32, !> {
        Ok((self.next() >> 32) as u32)
    }

    fn try_next_u64(&mut self) -> Result<u64, !> {
        Ok(self.next())
    }

    fn try_fill_bytes(&mut self, out: &mut [u8]) -> Result<(), !> {
        for chunk in out.chunks_mut(8) {
            let bytes = self.next().to_le_bytes();
            chunk.copy_from_slice(&bytes[..chunk.len()]);
        }
        Ok(())
    }
}
