//! Looking up drills, workloads and nemeses by name.

/// A name that is none of the choices.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("unknown {what} {name}; choose from {}", .choices.join(", "))]
pub struct UnknownName {
    what: &'static str,
    name: String,
    choices: Vec<&'static str>,
}

pub(crate) fn find<T: Copy>(
    what: &'static str,
    all: &[(T, &'static str)],
    name: &str,
) -> Result<T, UnknownName> {
    match all.iter().find(|(_, known)| *known == name) {
        Some((found, _)) => Ok(*found),
        None => Err(UnknownName {
            what,
            name: name.to_owned(),
            choices: all.iter().map(|entry| entry.1).collect(),
        }),
    }
}
