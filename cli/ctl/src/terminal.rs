//! Writing to the terminal: color, escaping, progress and prompts.

use std::io::{IsTerminal, Write, stderr, stdin, stdout};

use anyhow::Result;

/// A text style. The discriminant is its SGR parameter.
#[derive(Clone, Copy)]
pub(crate) enum Color {
    Bold = 1,
    Red = 31,
    Green = 32,
    Yellow = 33,
    Cyan = 36,
}

fn takes_color(stream: &impl IsTerminal) -> bool {
    stream.is_terminal()
        && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty())
        && std::env::var_os("TERM").is_none_or(|term| term != "dumb")
}

fn styled(color: Option<Color>, text: &str, stream: &impl IsTerminal) -> String {
    match color.filter(|_| takes_color(stream)) {
        Some(color) => format!("\x1b[{}m{text}\x1b[0m", color as u8),
        None => text.to_owned(),
    }
}

/// Colors `text` if standard output is a terminal.
pub(crate) fn paint(color: Option<Color>, text: &str) -> String {
    styled(color, text, &stdout())
}

/// Returns the color of a word that names a state.
pub(crate) fn state_color(word: &str) -> Option<Color> {
    const GOOD: &[&str] = &[
        "Running", "Ready", "Active", "Bound", "Complete", "Leader", "ADDED", "created", "healthy", "started",
    ];
    const PENDING: &[&str] = &[
        "Pending",
        "ContainerCreating",
        "PodInitializing",
        "Terminating",
        "Warning",
        "Learner",
        "MODIFIED",
        "configured",
        "degraded",
    ];
    const BAD: &[&str] = &[
        "Failed",
        "Evicted",
        "OOMKilled",
        "NotReady",
        "Unreachable",
        "unreachable",
        "DELETED",
        "ErrImagePull",
    ];
    let is_bad = BAD.contains(&word) || word.ends_with("Error") || word.ends_with("BackOff");
    [(GOOD.contains(&word), Color::Green), (PENDING.contains(&word), Color::Yellow), (is_bad, Color::Red)]
        .into_iter()
        .find_map(|(applies, color)| applies.then_some(color))
}

/// Colors the words of `text` that name a state, if standard output is a terminal.
pub fn highlight(text: &str) -> String {
    let word = |piece: &str| {
        let word = piece.trim_end();
        paint(state_color(word), word) + &piece[word.len()..]
    };
    text.split_inclusive(char::is_whitespace).map(word).collect()
}

/// Replaces the control characters with which an object could rewrite the screen, except tabs and line feeds.
pub(crate) fn escape(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        match character {
            '\x1b' => escaped.push_str("^["),
            '\n' | '\t' => escaped.push(character),
            _ if character.is_control() => escaped.extend(character.escape_default()),
            _ => escaped.push(character),
        }
    }
    escaped
}

/// Writes to standard output.
pub(crate) fn write(bytes: impl AsRef<[u8]>) -> Result<()> {
    let mut out = stdout().lock();
    out.write_all(bytes.as_ref())?;
    Ok(out.flush()?)
}

/// Writes a line to standard output.
pub(crate) fn line(text: impl std::fmt::Display) -> Result<()> {
    write(format!("{text}\n"))
}

/// Writes a line to standard error.
pub(crate) fn notice(color: Option<Color>, text: &str) {
    // There is nowhere to report a failure.
    let _ = writeln!(stderr(), "{}", styled(color, &escape(text), &stderr()));
}

/// Writes a warning to standard error.
pub(crate) fn warn(text: &str) {
    notice(Some(Color::Yellow), &format!("Warning: {text}"));
}

/// Asks a yes-or-no question. Returns `None` if there is no terminal to ask on.
pub(crate) fn confirm(question: &str) -> Result<Option<bool>> {
    if !stdin().is_terminal() {
        return Ok(None);
    }
    write!(stderr(), "{question} (y/N): ")?;
    let mut response = String::new();
    stdin().read_line(&mut response)?;
    Ok(Some(matches!(response.trim(), "y" | "Y" | "yes")))
}

/// A status line on a terminal, which is erased on drop.
pub(crate) struct Progress;

impl Progress {
    pub(crate) fn show(&self, text: &str) {
        if takes_color(&stderr()) {
            let _ = write!(stderr(), "\r\x1b[K{}", escape(text));
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.show("");
    }
}
