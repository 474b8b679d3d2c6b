//! Records the Cargo profile, so that a result can say which build produced it.

use std::path::PathBuf;

fn main() {
    // `PROFILE` does not name custom profiles, but `OUT_DIR` is `PROFILE/build/PACKAGE/out`.
    let out = PathBuf::from(std::env::var_os("OUT_DIR").expect("invariant: Cargo sets OUT_DIR"));
    let profile = out.ancestors().nth(3).and_then(|dir| dir.file_name()).unwrap_or_default();
    println!("cargo::rustc-env=XEBEC_PROFILE={}", profile.display());
    println!("cargo::rerun-if-changed=build.rs");
}
