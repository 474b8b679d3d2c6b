//! The restore drill: a backup taken under load holds one consistent state, and restoring it ends old watches.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result};
use checker::Verdict;
use http::Method;

use crate::api::{Api, CONFIG_MAPS};
use crate::cluster::admin_tls;
use crate::harness::Harness;
use crate::record;
use crate::recorder::wait_until;
use crate::recording::Recording;
use crate::traffic::PREFIX;

const WAIT: Duration = Duration::from_secs(30);

pub(crate) async fn run(harness: &Harness<'_>, recording: Recording) -> Result<()> {
    let Harness { cluster, recorder, .. } = *harness;
    let nodes = cluster.nodes()?;
    let write_more = async || {
        tokio::time::sleep(Duration::from_secs(1)).await;
        let now = recorder.now();
        wait_until(WAIT, async || recorder.progress(0).acknowledged_write > now).await
    };
    harness.phase("Take a backup under load").await;
    write_more().await;
    let before = record::now(&cluster.apis[0]).await?;
    nodes.save_backup().await?;
    let after = record::now(&cluster.apis[0]).await?;
    recorder.step(
        format!("backup taken between resourceVersions {before} and {after}"),
        "A backup is a snapshot of one revision, so writes need not stop for it.",
    );
    write_more().await;
    let changes = recording.finish(Vec::new()).await?;
    let last = record::now(&cluster.apis[0]).await?;

    harness.phase("Stop the cluster and restore the backup").await;
    nodes.restore_backup().await?;
    // The states that the cluster passed through while the backup was taken.
    let (mut state, mut candidates) = (BTreeMap::new(), vec![BTreeMap::new()]);
    for change in changes.iter().filter(|change| change.object.resource_version <= after) {
        state.insert(change.key.as_str(), change.object.value.as_str());
        if change.object.resource_version <= before {
            candidates.clear();
        }
        candidates.push(state.clone());
    }
    let (mut consistent, mut expired) = (Verdict::Pass, Verdict::Pass);
    for (master, url) in nodes.urls()?.iter().enumerate() {
        let api = Api::connect(url, &admin_tls(nodes)?).await?;
        let list = api.get(CONFIG_MAPS).await?;
        let items = list["items"].as_array().into_iter().flatten();
        let items = items
            .filter_map(|item| Some((item["metadata"]["name"].as_str()?, item["data"]["value"].as_str()?)));
        let restored: BTreeMap<&str, &str> = items.filter(|(name, _)| name.starts_with(PREFIX)).collect();
        if !candidates.contains(&restored) {
            let what =
                format!("{} restored a state that did not exist during the backup", recorder.name(master));
            consistent = Verdict::violation(what, format!("{restored:?}"));
        }
        let path = format!("{CONFIG_MAPS}?watch=true&resourceVersion={last}&timeoutSeconds=5");
        let (status, body) =
            api.request(Method::GET, &path, None, WAIT).await.context("a watch did not close")?;
        if status != 410 && !body.contains("\"code\":410") {
            expired = Verdict::violation(
                "a watch from before the restore was not told to relist",
                format!("{status} {body}"),
            );
        }
    }
    let masters = format!("{} masters", cluster.apis.len());
    recorder.finding("the restored state existed during the backup", masters.clone(), consistent);
    recorder.finding("old watches get 410 Gone", masters, expired);
    Ok(())
}
