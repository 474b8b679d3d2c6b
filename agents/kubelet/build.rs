//! Generates the protobuf messages that the kubelet exchanges with its plugins.

fn main() -> std::io::Result<()> {
    println!("cargo:rerun-if-changed=proto");
    let mut builder = tonic_prost_build::configure().btree_map(".");
    // These are part of checkpoints.
    for message in [
        ".v1beta1.ContainerAllocateResponse",
        ".v1beta1.Mount",
        ".v1beta1.DeviceSpec",
        ".v1beta1.CDIDevice",
        ".dra.Claim",
        ".dra.Device",
    ] {
        let attributes = "#[derive(serde::Serialize, serde::Deserialize)] #[serde(default)]";
        builder = builder.type_attribute(message, attributes);
    }
    builder.compile_protos(
        &[
            "proto/csi.proto",
            "proto/device_plugin.proto",
            "proto/dra.proto",
            "proto/plugin_registration.proto",
        ],
        &["proto"],
    )
}
