//! Finds out when each pod really ran, from its own records or from its processes.
//!
//! The API cannot tell: a pod that it has deleted still runs on a worker that has not heard of that.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufRead, BufReader, ErrorKind, Seek, SeekFrom};
use std::ops::Range;
use std::path::{Path, PathBuf};

use anyhow::{Result, bail, ensure};
use client::json::text;
use serde_json::Value;

use crate::file::spec::NeverTwo;
use crate::place::Site;

/// The time from the first sign of a pod to the last.
#[derive(Clone, Debug, Default)]
pub(super) struct PodRun {
    pub(super) name: String,
    pub(super) worker: String,
    pub(super) time: Range<u64>,
}

/// The evidence for one `neverTwo`.
pub(super) struct Holders<'a> {
    pub(super) rule: &'a NeverTwo,
    records: Option<PathBuf>,
    /// The length of the records that have been read.
    offset: u64,
    /// By UID.
    runs: BTreeMap<String, PodRun>,
    failure: Option<anyhow::Error>,
}

impl<'a> Holders<'a> {
    pub(super) fn new(rule: &'a NeverTwo, shared_dir: &Path) -> Holders<'a> {
        let records = rule.records.as_ref().map(|path| shared_dir.join(path));
        Holders { rule, records, offset: 0, runs: BTreeMap::new(), failure: None }
    }

    pub(super) fn sample(&mut self, site: &dyn Site, now: u64) {
        if let Some(path) = self.records.clone() {
            if let Err(error) = self.read_records(&path, now) {
                self.failure.get_or_insert(error);
            }
        } else {
            for uid in site.running_pods() {
                self.extend(&uid, now);
            }
        }
    }

    fn extend(&mut self, uid: &str, at: u64) -> &mut PodRun {
        let first = || PodRun { time: at..at, ..PodRun::default() };
        let run = self.runs.entry(uid.to_owned()).or_insert_with(first);
        run.time.end = at;
        run
    }

    /// Dates the new lines a nanosecond apart. Their order in the file thus decides an overlap, and no writer's clock.
    fn read_records(&mut self, path: &Path, now: u64) -> Result<()> {
        let mut file = match File::open(path) {
            Err(error) if error.kind() == ErrorKind::NotFound && self.offset == 0 => return Ok(()),
            opened => opened?,
        };
        ensure!(file.metadata()?.len() >= self.offset, "the file shrank; writers must append");
        file.seek(SeekFrom::Start(self.offset))?;
        let mut reader = BufReader::new(file);
        let mut at = now;
        loop {
            let mut line = String::new();
            reader.read_line(&mut line)?;
            if !line.ends_with('\n') {
                return Ok(());
            }
            let words: Vec<&str> = line.split_whitespace().collect();
            let [name, worker, uid, ..] = words[..] else {
                bail!("{line:?} does not start with POD NODE UID")
            };
            let run = self.extend(uid, at);
            run.name = name.to_owned();
            run.worker = worker.to_owned();
            self.offset += line.len() as u64;
            at += 1;
        }
    }

    /// Returns the runs of the pods that the rule selects. `pods` has their objects by UID.
    pub(super) fn runs(&self, pods: &BTreeMap<String, Value>) -> Result<Vec<PodRun>> {
        if let Some(error) = &self.failure {
            bail!("the records are unreadable: {error:#}");
        }
        let Some(labels) = &self.rule.pods else { return Ok(self.runs.values().cloned().collect()) };
        let mut runs = Vec::new();
        for (uid, pod) in pods.iter().filter(|(_, pod)| labels.matches(pod)) {
            if let Some(run) = self.runs.get(uid) {
                let name = match text(&pod["metadata"]["namespace"]) {
                    "default" => text(&pod["metadata"]["name"]).to_owned(),
                    namespace => format!("{namespace}/{}", text(&pod["metadata"]["name"])),
                };
                runs.push(PodRun { name, worker: text(&pod["spec"]["nodeName"]).to_owned(), ..run.clone() });
            }
        }
        Ok(runs)
    }
}

#[cfg(test)]
mod tests {
    use checker::{Fault, History};

    use super::super::expectations::judge_holders;
    use super::*;

    const SECOND: u64 = 1_000_000_000;

    /// Appends each text at its second, while worker w1 is cut off from second 10 on. Returns the verdicts.
    fn verdicts(appends: &[(u64, &str)]) -> Result<Vec<&'static str>> {
        let rule: NeverTwo = yaml_serde::from_str("{records: log, perName: true, replacedWithin: 30s}")?;
        let dir = tempfile::tempdir()?;
        let path = dir.path().join("log");
        let mut holders = Holders::new(&rule, dir.path());
        let mut content = String::new();
        for (second, text) in appends {
            content += text;
            std::fs::write(&path, &content)?;
            holders.failure = holders.read_records(&path, second * SECOND).err();
        }
        let cut = Fault {
            from: 10 * SECOND,
            until: 90 * SECOND,
            workers: vec!["w1".to_owned()],
            ..Fault::default()
        };
        let mut history = History { faults: vec![cut], ..History::default() };
        judge_holders(&mut history, &rule, holders.runs(&BTreeMap::new()), 100 * SECOND);
        Ok(history.findings.iter().map(|finding| finding.verdict.name()).collect())
    }

    #[test]
    fn one_late_record_is_an_overlap() -> Result<()> {
        assert_eq!(verdicts(&[(1, "db w1 a\n"), (30, "db w1 a\ndb w2 b\n")])?, ["pass", "pass"]);
        assert_eq!(verdicts(&[(1, "db w1 a\n"), (30, "db w2 b\ndb w1 a\n")])?, ["violation", "pass"]);
        Ok(())
    }

    #[test]
    fn other_identities_and_unfinished_lines_are_no_overlap() -> Result<()> {
        assert_eq!(verdicts(&[(1, "db w1 a\nweb w2 c\ndb w"), (30, "1 a\ndb w2 b\n")])?, ["pass", "pass"]);
        Ok(())
    }

    #[test]
    fn replacement_is_timed_from_the_fault() -> Result<()> {
        assert_eq!(
            verdicts(&[(1, "db w1 a\n"), (25, "db w1 a\n"), (41, "db w2 b\n")])?,
            ["pass", "violation"]
        );
        assert_eq!(verdicts(&[(1, "db w1 a\n")])?, ["pass", "violation"]);
        Ok(())
    }

    #[test]
    fn missing_evidence_is_no_pass() -> Result<()> {
        assert_eq!(verdicts(&[])?, ["unknown", "unknown"]);
        assert_eq!(verdicts(&[(1, "db w2 a\n")])?, ["pass", "unknown"]);
        assert_eq!(verdicts(&[(1, "hello\n")])?, ["unknown"]);
        Ok(())
    }
}
