//! Fuzz targets for the decoders that outsiders reach, run by `make fuzz`.
//!
//! A target passes its input to a real component through the interface that an outsider has, so it covers
//! everything behind the decoder too. It fails on a panic, on an internal error, and on damaged data that is
//! served; libFuzzer adds limits on time and memory.

mod api;
mod etcd;
mod seeds;
mod snapshot;
mod wal;
mod wire;

use anyhow::Result;

/// A component that is ready for inputs.
pub struct Fixture {
    /// Valid inputs, from which the fuzzer derives others.
    pub seeds: Vec<Vec<u8>>,
    /// Processes one input, and returns whether the component accepted it. An error is a finding.
    pub run: Box<Run>,
}

/// The type of [`Fixture::run`].
pub type Run = dyn FnMut(&[u8]) -> Result<bool>;

/// Creates the fixture of a target.
pub type Start = fn() -> Result<Fixture>;

/// All targets, by name.
pub const TARGETS: &[(&str, Start)] = &[
    ("json", || api::create("application/json", seeds::json())),
    ("yaml", || api::create("application/yaml", seeds::yaml())),
    ("protobuf", || api::create("application/vnd.kubernetes.protobuf", seeds::protobuf())),
    ("json-patch", || api::patch("application/json-patch+json", seeds::JSON_PATCHES)),
    ("merge-patch", || api::patch("application/merge-patch+json", seeds::MERGE_PATCHES)),
    ("strategic-merge-patch", || {
        api::patch("application/strategic-merge-patch+json", seeds::STRATEGIC_PATCHES)
    }),
    ("apply-patch", || api::patch("application/apply-patch+yaml", seeds::APPLY_PATCHES)),
    ("selectors", api::selectors),
    ("tokens", api::tokens),
    ("etcd", etcd::start),
    ("wal", wal::start),
    ("snapshot", snapshot::start),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seeds_are_accepted_and_truncated_seeds_have_no_finding() {
        for (name, start) in TARGETS {
            let Fixture { seeds, mut run } = start().expect(name);
            for seed in seeds {
                let text = String::from_utf8_lossy(&seed);
                assert!(run(&seed).expect(name), "{name} rejects its seed {text}");
                for length in (0..seed.len()).step_by(seed.len() / 8 + 1) {
                    run(&seed[..length]).expect(name);
                }
            }
        }
    }
}
