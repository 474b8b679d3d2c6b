//! `xebec store`: runs a standalone store member, or queries one through its JSON gateway.

mod get;
mod history;

use anyhow::Result;
use clap::{Args, Subcommand};
use cluster::process::current_thread_runtime;
use etcdmain::StoreArgs;

use self::get::Get;
use self::history::KeyHistory;

/// Run a standalone etcd-compatible store member, or query a running one.
#[derive(Args, Clone, Debug)]
#[command(args_conflicts_with_subcommands = true, args_override_self = true)]
pub(crate) struct StoreCommandArgs {
    #[command(flatten)]
    serve: StoreArgs,
    #[command(subcommand)]
    command: Option<StoreCommand>,
}

#[derive(Subcommand, Clone, Debug)]
enum StoreCommand {
    Get(Get),
    History(KeyHistory),
}

/// Runs `xebec store` or one of its subcommands.
pub(crate) fn run(entry: &StoreCommandArgs) -> Result<()> {
    match &entry.command {
        None => etcdmain::run(&entry.serve),
        Some(StoreCommand::Get(options)) => current_thread_runtime()?.block_on(get::run(options)),
        Some(StoreCommand::History(options)) => current_thread_runtime()?.block_on(history::run(options)),
    }
}
