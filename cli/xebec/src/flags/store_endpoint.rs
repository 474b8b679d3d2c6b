//! The `--endpoints` and credential flags of commands that call the store.

use std::path::PathBuf;

use clap::Args;
use cluster::clients::store_gateway::Credentials;

/// Flags that select a store and the credentials for it.
#[derive(Args, Clone, Debug)]
pub(crate) struct EndpointArgs {
    /// Client URLs of the members; the first one that responds is used.
    #[arg(long, value_delimiter = ',', default_value = "http://127.0.0.1:2379")]
    pub(crate) endpoints: Vec<String>,
    #[command(flatten)]
    pub(crate) auth: CredentialArgs,
}

/// Client credentials for the store, named as in etcdctl.
#[derive(Args, Clone, Debug)]
pub(crate) struct CredentialArgs {
    /// CA bundle used to verify the server certificate.
    #[arg(long)]
    cacert: Option<PathBuf>,
    /// Client certificate file.
    #[arg(long, requires = "key_file")]
    cert: Option<PathBuf>,
    /// Client key file.
    #[arg(long = "key", id = "key_file")]
    key_file: Option<PathBuf>,
    /// NAME:PASSWORD, if authentication is enabled.
    #[arg(long)]
    user: Option<String>,
}

impl CredentialArgs {
    pub(crate) fn credentials(&self) -> Credentials {
        let CredentialArgs { cacert, cert, key_file, user } = self.clone();
        Credentials { cacert, cert, key_file, user }
    }
}
