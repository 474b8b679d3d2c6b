//! Generates the protobuf messages that the kubelet exchanges with CSI drivers.

fn main() -> std::io::Result<()> {
    println!("cargo:rerun-if-changed=proto");
    tonic_prost_build::configure()
        .btree_map(".")
        .compile_protos(&["proto/csi.proto", "proto/plugin_registration.proto"], &["proto"])
}
