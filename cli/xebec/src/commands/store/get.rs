//! `xebec store get`: shows a key, now or at an earlier point in time.

use anyhow::{Context, Result, bail, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use clap::Args;
use cluster::clients::store_gateway::{GatewayClient, number};
use ctl::point_in_time;
use jiff::Timestamp;
use serde_json::json;

use crate::flags::store_endpoint::EndpointArgs;

/// Show a key and its value, now or at an earlier point in time.
#[derive(Args, Clone, Debug)]
pub(crate) struct Get {
    /// Key to read.
    key: String,
    /// Read at this revision.
    #[arg(long, conflicts_with = "at")]
    at_revision: Option<u64>,
    /// Read at an RFC 3339 timestamp or a duration ago (e.g. 5m).
    #[arg(long, value_parser = point_in_time::parse_time_flag)]
    at: Option<Timestamp>,
    /// Output format. In JSON and YAML, the key and value are base64-encoded as in etcd.
    #[arg(short, long, value_enum, default_value = "table")]
    output: ctl::Report,
    #[command(flatten)]
    endpoint: EndpointArgs,
}

/// Runs `xebec store get`.
pub(crate) async fn run(options: &Get) -> Result<()> {
    let mut client = GatewayClient::connect(&options.endpoint.endpoints, &options.endpoint.auth).await?;
    let revision = match (options.at_revision, options.at) {
        (Some(revision), _) => revision,
        (None, Some(at)) => {
            let request = json!({"unix_millis": at.as_millisecond().to_string()});
            let response = client.call("/v3/xebec/revision-at", &request).await?;
            number(&response["revision"]).context("the response has no revision")?
        }
        (None, None) => 0,
    };
    let request = json!({"key": STANDARD.encode(&options.key), "revision": revision.to_string()});
    let response = match client.call("/v3/kv/range", &request).await {
        Ok(response) => response,
        Err(error) if error.to_string().contains("has been compacted") => {
            let oldest = client.history(&options.key, 1).await?["oldest_revision"].clone();
            let oldest = number(&oldest).unwrap_or(0);
            bail!("revision {revision} has been compacted; the oldest available revision is {oldest}");
        }
        Err(error) => return Err(error),
    };
    let kv = response["kvs"].get(0).cloned().unwrap_or_default();
    let when = if revision == 0 { String::new() } else { format!(" at revision {revision}") };
    ensure!(!kv.is_null(), "key {:?} not found{when}", options.key);
    if options.output.print(&kv)? {
        return Ok(());
    }
    let decode = |field: &str| STANDARD.decode(kv[field].as_str().unwrap_or_default());
    ctl::terminal::write_value(&[&decode("key")?[..], b"\n", &decode("value")?, b"\n"].concat())
}
