//! `xebec diff`: compares an API object at two points in time, or with what `apply` would make of it.
//!
//! The exit codes are those of `kubectl diff`: 0 if there are no differences, 1 if there are, and 2 on error.

mod manifests;

use std::process::ExitCode;

use anyhow::{Result, ensure};
use clap::Args;
use serde_json::json;

use self::manifests::Manifests;
use crate::error::found;
use crate::json_pointer::remove;
use crate::kubeconfig::ConnectionArgs;
use crate::point_in_time::{self, PointInTime};
use crate::printers::{Report, diff};
use crate::selection::OneObject;
use crate::session::Session;
use crate::{feed, terminal};

/// Show how an object changed between two points in time, or what applying files would change.
#[derive(Args, Clone, Debug)]
pub struct Diff {
    /// TYPE NAME, or TYPE/NAME.
    #[arg(value_name = "TYPE|NAME", num_args = 1..=2, requires = "from")]
    object: Vec<String>,
    #[command(flatten)]
    manifests: Manifests,
    /// Start of the comparison: a revision, an RFC 3339 timestamp, or a duration ago (e.g. 5m).
    #[arg(long, value_parser = point_in_time::parse_flag, requires = "object", conflicts_with_all = manifests::FLAGS)]
    from: Option<PointInTime>,
    /// End of the comparison, in the same format as --from [default: now].
    #[arg(long, value_parser = point_in_time::parse_flag, requires = "from")]
    to: Option<PointInTime>,
    /// Include managedFields in the comparison.
    #[arg(long)]
    show_managed_fields: bool,
    /// Output format; json and yaml also contain both versions.
    #[arg(short, long, value_enum, default_value = "table", conflicts_with = "filename")]
    output: Report,
    #[command(flatten)]
    connection: ConnectionArgs,
}

impl Diff {
    pub(super) async fn run(&self) -> Result<ExitCode> {
        let Some(from) = self.from else {
            return self.manifests.run(&self.connection, self.show_managed_fields).await;
        };
        let session = Session::open(&self.connection).await?;
        let target =
            OneObject { kind: self.object[0].clone(), name: self.object.get(1).cloned() }.target(&session)?;
        let (api, path, name) =
            (&session.api, target.path(), format!("{}/{}", target.resource.plural, target.name));
        let mut before = feed::version(api, &path, from).await?;
        let mut after = match self.to {
            Some(to) => feed::version(api, &path, to).await?,
            None => found(api.get(&path).await)?.unwrap_or_default(),
        };
        ensure!(!before.is_null() || !after.is_null(), "{name} did not exist at either point in time");
        for version in [&mut before, &mut after].into_iter().filter(|_| !self.show_managed_fields) {
            remove(version, "/metadata/managedFields");
        }
        let title = |at: Option<PointInTime>| match at {
            None => format!("{name}\tnow"),
            Some(PointInTime::Revision(revision)) => format!("{name}\trevision {revision}"),
            Some(PointInTime::Time(time)) => format!("{name}\t{time}"),
        };
        let text = diff::unified(Some([&title(Some(from)), &title(self.to)]), [&before, &after]);
        if !self.output.print(&json!({"before": before, "after": after, "diff": text}))? {
            terminal::write(diff::colored(&text))?;
        }
        Ok(ExitCode::from(u8::from(!text.is_empty())))
    }
}
