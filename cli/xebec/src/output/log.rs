//! The format of log lines.

use std::fmt;
use std::io::{self, Write};
use std::sync::LazyLock;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread;

use tracing::{Level, Metadata};
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::fmt::format::{DefaultFields, Writer};
use tracing_subscriber::fmt::{FormatFields, MakeWriter};

/// The number of messages in [`DEFERRED`] beyond which further ones are dropped.
const DEFERRED_MAX: usize = 256;

/// The queue to a thread that writes the messages of a worker's heartbeat thread. The log may be on a stalled disk, and
/// waiting for it would cost the node its fenced pods.
static DEFERRED: LazyLock<SyncSender<Vec<u8>>> = LazyLock::new(|| {
    let (sender, messages) = sync_channel::<Vec<u8>>(DEFERRED_MAX);
    // A failure to log, or to start the thread that logs, cannot be reported anywhere.
    let _ = thread::Builder::new().name("log".to_owned()).spawn(move || {
        for message in messages {
            let _ = io::stderr().write_all(&message);
        }
    });
    sender
});

/// The default format with control characters escaped, because log lines quote objects and responses.
pub(crate) struct EscapedFields;

impl<'a> FormatFields<'a> for EscapedFields {
    fn format_fields<R: RecordFields>(&self, mut writer: Writer<'a>, fields: R) -> fmt::Result {
        let mut text = String::new();
        DefaultFields::new().format_fields(Writer::new(&mut text), fields)?;
        writer.write_str(&ctl::terminal::escape(&text))
    }
}

/// Standard error. In the journal, each line starts with its priority, which journald removes; see sd-daemon(3).
pub(crate) struct Stderr {
    is_journal: bool,
}

impl Stderr {
    pub(crate) fn detect() -> Stderr {
        Stderr { is_journal: cluster::systemd::is_stderr_journal() }
    }

    /// Returns what precedes each line of a message.
    fn prefix(&self, level: Level) -> &'static str {
        match level {
            _ if !self.is_journal => "",
            Level::ERROR => "<3>",
            Level::WARN => "<4>",
            Level::INFO => "<6>",
            _ => "<7>",
        }
    }

    /// Returns the text of an error that does not go through the log.
    pub(crate) fn error_lines(&self, text: &str) -> String {
        text.split_inclusive('\n').flat_map(|line| [self.prefix(Level::ERROR), line]).collect()
    }
}

impl MakeWriter<'_> for Stderr {
    type Writer = Prefixed;

    fn make_writer(&self) -> Prefixed {
        Prefixed(self.prefix(Level::INFO))
    }

    fn make_writer_for(&self, metadata: &Metadata<'_>) -> Prefixed {
        Prefixed(self.prefix(*metadata.level()))
    }
}

/// A writer to standard error that is given one whole message at a time.
pub(crate) struct Prefixed(&'static str);

impl Write for Prefixed {
    fn write(&mut self, message: &[u8]) -> io::Result<usize> {
        let lines = message.split_inclusive(|byte| *byte == b'\n').flat_map(|line| [self.0.as_bytes(), line]);
        // One write keeps the lines of the master and its child processes apart.
        let text = lines.collect::<Vec<_>>().concat();
        if thread::current().name() == Some(worker::HEARTBEAT_THREAD) {
            DEFERRED.try_send(text).map_err(io::Error::other)?;
        } else {
            io::stderr().write_all(&text)?;
        }
        Ok(message.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        io::stderr().flush()
    }
}
