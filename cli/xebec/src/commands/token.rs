//! `xebec token`: manages join tokens. The upstream counterpart is `kubeadm token`.

use std::io::Write;
use std::path::PathBuf;

use anyhow::{Context, Result, bail};
use clap::{Args, Subcommand};
use jiff::{SignedDuration, Timestamp};

use crate::clients::admin::Masters;
use crate::files;
use crate::pki::join_token::generate;
use crate::process::current_thread_runtime;

/// Manage the tokens that workers use to join.
#[derive(Subcommand, Debug)]
pub(crate) enum TokenCommand {
    Create(Create),
}

/// Create a join token and print it.
#[derive(Args, Debug)]
pub(crate) struct Create {
    /// Directory of a master or of an `xebec up` cluster.
    #[arg(long, default_value = "/var/lib/xebec")]
    dir: PathBuf,
    /// Token lifetime (e.g. 2h or 30m); 0 means that it never expires.
    #[arg(long, default_value = "24h", value_parser = ttl)]
    ttl: SignedDuration,
    /// Print the full `xebec worker` command instead of only the token.
    #[arg(long)]
    print_join_command: bool,
}

/// Parses a token lifetime. A unit is required for every value except 0.
fn ttl(text: &str) -> Result<SignedDuration> {
    Ok(if text == "0" { SignedDuration::ZERO } else { text.parse()? })
}

/// Runs `xebec token`.
pub(crate) fn run(command: &TokenCommand) -> Result<()> {
    let TokenCommand::Create(create) = command;
    let runtime = current_thread_runtime()?;
    let masters = Masters::load(&create.dir)?;
    let token = generate(&files::read_to_string(&masters.pki.join("ca.crt"))?)?;
    let expiration = match create.ttl {
        SignedDuration::ZERO => None,
        ttl if ttl.is_negative() => bail!("--ttl {ttl} must not be negative"),
        ttl => Some(Timestamp::now().checked_add(ttl).context("--ttl is too long")?),
    };
    let admin = masters.admin()?;
    runtime.block_on(admin.store_join_token(&token, expiration)).context("failed to store the token")?;
    let line = if create.print_join_command {
        let urls: Vec<&str> = masters.urls.iter().map(|(_, url)| url.as_str()).collect();
        format!("xebec worker --server {} --token {token}", urls.join(","))
    } else {
        token
    };
    writeln!(std::io::stdout(), "{line}")?;
    Ok(())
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
        let ttl = |text| TestCli::try_parse_from(["create", "--ttl", text]).ok().map(|line| line.create.ttl);
        assert_eq!(ttl("0"), Some(SignedDuration::ZERO));
        assert_eq!(ttl("90m"), Some(SignedDuration::from_secs(90 * 60)));
        assert_eq!(ttl("90"), None);
    }
}
