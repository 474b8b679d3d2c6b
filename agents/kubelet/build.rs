//! Generates the protobuf messages that the kubelet exchanges with CSI drivers and device plugins.

fn main() -> std::io::Result<()> {
    println!("cargo:rerun-if-changed=proto");
    let mut builder = tonic_prost_build::configure().btree_map(".");
    // These are part of the device checkpoint.
    for message in ["ContainerAllocateResponse", "Mount", "DeviceSpec", "CDIDevice"] {
        let attributes = "#[derive(serde::Serialize, serde::Deserialize)] #[serde(default)]";
        builder = builder.type_attribute(format!(".v1beta1.{message}"), attributes);
    }
    builder.compile_protos(
        &["proto/csi.proto", "proto/device_plugin.proto", "proto/plugin_registration.proto"],
        &["proto"],
    )
}
