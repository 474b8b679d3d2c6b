//! A wall clock that a scenario can step while processes run, as NTP does. It reaches them through `LD_PRELOAD`.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};

const SOURCE: &str = r#"
#include <fcntl.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static volatile long *offset = MAP_FAILED;

__attribute__((constructor)) static void map(void) {
    int file = open(OFFSET_FILE, O_RDONLY);
    if (file < 0) return;
    offset = mmap(0, sizeof *offset, PROT_READ, MAP_SHARED, file, 0);
    close(file);
}
int clock_gettime(clockid_t clock, struct timespec *now) {
    long failed = syscall(SYS_clock_gettime, clock, now);
    if (!failed && clock == CLOCK_REALTIME && offset != MAP_FAILED) now->tv_sec += *offset;
    return (int)failed;
}
"#;

/// The clock of one simulated host.
pub struct WallClock {
    offset: File,
    prefix: String,
}

impl WallClock {
    /// Creates a correct clock, with its files in `dir`.
    pub fn new(dir: &Path) -> Result<WallClock> {
        let [source, library, offset] = ["clock.c", "clock.so", "clock.offset"].map(|name| dir.join(name));
        fs::write(&source, SOURCE)?;
        let mut cc = Command::new("cc");
        cc.args(["-shared", "-fPIC", &format!("-DOFFSET_FILE={offset:?}"), "-o"]).arg(&library).arg(&source);
        ensure!(
            cc.status().context("failed to start cc")?.success(),
            "failed to compile the preload library"
        );
        let clock = WallClock {
            offset: File::create(offset)?,
            prefix: format!("env LD_PRELOAD={}", library.display()),
        };
        clock.set(0)?;
        Ok(clock)
    }

    /// Puts the clock `seconds` ahead of the real one.
    pub fn set(&self, seconds: i64) -> Result<()> {
        Ok(self.offset.write_all_at(&seconds.to_ne_bytes(), 0)?)
    }

    /// Returns a shell command that runs `line` with this clock.
    pub fn wrap(&self, line: &str) -> String {
        format!("{} {line}", self.prefix)
    }
}
