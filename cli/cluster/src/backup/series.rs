//! The names of scheduled backups, `TIME-REVISION[-CLUSTER].EXTENSION`, and their retention.
//!
//! A cluster deletes only backups with its own ID. A new or restored cluster that writes to the same place therefore
//! never displaces those of its predecessor.

use anyhow::Result;
use store::Revision;

use crate::backup::location::Location;

/// The scheduled backups of one cluster in one directory.
pub struct Series {
    /// The directory that holds the backups.
    pub dir: Location,
    /// The cluster ID, or empty for the backups of `xebec snapshot save --every`.
    pub cluster: String,
    /// The number of backups to keep; at least 1.
    pub keep: usize,
}

/// Returns the Unix time and the cluster ID in the name of a scheduled backup.
pub(crate) fn parse_name(name: &str) -> Option<(u64, &str)> {
    let mut parts = name.rsplit_once('.')?.0.splitn(3, '-');
    let time = parts.next().filter(|time| time.len() == 12 && time.starts_with('0'))?.parse().ok()?;
    parts.next()?.parse::<u64>().ok()?;
    Some((time, parts.next().unwrap_or_default()))
}

impl Series {
    /// Returns the file name of a backup taken at `time`, in seconds since the epoch.
    pub fn name(&self, time: u64, revision: Revision, extension: &str) -> String {
        let separator = if self.cluster.is_empty() { "" } else { "-" };
        format!("{time:012}-{revision}{separator}{}.{extension}", self.cluster)
    }

    /// Returns the time and name of each backup, oldest first.
    pub async fn list(&self) -> Result<Vec<(u64, String)>> {
        if matches!(&self.dir, Location::Local(path) if !path.exists()) {
            return Ok(Vec::new());
        }
        let own = self.dir.list().await?.into_iter().filter_map(|name| {
            let (time, _) = parse_name(&name).filter(|(_, cluster)| *cluster == self.cluster)?;
            Some((time, name))
        });
        Ok(own.collect())
    }

    /// Deletes the oldest backups. `newest` stays, even if the clock went backwards.
    pub async fn prune(&self, newest: &str) -> Result<()> {
        let mut others = self.list().await?;
        others.retain(|(_, name)| name != newest);
        others.truncate(others.len().saturating_sub(self.keep - 1));
        for (_, name) in others {
            self.dir.join(&name).delete().await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn pruning_spares_other_clusters_and_manual_backups() -> Result<()> {
        let tmp = tempfile::tempdir()?;
        let dir = Location::Local(tmp.path().to_owned());
        let series = |cluster: &str| Series { dir: dir.clone(), cluster: cluster.to_owned(), keep: 2 };
        let (own, other) = (series("a-restored-1"), series("a"));
        let name = |series: &Series, time| series.name(time, Revision(7), "snapshot");
        let kept = [name(&other, 1), name(&own, 2), name(&own, 5), "before-upgrade.snapshot".to_owned()];
        for name in kept.iter().chain(&[name(&own, 3), name(&own, 4)]) {
            std::fs::write(tmp.path().join(name), "")?;
        }
        own.prune(&name(&own, 2)).await?;
        assert_eq!(dir.list().await?, kept);
        Ok(())
    }
}
