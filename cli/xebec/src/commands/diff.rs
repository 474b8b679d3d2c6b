//! `xebec diff`: compares an API object at two points in time.
//!
//! The exit codes are those of `kubectl diff`: 0 if there are no differences, 1 if there are, and 2 on error.

use std::io::Write;
use std::process::ExitCode;

use anyhow::{Result, bail};
use clap::Args;
use similar::TextDiff;

use crate::flags::object::Object;
use crate::flags::point_in_time::{self, PointInTime};

/// The number of context lines around each change.
const CONTEXT_LINES: usize = 3;

/// Show how an object changed between two points in time.
#[derive(Args, Clone, Debug)]
pub(crate) struct Diff {
    #[command(flatten)]
    object: Object,
    /// Start of the comparison: a revision, an RFC 3339 timestamp, or a duration ago (e.g. 5m).
    #[arg(long, value_parser = point_in_time::parse_flag)]
    from: PointInTime,
    /// End of the comparison, in the same format as --from [default: now].
    #[arg(long, value_parser = point_in_time::parse_flag)]
    to: Option<PointInTime>,
    /// Include managedFields in the comparison.
    #[arg(long)]
    show_managed_fields: bool,
}

/// Runs `xebec diff`.
pub(crate) async fn run(options: &Diff) -> ExitCode {
    match differences(options).await {
        Ok(text) if text.is_empty() => ExitCode::SUCCESS,
        Ok(text) => match std::io::stdout().write_all(text.as_bytes()) {
            Ok(()) => ExitCode::from(1),
            Err(_) => ExitCode::from(2),
        },
        Err(error) => {
            // If stderr is closed, the exit code still reports the failure.
            let _ = writeln!(std::io::stderr(), "xebec: {error:#}");
            ExitCode::from(2)
        }
    }
}

async fn differences(options: &Diff) -> Result<String> {
    let target = options.object.target().await?;
    let show = options.show_managed_fields;
    let (before, after) =
        (target.yaml(Some(options.from), show).await?, target.yaml(options.to, show).await?);
    if before.is_none() && after.is_none() {
        bail!("{} did not exist at either point in time", target.title);
    }
    let title = |at: Option<PointInTime>| match at {
        None => format!("{}\tnow", target.title),
        Some(PointInTime::Revision(revision)) => format!("{}\trevision {revision}", target.title),
        Some(PointInTime::Time(time)) => format!("{}\t{time}", target.title),
    };
    Ok(unified(
        (&title(Some(options.from)), &before.unwrap_or_default()),
        (&title(options.to), &after.unwrap_or_default()),
    ))
}

/// Returns a unified diff of two (title, text) pairs, or an empty string if the texts are equal.
fn unified((before_title, before): (&str, &str), (after_title, after): (&str, &str)) -> String {
    let diff = TextDiff::from_lines(before, after);
    diff.unified_diff().context_radius(CONTEXT_LINES).header(before_title, after_title).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn diff_is_unified_and_empty_for_equal_texts() {
        let diff = unified(("a\tx", "k: 1\nl: 2\n"), ("a\ty", "k: 1\nl: 3\n"));
        assert_eq!(diff, "--- a\tx\n+++ a\ty\n@@ -1,2 +1,2 @@\n k: 1\n-l: 2\n+l: 3\n");
        assert_eq!(unified(("a", "k: 1\n"), ("b", "k: 1\n")), "");
    }
}
