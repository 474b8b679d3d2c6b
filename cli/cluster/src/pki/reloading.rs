//! Values that are rebuilt when their files change. The upstream counterpart is
//! `k8s.io/apiserver/pkg/server/dynamiccertificates`.

use std::path::PathBuf;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::Result;

use crate::files;

/// The minimum time between two reads of the files.
pub const RELOAD_INTERVAL: Duration = Duration::from_secs(1);

type Build<T> = Box<dyn Fn(&[String]) -> Result<T> + Send + Sync>;

/// A value that is built from text files, which are reread when it is used.
pub struct Reloading<T> {
    paths: Vec<PathBuf>,
    build: Build<T>,
    state: Mutex<State<T>>,
}

struct State<T> {
    read_at: Instant,
    /// The last contents of the files, which may be invalid.
    contents: Vec<String>,
    current: T,
}

fn read(paths: &[PathBuf]) -> Result<Vec<String>> {
    paths.iter().map(|path| files::read_to_string(path)).collect()
}

impl<T: Clone> Reloading<T> {
    /// Loads the files, which must be valid now. `build` receives their contents in the order of `paths`.
    pub fn load(
        paths: Vec<PathBuf>,
        build: impl Fn(&[String]) -> Result<T> + Send + Sync + 'static,
    ) -> Result<Reloading<T>> {
        let contents = read(&paths)?;
        let state = Mutex::new(State { read_at: Instant::now(), current: build(&contents)?, contents });
        Ok(Reloading { paths, build: Box::new(build), state })
    }

    /// Returns the latest valid value. Files are replaced one after the other, so they may not match briefly.
    pub fn current(&self) -> T {
        self.current_at(Instant::now())
    }

    pub(super) fn current_at(&self, now: Instant) -> T {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        if now.saturating_duration_since(state.read_at) >= RELOAD_INTERVAL {
            state.read_at = now;
            if let Some(contents) = read(&self.paths).ok().filter(|contents| *contents != state.contents) {
                match (self.build)(&contents) {
                    Ok(renewed) => {
                        tracing::info!(paths = ?self.paths, "reloaded certificates");
                        state.current = renewed;
                    }
                    Err(error) => tracing::warn!(
                        paths = ?self.paths,
                        error = format!("{error:#}"),
                        "invalid certificate or key; keeping the previous one"
                    ),
                }
                state.contents = contents;
            }
        }
        state.current.clone()
    }
}

impl<T> std::fmt::Debug for Reloading<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Reloading").field(&self.paths).finish()
    }
}
