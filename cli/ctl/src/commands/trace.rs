//! `xebec trace`: the writes that one request has caused.
//!
//! The store records no causes, so they are inferred. After the request, a change belongs to the trace if a
//! component made it to an object of the trace, or to one that refers to such an object by UID, as a ReplicaSet
//! refers to its Deployment and an EndpointSlice to its pods. The trace ends at the next request to the object.

use std::collections::HashSet;

use anyhow::{Context, Result};
use apimachinery::json::{items, text};
use clap::Args;
use jiff::Timestamp;
use serde_json::{Value, json};

use crate::feed::{self, Feed};
use crate::kubeconfig::ConnectionArgs;
use crate::printers::table::TableWriter;
use crate::printers::{Report, title};
use crate::selection::OneObject;
use crate::session::Session;
use crate::terminal;

/// Follow one request through controllers, scheduler, kubelet and endpoints, with times and revisions.
#[derive(Args, Clone, Debug)]
pub struct Trace {
    #[command(flatten)]
    object: OneObject,
    /// Revision of the request, from `xebec history` [default: the latest change by a user].
    #[arg(long)]
    revision: Option<u64>,
    /// Output format.
    #[arg(short, long, value_enum, default_value = "table")]
    output: Report,
    #[command(flatten)]
    connection: ConnectionArgs,
}

impl Trace {
    pub(super) async fn run(&self) -> Result<()> {
        let session = Session::open(&self.connection).await?;
        let target = self.object.target(&session)?;
        let history = feed::changes(&session.api, &target.path()).await?;
        let request = match self.revision {
            Some(revision) => history.iter().find(|change| feed::revision(change) == revision),
            None => history
                .iter()
                .rfind(|it| feed::is_request(it))
                .or(history.iter().rfind(|it| it["verb"] == "create")),
        };
        let start = feed::revision(request.with_context(|| {
            let (title, kind) = (target.title(), &target.resource.plural);
            format!(
                "the history of {title} has no such request; `xebec history {kind} {}` lists it",
                target.name
            )
        })?);
        let next = history.iter().find(|change| feed::revision(change) > start && feed::is_request(change));
        let end = next.map_or(u64::MAX, feed::revision);

        let since = start.saturating_sub(1).to_string();
        let mut feed =
            Feed { since, namespace: target.namespace.clone(), has_references: true, ..Feed::default() };
        let (mut related, mut steps) = (HashSet::new(), Vec::new());
        loop {
            let page = feed.next_page(&session.api).await?;
            for change in items(&page["changes"]).iter().filter(|change| feed::revision(change) < end) {
                let mut uids = items(&change["references"]).iter().chain([&change["uid"]]);
                let is_request = feed::revision(change) == start && change["name"] == target.name;
                // An operator writes under its own service account, so only the changes of people are left out.
                let is_component = change["user"].as_str().is_none_or(|user| user.starts_with("system:"));
                if is_request || (is_component && uids.any(|uid| related.contains(text(uid)))) {
                    related.insert(text(&change["uid"]).to_owned());
                    steps.push(change.clone());
                }
            }
            if page["more"] != true || feed.since.parse().is_ok_and(|reached: u64| reached >= end) {
                break;
            }
        }
        anyhow::ensure!(
            !steps.is_empty(),
            "the request at revision {start} has been compacted, or you may not list its resource"
        );
        self.print(steps)
    }

    fn print(&self, mut steps: Vec<Value>) -> Result<()> {
        let time =
            |step: &Value| text(&step["time"]).parse::<Timestamp>().ok().map(Timestamp::as_millisecond);
        let started = steps.first().and_then(time);
        for step in &mut steps {
            step["elapsedMilliseconds"] =
                json!(time(step).zip(started).map(|(time, started)| time - started));
            step["actor"] = actor(step).into();
            crate::json_pointer::remove(step, "/references");
        }
        if self.output.print(&json!({"apiVersion": "xebec.io/v1", "kind": "Trace", "steps": steps}))? {
            return Ok(());
        }
        let [verb, time, id] =
            ["verb", "time", "requestID"].map(|field| steps[0][field].as_str().unwrap_or("-"));
        let heading =
            format!("{verb} {} by {} at {time}, request {id}\n", title(&steps[0]), actor(&steps[0]));
        terminal::line(heading)?;
        let mut table = TableWriter::default();
        table.header(["ELAPSED", "REVISION", "ACTOR", "OBJECT", "CHANGE"]);
        for step in &steps {
            let elapsed =
                step["elapsedMilliseconds"].as_f64().map(|millis| format!("{:+.3}s", millis / 1000.0));
            let summary = feed::summary(step, self.output == Report::Wide);
            table.row([
                elapsed.as_deref().unwrap_or("-"),
                text(&step["revision"]),
                text(&step["actor"]),
                &title(step),
                &summary,
            ]);
        }
        terminal::write(table.take())
    }
}

/// Returns a short name for the author of a change.
fn actor(change: &Value) -> String {
    let user = change["user"].as_str().unwrap_or("-");
    let prefixes =
        [("system:node:", "kubelet "), ("system:serviceaccount:kube-system:", ""), ("system:kube-", "")];
    let short =
        prefixes.iter().find_map(|(prefix, short)| Some(format!("{short}{}", user.strip_prefix(prefix)?)));
    short.unwrap_or_else(|| user.to_owned())
}
