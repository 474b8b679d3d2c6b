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

/// The name of a scheduled backup.
struct Name<'a> {
    /// Seconds since the epoch, by a clock that may have been wrong.
    time: u64,
    revision: u64,
    cluster: &'a str,
}

impl Name<'_> {
    fn parse(name: &str) -> Option<Name<'_>> {
        let mut parts = name.rsplit_once('.')?.0.splitn(3, '-');
        let time = parts.next().filter(|time| time.len() == 12 && time.starts_with('0'))?.parse().ok()?;
        Some(Name { time, revision: parts.next()?.parse().ok()?, cluster: parts.next().unwrap_or_default() })
    }

    /// Returns the time, or `None`, which sorts first, if it is after `now` and therefore wrong.
    fn plausible_time(&self, now: u64) -> Option<u64> {
        (self.time <= now).then_some(self.time)
    }

    /// Orders the backups of one series. Without a cluster ID, a restore may have lowered the revision meanwhile.
    fn age_key(&self, now: u64) -> (u64, Option<u64>) {
        (if self.cluster.is_empty() { 0 } else { self.revision }, self.plausible_time(now))
    }
}

/// Returns the newest backup of the cluster that was last to write one of `names`, at the time `now`.
pub(crate) fn newest(names: &[String], now: u64) -> Option<&String> {
    let parsed = || names.iter().filter_map(|name| Some((name, Name::parse(name)?)));
    let (_, last) = parsed().max_by_key(|(_, parsed)| parsed.plausible_time(now))?;
    let series = parsed().filter(|(_, parsed)| parsed.cluster == last.cluster);
    series.max_by_key(|(_, parsed)| parsed.age_key(now)).map(|(name, _)| name)
}

impl Series {
    /// Returns the file name of a backup taken at `time`, in seconds since the epoch.
    pub fn name(&self, time: u64, revision: Revision, extension: &str) -> String {
        let separator = if self.cluster.is_empty() { "" } else { "-" };
        format!("{time:012}-{revision}{separator}{}.{extension}", self.cluster)
    }

    /// Returns the time and name of each backup, oldest first as far as can be told at the time `now`.
    pub async fn list(&self, now: u64) -> Result<Vec<(u64, String)>> {
        if matches!(&self.dir, Location::Local(path) if !path.exists()) {
            return Ok(Vec::new());
        }
        let names = self.dir.list().await?;
        let parsed = names.iter().filter_map(|name| Some((Name::parse(name)?, name)));
        let mut own: Vec<_> = parsed.filter(|(parsed, _)| parsed.cluster == self.cluster).collect();
        own.sort_by_key(|(parsed, _)| parsed.age_key(now));
        Ok(own.into_iter().map(|(parsed, name)| (parsed.time, name.clone())).collect())
    }

    /// Deletes the oldest backups. `newest` has just been written, and stays.
    pub async fn prune(&self, newest: &str) -> Result<()> {
        let mut others = self.list(Name::parse(newest).map_or(u64::MAX, |name| name.time)).await?;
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

    #[tokio::test]
    async fn backups_from_a_clock_that_was_ahead_are_not_the_newest() -> Result<()> {
        for cluster in ["a", ""] {
            let tmp = tempfile::tempdir()?;
            let series =
                Series { dir: Location::Local(tmp.path().to_owned()), cluster: cluster.to_owned(), keep: 2 };
            let names = [(900, 1), (901, 2), (10, 3), (11, 4)]
                .map(|(time, at)| series.name(time, Revision(at), "snapshot"));
            names.iter().try_for_each(|name| std::fs::write(tmp.path().join(name), ""))?;
            assert_eq!(newest(&names, 12), Some(&names[3]));
            series.prune(&names[3]).await?;
            assert_eq!(series.dir.list().await?, names[2..]);
        }
        let later = ["000000000900-1-a.x", "000000000011-4-a.x", "000000000005-9-b.x"].map(str::to_owned);
        assert_eq!(newest(&later, 1000), Some(&later[1]));
        Ok(())
    }
}
