//! Generates the protobuf messages and gRPC services of the etcd API, and their JSON mapping for the gateway.

use std::path::PathBuf;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let out = PathBuf::from(std::env::var("OUT_DIR")?);
    let descriptors = out.join("etcd.bin");
    let protos = ["rpc.proto", "v3election.proto", "v3lock.proto", "key_history.proto", "health.proto"];
    tonic_prost_build::configure()
        .bytes(".")
        .build_client(false)
        .file_descriptor_set_path(&descriptors)
        .compile_protos(&protos.map(|proto| format!("proto/{proto}")), &["proto".to_owned()])?;
    // Match etcd's grpc-gateway: original proto field names, 64-bit integers as strings, bytes in base64, and
    // default values omitted.
    pbjson_build::Builder::new()
        .register_descriptors(&std::fs::read(&descriptors)?)?
        .preserve_proto_field_names()
        .ignore_unknown_fields()
        .build(&[".mvccpb", ".authpb", ".etcdserverpb", ".v3electionpb", ".v3lockpb", ".xebecpb"])?;
    println!("cargo:rerun-if-changed=proto");
    Ok(())
}
