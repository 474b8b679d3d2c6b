//! Commands that are printed for the user to paste into a shell.

/// Quotes a word for a POSIX shell. Backslashes stay outside the quotes, where fish reads them the same way.
pub fn quote(word: &str) -> String {
    if word.chars().all(|it| it.is_ascii_alphanumeric() || "-_./:=@".contains(it)) {
        return word.to_owned();
    }
    let mut quoted = String::from("'");
    for character in word.chars() {
        match character {
            '\'' | '\\' => quoted.extend(['\'', '\\', character, '\'']),
            _ => quoted.push(character),
        }
    }
    quoted + "'"
}
