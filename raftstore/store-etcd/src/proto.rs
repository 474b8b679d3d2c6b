//! The protobuf messages and gRPC services generated from the files in `proto/`.

macro_rules! package {
    ($name:ident, $package:literal) => {
        #[allow(clippy::all, clippy::unwrap_used, clippy::large_futures, missing_docs, unreachable_pub)]
        pub mod $name {
            tonic::include_proto!($package);
            include!(concat!(env!("OUT_DIR"), "/", $package, ".serde.rs"));
        }
    };
}

package!(mvccpb, "mvccpb");
package!(authpb, "authpb");
package!(etcdserverpb, "etcdserverpb");
package!(v3electionpb, "v3electionpb");
package!(v3lockpb, "v3lockpb");
package!(xebecpb, "xebecpb");

/// The standard gRPC health checking protocol.
#[allow(clippy::all, clippy::unwrap_used, missing_docs, unreachable_pub)]
pub mod health {
    tonic::include_proto!("grpc.health.v1");
}
