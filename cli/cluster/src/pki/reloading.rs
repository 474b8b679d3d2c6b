//! Values that are rebuilt when their files change. The upstream counterpart is
//! `k8s.io/apiserver/pkg/server/dynamiccertificates`.
//!
//! The values are used in TLS handshakes, also on the store's thread, so using one never touches a file. One job per
//! process rereads the files of all of them; see [`start`].

use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::Duration;

use anyhow::{Context, Result};
use component_base::{Impact, Job, Tasks};
use parking_lot::Mutex;

/// The time between two reads of the files.
pub const RELOAD_INTERVAL: Duration = Duration::from_secs(1);

/// Files are replaced one after the other, so they may not match briefly.
const JOB: Job = Job::new(
    "certificates",
    Impact::Degraded,
    "repair the certificate files or their file system; until then the previous certificates stay in use",
)
.tolerating(RELOAD_INTERVAL.saturating_mul(2));

/// The files of all values in this process.
static SOURCES: Mutex<Vec<Weak<Source>>> = Mutex::new(Vec::new());

type Apply = Box<dyn Fn(&[Vec<u8>]) -> Result<()> + Send + Sync>;

/// A value that is built from files. Clones share it.
#[derive(Clone)]
pub struct Reloading<T> {
    source: Arc<Source>,
    current: Arc<Mutex<T>>,
}

struct Source {
    paths: Vec<PathBuf>,
    apply: Apply,
    /// The contents from which the current value was built.
    contents: Mutex<Vec<Vec<u8>>>,
}

impl<T: Clone + Send + 'static> Reloading<T> {
    /// Loads text files, which must be valid now. `build` receives their contents in the order of `paths`.
    pub fn load(
        paths: Vec<PathBuf>,
        build: impl Fn(&[String]) -> Result<T> + Send + Sync + 'static,
    ) -> Result<Reloading<T>> {
        Reloading::load_bytes(paths, move |contents| {
            let texts: Result<Vec<String>, _> = contents.iter().cloned().map(String::from_utf8).collect();
            build(&texts.context("expected PEM, not binary data")?)
        })
    }

    /// Like [`Reloading::load`], for files that may be binary.
    pub fn load_bytes(
        paths: Vec<PathBuf>,
        build: impl Fn(&[Vec<u8>]) -> Result<T> + Send + Sync + 'static,
    ) -> Result<Reloading<T>> {
        let contents = read(&paths)?;
        let current = Arc::new(Mutex::new(build(&contents)?));
        let shared = current.clone();
        let apply = move |contents: &[Vec<u8>]| {
            let renewed = build(contents)?;
            *shared.lock() = renewed;
            Ok(())
        };
        Ok(Reloading { source: Source::register(paths, contents, Box::new(apply)), current })
    }

    /// Returns the latest valid value.
    pub fn current(&self) -> T {
        self.current.lock().clone()
    }
}

impl<T> std::fmt::Debug for Reloading<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Reloading").field(&self.source.paths).finish()
    }
}

impl Source {
    fn register(paths: Vec<PathBuf>, contents: Vec<Vec<u8>>, apply: Apply) -> Arc<Source> {
        let source = Arc::new(Source { paths, apply, contents: Mutex::new(contents) });
        let mut sources = SOURCES.lock();
        sources.retain(|source| source.strong_count() > 0);
        sources.push(Arc::downgrade(&source));
        source
    }

    fn reload(&self) -> Result<()> {
        // If another thread is reading these files, it may be hung.
        let Some(mut known) = self.contents.try_lock() else { return Ok(()) };
        let contents = read(&self.paths)?;
        if contents != *known {
            (self.apply)(&contents)
                .with_context(|| format!("invalid certificate or key in {:?}", self.paths))?;
            tracing::info!(paths = ?self.paths, "reloaded certificates");
            *known = contents;
        }
        Ok(())
    }
}

fn read(paths: &[PathBuf]) -> Result<Vec<Vec<u8>>> {
    paths
        .iter()
        .map(|path| std::fs::read(path).with_context(|| format!("failed to read {}", path.display())))
        .collect()
}

/// Rereads the files of all values, and returns the first error. Blocks.
pub fn reload_all() -> Result<()> {
    let sources: Vec<Arc<Source>> = SOURCES.lock().iter().filter_map(Weak::upgrade).collect();
    let mut outcome = Ok(());
    for source in sources {
        outcome = outcome.and(source.reload());
    }
    outcome
}

/// Starts the job that keeps all values current. Every server calls this once.
pub fn start(tasks: &Tasks) -> io::Result<()> {
    tasks.spawn_isolated(JOB, |task| async move {
        loop {
            tokio::time::sleep(RELOAD_INTERVAL).await;
            task.report(reload_all());
        }
    })
}
