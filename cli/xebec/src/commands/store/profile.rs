//! `xebec store profile`: shows or changes the cluster's election timeout.

use std::time::Duration;

use anyhow::Result;
use clap::Args;
use cluster::clients::store_gateway::{GatewayClient, number};
use cluster::flags::duration;
use serde_json::json;

use crate::flags::store_endpoint::EndpointArgs;
use crate::output::{format, table};

/// Show or change the cluster's election timeout.
///
/// Shows the member's current timeout, the cluster's target, and a recommendation based on the member's
/// measurements. The leader lease lasts half the election timeout. Members apply a change with a rolling
/// restart, in several steps if the change is large. A member started with --election-timeout keeps that value.
#[derive(Args, Clone, Debug)]
pub(crate) struct Profile {
    /// Set the election timeout of all members (e.g. 500ms).
    #[arg(long, value_name = "DURATION", value_parser = duration::duration, conflicts_with = "recommended")]
    election: Option<Duration>,
    /// Set the election timeout of all members to the value that this member recommends.
    #[arg(long)]
    recommended: bool,
    #[command(flatten)]
    endpoint: EndpointArgs,
}

/// Runs `xebec store profile`.
pub(crate) async fn run(options: &Profile) -> Result<()> {
    const PATH: &str = "/v3/xebec/profile";
    let mut client =
        GatewayClient::connect(&options.endpoint.endpoints, &options.endpoint.auth.credentials()).await?;
    let mut response = client.call(PATH, &json!({})).await?;
    let wanted = match options.election {
        // Zero would mean "query only"; send 1 so that the server rejects it.
        Some(election) => Some(u64::try_from(election.as_millis())?.max(1)),
        None if options.recommended => number(&response["recommended_millis"]),
        None => None,
    };
    if let Some(wanted) = wanted {
        response = client.call(PATH, &json!({"election_millis": wanted})).await?;
    }
    let row =
        |what: &str, field: &str| [what.to_owned(), format!("{} ms", number(&response[field]).unwrap_or(0))];
    let rows = [
        row("current election timeout", "running_millis"),
        row("target", "wanted_millis"),
        row("recommended by this member", "recommended_millis"),
    ];
    format::print_lines(&table::lines(&rows))
}
