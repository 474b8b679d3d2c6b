//! Records the Cargo profile, so that a result can say which build produced it, and generates the messages of the
//! etcd API from etcd's own definitions.

use std::path::PathBuf;

fn main() -> std::io::Result<()> {
    // `PROFILE` does not name custom profiles, but `OUT_DIR` is `PROFILE/build/PACKAGE/HASH/out`.
    let out = PathBuf::from(std::env::var_os("OUT_DIR").expect("invariant: Cargo sets OUT_DIR"));
    let profile = out.ancestors().nth(4).and_then(|dir| dir.file_name()).unwrap_or_default();
    println!("cargo::rustc-env=XEBEC_PROFILE={}", profile.display());
    println!("cargo::rerun-if-changed=build.rs");

    let dir = "../raftstore/store-etcd/proto";
    println!("cargo::rerun-if-changed={dir}");
    let messages = tonic_prost_build::configure().bytes(".").build_client(false).build_server(false);
    messages.include_file("etcd.rs").compile_protos(&[format!("{dir}/rpc.proto")], &[dir.to_owned()])
}
