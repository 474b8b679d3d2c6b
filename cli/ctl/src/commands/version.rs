//! `xebec version`: prints the versions of the client and the server.

use anyhow::Result;
use clap::Args;
use resources::version::KUBERNETES_MINOR;
use serde_json::json;

use crate::kubeconfig::ConnectionArgs;
use crate::printers::{Report, indented_json};
use crate::session::Session;
use crate::terminal;

/// Print the versions of this client and of the server.
#[derive(Args, Clone, Debug)]
pub struct Version {
    /// Do not contact the server.
    #[arg(long)]
    client: bool,
    /// Output format.
    #[arg(short, long, value_enum, default_value = "table")]
    output: Report,
    #[command(flatten)]
    connection: ConnectionArgs,
}

impl Version {
    pub(super) async fn run(&self) -> Result<()> {
        let client = format!("v1.{KUBERNETES_MINOR}.0+xebec.{}", env!("CARGO_PKG_VERSION"));
        let mut report = json!({"clientVersion": {"major": "1", "minor": KUBERNETES_MINOR.to_string(), "gitVersion": client}});
        let mut lines = format!("Client Version: {client}\n");
        let session = if self.client { Ok(None) } else { Session::open(&self.connection).await.map(Some) };
        if let Ok(Some(session)) = &session {
            report["serverVersion"] = session.api.get("/version").await?;
            lines += &format!("Server Version: {}\n", session.server_version);
        }
        if self.output == Report::Json {
            terminal::write(indented_json(&report, b"  "))?;
        } else if !self.output.print(&report)? {
            terminal::write(lines)?;
        }
        session.map(drop)
    }
}
