//! Container termination messages (`terminationMessagePath` and `terminationMessagePolicy`). The upstream
//! counterpart is `getTerminationMessage` in `pkg/kubelet/kuberuntime`.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use nix::fcntl::OFlag;

use crate::runtime::observed::Container;

/// Limits on the message file and on the log fallback, as upstream.
const MESSAGE_BYTES_MAX: u64 = 4096;
const LOG_FALLBACK_BYTES_MAX: usize = 2048;
const LOG_FALLBACK_LINES_MAX: usize = 80;
/// Size of the log tail read for the fallback. The runtime limits log lines to 16 KiB.
const LOG_BYTES_READ: u64 = 64 * 1024;

/// Reads the termination message file. If that is empty, the container failed and its policy is
/// `FallbackToLogsOnError`, returns the tail of the log instead.
pub(crate) fn termination_message(container: &Container, exit_code: i32) -> Option<String> {
    let file = container.message_file.as_ref();
    let file = file.and_then(|path| read_tail(path, MESSAGE_BYTES_MAX).ok()).unwrap_or_default();
    if !file.is_empty() {
        return Some(String::from_utf8_lossy(&file).into_owned());
    }
    if !container.message_from_log || exit_code == 0 {
        return None;
    }
    let log = read_tail(&container.log_path, LOG_BYTES_READ).ok()?;
    // A CRI log line is `time stream tag text`. The tag `P` marks a partial line.
    let line_text = |line: &str| {
        let mut parts = line.splitn(4, ' ');
        let (tag, text) = (parts.nth(2)?, parts.next()?);
        Some(format!("{text}{}", if tag.starts_with('P') { "" } else { "\n" }))
    };
    // The first line of a truncated read may be incomplete.
    let is_truncated = log.len() as u64 == LOG_BYTES_READ;
    let log = String::from_utf8_lossy(&log);
    let lines: Vec<String> = log.lines().skip(usize::from(is_truncated)).filter_map(line_text).collect();
    let from = lines.len().saturating_sub(LOG_FALLBACK_LINES_MAX);
    let text = lines[from..].concat();
    let cut = text.len().saturating_sub(LOG_FALLBACK_BYTES_MAX);
    let start = text.ceil_char_boundary(cut);
    Some(text[start..].to_owned())
}

/// Reads at most the last `bytes_max` bytes of a file.
fn read_tail(path: &Path, bytes_max: u64) -> io::Result<Vec<u8>> {
    // A volume can put anything at the message path, and opening a FIFO or a device may block or act on it.
    if !std::fs::metadata(path)?.is_file() {
        return Err(io::ErrorKind::InvalidInput.into());
    }
    let mut file = File::options().read(true).custom_flags(OFlag::O_NONBLOCK.bits()).open(path)?;
    let size = file.metadata()?.len();
    file.seek(SeekFrom::Start(size.saturating_sub(bytes_max)))?;
    let mut bytes = Vec::new();
    file.take(bytes_max).read_to_end(&mut bytes)?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::tests::{container, exited};

    #[test]
    fn long_and_non_utf8_messages_are_truncated_and_decoded() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        let log_path = dir.path().join("0.log");
        let ended =
            Container { log_path: log_path.clone(), message_from_log: true, ..container("c", 0, exited(1)) };
        std::fs::write(&log_path, b"t stdout F caf\xe9\nt stderr P no \nt stderr F more\n")?;
        assert_eq!(termination_message(&ended, 1).as_deref(), Some("caf\u{fffd}\nno more\n"));
        assert_eq!(termination_message(&ended, 0), None);
        let long = "t stdout F far too long\n".repeat(10_000) + "t stdout F end\n";
        std::fs::write(&log_path, long)?;
        let message = termination_message(&ended, 1).unwrap_or_default();
        assert!(message.starts_with("far too long\n") && message.ends_with("\nend\n"), "{message}");
        assert_eq!(message.lines().count(), LOG_FALLBACK_LINES_MAX);
        std::fs::write(&log_path, "x".repeat(5000) + "end")?;
        let message_file = Some(log_path);
        let message = termination_message(&Container { message_file, ..ended }, 0).unwrap_or_default();
        assert!(message.len() == 4096 && message.ends_with("xend"), "{message}");
        Ok(())
    }

    #[test]
    fn fifo_at_the_message_path_is_not_read() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        let fifo = dir.path().join("fifo");
        nix::unistd::mkfifo(&fifo, nix::sys::stat::Mode::S_IRWXU)?;
        let ended = Container { message_file: Some(fifo), ..container("c", 0, exited(0)) };
        assert_eq!(termination_message(&ended, 0), None);
        Ok(())
    }
}
