//! Runs both systems alternately. Each part is saved to its own file, so an interrupted comparison can
//! resume.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::cluster::System;
use super::figures::Figures;
use super::suite::{Part, PartOutcome, Scale, build, run_part};
use super::{in_process, noop_server};

/// The systems to compare and the directory for results.
pub(crate) struct Comparison<'a> {
    pub(crate) xebec: &'a Path,
    pub(crate) etcd: &'a Path,
    pub(crate) dir: &'a Path,
    pub(crate) runs: usize,
    pub(crate) scale: &'a Scale,
    /// The deadline for starting new parts.
    pub(crate) until: Option<Instant>,
}

/// Reference measurements: the no-op server and the embedded store.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Reference {
    pub(crate) build: String,
    pub(crate) scale: Scale,
    /// The results of the no-op server.
    pub(crate) limit: Vec<Figures>,
    pub(crate) in_process: Option<Figures>,
}

/// All results of a comparison.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Measured {
    pub(crate) parts: Vec<PartOutcome>,
    /// The reference measurements of each run.
    pub(crate) references: Vec<Reference>,
    /// The number of parts not yet run.
    pub(crate) missing: usize,
}

impl Comparison<'_> {
    /// Runs the missing parts until the deadline and returns all results.
    pub(crate) fn run(&self) -> Result<Measured> {
        let runs = self.dir.join("runs");
        fs::create_dir_all(&runs).with_context(|| format!("{}", runs.display()))?;
        let mut measured = Measured::default();
        for run in 1..=self.runs {
            // Alternate the order so that neither system always benefits from a warm disk.
            let order =
                if run % 2 == 1 { [System::Etcd, System::Xebec] } else { [System::Xebec, System::Etcd] };
            for (part, system) in
                Part::selected(self.scale).into_iter().flat_map(|part| order.map(|one| (part, one)))
            {
                let file = runs.join(format!("{run:02}-{}-{part:?}.json", system.name()).to_lowercase());
                // Compaction is compared only against the same system, and takes etcd minutes, so measure
                // etcd's once.
                let windows = if system == System::Etcd && run > 1 { 0 } else { self.scale.windows };
                match self.part(&file, part, system, &Scale { windows, ..self.scale.clone() })? {
                    Some(outcome) => measured.parts.push(outcome),
                    None => measured.missing += 1,
                }
            }
            match self.reference(&runs.join(format!("{run:02}-reference.json")))? {
                Some(reference) => measured.references.push(reference),
                None => measured.missing += 1,
            }
        }
        Ok(measured)
    }

    fn part(&self, file: &Path, part: Part, system: System, scale: &Scale) -> Result<Option<PartOutcome>> {
        let binary = if system == System::Etcd { self.etcd } else { self.xebec };
        let build = build(binary)?;
        let fits = |kept: &PartOutcome| kept.scale == *scale && kept.build == build;
        self.once(file, fits, || {
            tracing::info!(file = %file.display(), system = system.name(), ?part, "starting part");
            run_part(system, binary, part, scale, &self.dir.join("cluster"))
        })
    }

    fn reference(&self, file: &Path) -> Result<Option<Reference>> {
        let build = build(self.xebec)?;
        let fits = |kept: &Reference| kept.scale == *self.scale && kept.build == build;
        self.once(file, fits, || {
            tracing::info!(file = %file.display(), "measuring the no-op server and the embedded store");
            let mut reference = Reference {
                build: build.clone(),
                scale: self.scale.clone(),
                limit: Vec::new(),
                in_process: None,
            };
            if self.scale.wants("limit") {
                reference.limit = noop_server::measure(self.xebec, self.scale)?;
            }
            if self.scale.wants("in-process") {
                let dir = self.dir.join("in-process");
                reference.in_process = Some(in_process::measure(self.xebec, self.scale, &dir)?);
            }
            Ok(reference)
        })
    }

    /// Returns the result cached in `file` if it matches this comparison; otherwise calls `run` and caches
    /// its result.
    fn once<T: Serialize + DeserializeOwned>(
        &self,
        file: &Path,
        fits: impl Fn(&T) -> bool,
        run: impl FnOnce() -> Result<T>,
    ) -> Result<Option<T>> {
        let kept = fs::read(file).ok().and_then(|bytes| serde_json::from_slice::<T>(&bytes).ok());
        if let Some(kept) = kept.filter(fits) {
            return Ok(Some(kept));
        }
        if self.until.is_some_and(|until| Instant::now() > until) {
            return Ok(None);
        }
        let outcome = run()?;
        write_json(file, &outcome)?;
        Ok(Some(outcome))
    }
}

/// Writes a JSON file atomically.
pub(crate) fn write_json<T: Serialize>(file: &Path, value: &T) -> Result<()> {
    let temporary: PathBuf = file.with_extension("temporary");
    fs::write(&temporary, serde_json::to_vec_pretty(value)?)?;
    fs::rename(&temporary, file).with_context(|| format!("{}", file.display()))
}

/// Converts a time limit in minutes to a deadline.
pub(crate) fn until(minutes: Option<f64>) -> Option<Instant> {
    minutes.map(|minutes| Instant::now() + Duration::from_secs_f64(minutes * 60.0))
}
