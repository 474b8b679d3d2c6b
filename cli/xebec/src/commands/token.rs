//! `xebec token`: manages join tokens. The upstream counterpart is `kubeadm token`.

use anyhow::Result;
use clap::{Args, Parser, Subcommand};
use cluster::clients::admin::{Admin, Masters};
use cluster::clients::tokens::{self, Role};
use cluster::flags::duration::signed_duration;
use cluster::process::current_thread_runtime;
use jiff::{SignedDuration, Timestamp};
use serde_json::{Value, json};

use crate::flags::cluster::AdminArgs;
use crate::output::table;

/// Manage the tokens with which workers and masters join.
#[derive(Subcommand, Debug)]
pub(crate) enum TokenCommand {
    Create(Create),
    /// List the join tokens, without their secrets.
    List(AdminArgs),
    Delete(Delete),
}

/// Delete a join token. Hosts that have joined with it are not affected.
#[derive(Args, Debug)]
pub(crate) struct Delete {
    /// The token or its ID.
    token: String,
    #[command(flatten)]
    common: AdminArgs,
}

/// Create a join token and print it.
#[derive(Parser, Debug)]
pub(crate) struct Create {
    #[command(flatten)]
    common: AdminArgs,
    /// Create a token for one master instead of any number of workers. Whoever uses it receives the cluster's private
    /// keys, so treat it like a root password.
    #[arg(long)]
    master: bool,
    /// Create a token that works once, and only for the worker with this name.
    #[arg(long, value_name = "NAME", conflicts_with = "master")]
    node_name: Option<String>,
    /// Token lifetime (e.g. 2h or 30m); 0 means that a reusable token never expires [default: 24h, or 1h with
    /// --master].
    #[arg(long, value_parser = signed_duration)]
    ttl: Option<SignedDuration>,
    /// Print the full `xebec worker` or `xebec master` command instead of only the token.
    #[arg(long)]
    print_join_command: bool,
}

/// Runs `xebec token`.
pub(crate) fn run(command: &TokenCommand) -> Result<()> {
    let (TokenCommand::Create(Create { common, .. })
    | TokenCommand::List(common)
    | TokenCommand::Delete(Delete { common, .. })) = command;
    let (value, text) = current_thread_runtime()?.block_on(async {
        let masters = common.cluster.masters().await?;
        match command {
            TokenCommand::Create(options) => create(&masters, options).await,
            TokenCommand::List(_) => list(&masters.admin()?).await,
            TokenCommand::Delete(options) => delete(&masters.admin()?, &options.token).await,
        }
    })?;
    common.output.print(&value, &text)
}

async fn create(masters: &Masters, options: &Create) -> Result<(Value, String)> {
    let (role, name_flag) = match &options.node_name {
        Some(name) => (Role::Worker(name.clone()), format!(" --name {name}")),
        None if options.master => (Role::Master, String::new()),
        None => (Role::Workers, String::new()),
    };
    let token = tokens::create(masters, role, options.ttl).await?;
    let urls: Vec<&str> =
        masters.urls.iter().map(|(_, url)| url.as_str()).filter(|url| !url.is_empty()).collect();
    let role = if options.master { "master" } else { "worker" };
    let command = format!("xebec {role}{name_flag} --server {} --token {token}", urls.join(","));
    let value = json!({"token": token, "role": role, "joinCommand": command});
    Ok((value, if options.print_join_command { command } else { token }))
}

async fn list(admin: &Admin) -> Result<(Value, String)> {
    let tokens = tokens::list(admin).await?;
    let now = Timestamp::now();
    let mut rows = vec![["ID", "JOINS", "EXPIRES", "STATE"].map(str::to_owned)];
    for token in &tokens {
        let joins = match &token.joins {
            Role::Master => "master".to_owned(),
            Role::Workers => "workers".to_owned(),
            Role::Worker(name) => format!("worker {name}"),
        };
        let expires = token.expires.map_or_else(|| "never".to_owned(), |at| format!("{at:.0}"));
        let state = match (&token.used_by, token.expires) {
            (Some(host), _) => format!("used by {host}"),
            (None, Some(at)) if at <= now => "expired".to_owned(),
            (None, _) => "valid".to_owned(),
        };
        rows.push([token.id.clone(), joins, expires, state]);
    }
    Ok((json!({"tokens": tokens}), table::lines(&rows).join("\n")))
}

async fn delete(admin: &Admin, token: &str) -> Result<(Value, String)> {
    let id = tokens::delete(admin, token).await?;
    Ok((json!({"deleted": id}), format!("token {id} deleted")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_zero_ttl_may_omit_the_unit() {
        let ttl = |text| Create::try_parse_from(["create", "--ttl", text]).ok().and_then(|create| create.ttl);
        assert_eq!(ttl("0"), Some(SignedDuration::ZERO));
        assert_eq!(ttl("90m"), Some(SignedDuration::from_secs(90 * 60)));
        assert_eq!(ttl("90"), None);
    }
}
