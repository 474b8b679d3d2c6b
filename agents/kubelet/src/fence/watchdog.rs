//! The kernel's watchdog device, which resets the host unless it is written to. See `watchdog-api.rst` in Linux.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::libc;

use super::files::failed_to;

/// The device is last fed before a permit's deadline, so this must be below the margin of [`fencing::Timing`].
const TIMEOUT_SECONDS: libc::c_int = 4;
/// Stops the timer if it is the last thing written before the device is closed.
const MAGIC_CLOSE: &[u8] = b"V";

/// At most one open device. Dropping it leaves the timer running, so that a crash resets the host.
#[derive(Default)]
pub(super) struct Watchdog {
    open: Option<(PathBuf, File)>,
}

impl Watchdog {
    /// Restarts the timer of the `wanted` device, and stops that of any other.
    pub(super) fn feed(&mut self, wanted: Option<&Path>) -> io::Result<()> {
        if let Some((path, device)) = &mut self.open
            && Some(path.as_path()) == wanted
        {
            return device.write_all(b"\0").map_err(failed_to("feed the watchdog", path));
        }
        self.close()?;
        if let Some(path) = wanted {
            self.open =
                Some((path.to_owned(), open(path).map_err(failed_to("use --fencing-watchdog", path))?));
        }
        Ok(())
    }

    /// Stops the timer.
    pub(super) fn close(&mut self) -> io::Result<()> {
        let Some((path, mut device)) = self.open.take() else { return Ok(()) };
        device.write_all(MAGIC_CLOSE).map_err(failed_to("stop the watchdog", &path))
    }
}

fn open(path: &Path) -> io::Result<File> {
    if !path.metadata()?.file_type().is_char_device() {
        return Err(io::Error::other("it is not a character device"));
    }
    let mut device = File::options().write(true).open(path)?;
    let reason = match set_timeout(&device) {
        Ok(..=TIMEOUT_SECONDS) => return Ok(device),
        Ok(seconds) => format!("its shortest is {seconds} s"),
        Err(error) => error.to_string(),
    };
    device.write_all(MAGIC_CLOSE)?;
    Err(io::Error::other(format!(
        "it does not accept a timeout of {TIMEOUT_SECONDS} s ({reason}); try softdog"
    )))
}

/// Issues `WDIOC_SETTIMEOUT`, and returns the timeout that the driver has chosen, in seconds.
#[allow(unsafe_code, reason = "the timeout can be set only with an ioctl")]
fn set_timeout(device: &File) -> nix::Result<libc::c_int> {
    let request = libc::_IOWR::<libc::c_int>(b'W'.into(), 6);
    let mut seconds = TIMEOUT_SECONDS;
    // SAFETY: the request reads and writes one `int`, which outlives the call.
    Errno::result(unsafe { libc::ioctl(device.as_raw_fd(), request, &raw mut seconds) })?;
    Ok(seconds)
}
