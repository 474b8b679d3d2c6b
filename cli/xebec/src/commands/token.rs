//! `xebec token`: manages join tokens. The upstream counterpart is `kubeadm token`.

use anyhow::{Context, Result, bail, ensure};
use auth::JoinToken;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use clap::{Args, Subcommand};
use cluster::bootstrap::master_join::{MASTER_TOKENS_PATH, TokenInfo, TokenRequest};
use cluster::clients::admin::{Admin, Masters};
use cluster::clients::certificates::{Bundle, CERTIFICATES_PATH};
use cluster::files;
use cluster::flags::duration::signed_duration;
use cluster::pki::join_token::generate;
use cluster::process::current_thread_runtime;
use http::{Method, StatusCode};
use jiff::{SignedDuration, Timestamp};
use master::master_tokens;
use serde_json::{Value, json};

use crate::flags::cluster::ClusterArgs;
use crate::output::format::OutputArgs;
use crate::output::table;

const SECRETS_PATH: &str = "/api/v1/namespaces/kube-system/secrets";
const WORKER_TTL: SignedDuration = SignedDuration::from_hours(24);

/// Manage the tokens with which workers and masters join.
#[derive(Subcommand, Debug)]
pub(crate) enum TokenCommand {
    Create(Create),
    List(List),
    Delete(Delete),
}

/// List the join tokens, without their secrets.
#[derive(Args, Debug)]
pub(crate) struct List {
    #[command(flatten)]
    cluster: ClusterArgs,
    #[command(flatten)]
    output: OutputArgs,
}

/// Delete a join token. Hosts that have joined with it are not affected.
#[derive(Args, Debug)]
pub(crate) struct Delete {
    /// The token or its ID.
    token: String,
    #[command(flatten)]
    cluster: ClusterArgs,
    #[command(flatten)]
    output: OutputArgs,
}

/// Create a join token and print it.
#[derive(Args, Debug)]
pub(crate) struct Create {
    #[command(flatten)]
    cluster: ClusterArgs,
    #[command(flatten)]
    output: OutputArgs,
    /// Create a token for one master instead of any number of workers. It hands out the cluster's keys.
    #[arg(long)]
    master: bool,
    /// Token lifetime (e.g. 2h or 30m); 0 means that a worker token never expires [default: 24h, or 1h with
    /// --master].
    #[arg(long, value_parser = signed_duration)]
    ttl: Option<SignedDuration>,
    /// Print the full `xebec worker` or `xebec master` command instead of only the token.
    #[arg(long)]
    print_join_command: bool,
}

/// Runs `xebec token`.
pub(crate) fn run(command: &TokenCommand) -> Result<()> {
    let (TokenCommand::Create(Create { cluster, output, .. })
    | TokenCommand::List(List { cluster, output })
    | TokenCommand::Delete(Delete { cluster, output, .. })) = command;
    let (value, text) = current_thread_runtime()?.block_on(async {
        let masters = cluster.masters().await?;
        match command {
            TokenCommand::Create(options) => create(&masters, options).await,
            TokenCommand::List(_) => list(&masters.admin()?).await,
            TokenCommand::Delete(options) => delete(&masters.admin()?, &options.token).await,
        }
    })?;
    output.print(&value, &text)
}

/// Returns the CA bundle, whose first certificate a token pins.
async fn ca_bundle(masters: &Masters, admin: &Admin) -> Result<String> {
    if masters.remote.is_none() {
        return files::read_to_string(&masters.pki.join("ca.crt"));
    }
    let (status, response) = admin.request_any(Method::GET, CERTIFICATES_PATH, None).await?;
    ensure!(status.is_success(), "failed to read the cluster CA: {}", response["message"]);
    Ok(serde_json::from_value::<Bundle>(response)?.ca)
}

async fn create(masters: &Masters, options: &Create) -> Result<(Value, String)> {
    let admin = masters.admin()?;
    let token = generate(&ca_bundle(masters, &admin).await?)?;
    if options.master {
        let ttl_seconds = options.ttl.unwrap_or(master_tokens::DEFAULT_TTL).as_secs();
        let request =
            TokenRequest::Create { token: token.parse::<JoinToken>()?.token.to_string(), ttl_seconds };
        call(&admin, &request).await?;
    } else {
        let expiration = match options.ttl.unwrap_or(WORKER_TTL) {
            SignedDuration::ZERO => None,
            ttl if ttl.is_negative() => bail!("--ttl {ttl} must not be negative"),
            ttl => Some(Timestamp::now().checked_add(ttl).context("--ttl is too long")?),
        };
        admin.store_join_token(&token, expiration).await.context("failed to store the token")?;
    }
    let urls: Vec<&str> =
        masters.urls.iter().map(|(_, url)| url.as_str()).filter(|url| !url.is_empty()).collect();
    let role = if options.master { "master" } else { "worker" };
    let command = format!("xebec {role} --server {} --token {token}", urls.join(","));
    let value = json!({"token": token, "role": role, "joinCommand": command});
    Ok((value, if options.print_join_command { command } else { token }))
}

/// Sends a request for master tokens and returns those that existed before it.
async fn call(admin: &Admin, request: &TokenRequest) -> Result<Vec<TokenInfo>> {
    let request = serde_json::to_value(request)?;
    let (status, response) = admin.request_any(Method::POST, MASTER_TOKENS_PATH, Some(&request)).await?;
    ensure!(status.is_success(), "{}", response["message"].as_str().unwrap_or(status.as_str()));
    Ok(serde_json::from_value(response)?)
}

async fn list(admin: &Admin) -> Result<(Value, String)> {
    let (now, mut tokens) = (Timestamp::now(), Vec::new());
    let mut row = |id: String, role: &str, expiration: Option<Timestamp>, used_by: Option<String>| {
        tokens.push(json!({"id": id, "joins": role, "expires": expiration, "usedBy": used_by}));
        let state = if expiration.is_some_and(|at| at <= now) { "expired" } else { "valid" };
        let state = used_by.map_or_else(|| state.to_owned(), |master| format!("used by {master}"));
        [id, role.to_owned(), expiration.map_or_else(|| "never".to_owned(), |at| format!("{at:.0}")), state]
    };
    let mut rows = vec![["ID", "JOINS", "EXPIRES", "STATE"].map(str::to_owned)];
    for token in call(admin, &TokenRequest::List).await? {
        rows.push(row(token.id, "master", Some(token.expiration), token.used_by));
    }
    let path = format!("{SECRETS_PATH}?fieldSelector=type%3Dbootstrap.kubernetes.io%2Ftoken");
    let (status, secrets) = admin.request_any(Method::GET, &path, None).await?;
    ensure!(status.is_success(), "failed to list the tokens: {}", secrets["message"]);
    for secret in secrets["items"].as_array().into_iter().flatten() {
        let field = |key: &str| String::from_utf8(STANDARD.decode(secret["data"][key].as_str()?).ok()?).ok();
        let expiration = field("expiration").and_then(|at| at.parse().ok());
        rows.push(row(field("token-id").unwrap_or_default(), "workers", expiration, None));
    }
    Ok((json!({"tokens": tokens}), table::lines(&rows).join("\n")))
}

async fn delete(admin: &Admin, token: &str) -> Result<(Value, String)> {
    let id = match token.parse::<JoinToken>() {
        Ok(token) => token.token.id,
        Err(_) => token.split('.').next().unwrap_or_default().to_owned(),
    };
    let not_found = || format!("token {id:?} not found; run `xebec token list` for the IDs");
    ensure!(id.bytes().all(|byte| byte.is_ascii_alphanumeric()), not_found());
    let masters = call(admin, &TokenRequest::Delete { id: id.clone() }).await?;
    if masters.iter().all(|token| token.id != id) {
        let path = format!("{SECRETS_PATH}/bootstrap-token-{id}");
        let (status, response) = admin.request_any(Method::DELETE, &path, None).await?;
        ensure!(status != StatusCode::NOT_FOUND, not_found());
        ensure!(status.is_success(), "failed to delete the token: {}", response["message"]);
    }
    Ok((json!({"deleted": id}), format!("token {id} deleted")))
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct TestCli {
        #[command(flatten)]
        create: Create,
    }

    #[test]
    fn only_a_zero_ttl_may_omit_the_unit() {
        let ttl =
            |text| TestCli::try_parse_from(["create", "--ttl", text]).ok().and_then(|line| line.create.ttl);
        assert_eq!(ttl("0"), Some(SignedDuration::ZERO));
        assert_eq!(ttl("90m"), Some(SignedDuration::from_secs(90 * 60)));
        assert_eq!(ttl("90"), None);
    }
}
