//! The target for etcd requests: a single member on loopback. The first byte of an input selects the method, and
//! the rest is its protobuf or JSON request.

use std::time::Duration;

use anyhow::{Result, ensure};
use bytes::Bytes;
use http::Request;
use http_body_util::{BodyExt, Full};
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use store::Store;
use store::etcd::{Limits, Listen};
use tokio::runtime::Runtime;

use crate::Fixture;
use crate::wire::{bytes, message, number};

/// The gRPC status code `INTERNAL`, which also reports a request that cannot be decoded.
const INTERNAL: &str = "13";
/// Time to wait for the first message of a stream. Some stream requests get none.
const STREAM_WAIT: Duration = Duration::from_millis(50);

/// Returns each method's path and a valid request.
fn methods() -> Vec<(&'static str, Vec<u8>)> {
    let put = [bytes(1, "a"), bytes(2, "1"), number(4, 1)];
    let range = [bytes(1, "a"), bytes(2, "z"), number(3, 5), number(5, 2), number(6, 4)];
    let compare = message(1, &[number(1, 1), number(2, 0), bytes(3, "a"), number(4, 0)]);
    let nested = message(4, &[compare.clone(), message(2, &[message(1, &range)])]);
    let txn = [compare, message(2, &[message(2, &put)]), message(2, &[nested])];
    let json_txn = r#"{"compare":[{"key":"YQ==","target":"MOD","mod_revision":"1"}],"failure":[{"request_range":{"key":"YQ=="}}]}"#;
    vec![
        ("/etcdserverpb.KV/Put", put.concat()),
        ("/etcdserverpb.KV/Range", range.concat()),
        ("/etcdserverpb.KV/Txn", txn.concat()),
        ("/etcdserverpb.KV/DeleteRange", range[..2].concat()),
        ("/etcdserverpb.KV/Compact", number(1, 2)),
        ("/etcdserverpb.Lease/LeaseGrant", [number(1, 600), number(2, 7)].concat()),
        ("/etcdserverpb.Lease/LeaseTimeToLive", [number(1, 7), number(2, 1)].concat()),
        ("/etcdserverpb.Lease/LeaseKeepAlive", number(1, 7)),
        ("/etcdserverpb.Watch/Watch", message(1, &[bytes(1, "a"), number(3, 1), number(6, 1)])),
        ("/etcdserverpb.Maintenance/HashKV", number(1, 0)),
        ("/etcdserverpb.Auth/RoleAdd", bytes(1, "reader")),
        ("/v3/kv/txn", json_txn.into()),
    ]
}

pub(crate) fn start() -> Result<Fixture> {
    let (runtime, data_dir) = (Runtime::new()?, tempfile::tempdir()?);
    let store = runtime.block_on(Store::builder(data_dir.path()).start())?;
    runtime.block_on(store.ready())?;
    let listen = Listen { address: "127.0.0.1:0".parse()?, tls: None, metrics_only: false };
    let server = runtime.block_on(store::etcd::serve(&store, vec![listen], Limits::default()))?;
    let client = Client::builder(TokioExecutor::new()).http2_only(true).build_http();
    let methods = methods();
    let seeds = (0..).zip(&methods).map(|(choice, (_, body))| [&[choice], &body[..]].concat()).collect();
    let run = move |input: &[u8]| {
        let _keep = (&store, &data_dir);
        let Some((choice, body)) = input.split_first() else { return Ok(false) };
        let (path, _) = methods[usize::from(*choice) % methods.len()];
        let (media_type, body) = match path.starts_with("/v3/") {
            true => ("application/json", body.to_vec()),
            false => ("application/grpc", [&[0], &(body.len() as u32).to_be_bytes()[..], body].concat()),
        };
        let request = Request::post(format!("http://{}{path}", server.addresses()[0]));
        let request = request.header("content-type", media_type).body(Full::new(Bytes::from(body)))?;
        runtime.block_on(async {
            let (head, mut body) = client.request(request).await?.into_parts();
            // Read one frame only, because a watch never ends.
            let frame = tokio::time::timeout(STREAM_WAIT, body.frame()).await.ok().flatten().transpose()?;
            let status = frame.as_ref().and_then(|frame| frame.trailers_ref()).unwrap_or(&head.headers);
            let field = |name| status.get(name).and_then(|value| value.to_str().ok());
            let (code, text) = (field("grpc-status").unwrap_or("0"), field("grpc-message").unwrap_or(""));
            ensure!(code != INTERNAL || text.contains("decode"), "{path}: internal error: {text}");
            Ok(head.status.is_success() && code == "0")
        })
    };
    Ok(Fixture { seeds, run: Box::new(run) })
}
