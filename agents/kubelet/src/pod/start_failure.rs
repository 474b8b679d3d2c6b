//! Container start errors and the waiting reasons that report them, like the sync results in
//! `pkg/kubelet/container`.

/// The reason and message of a container's `waiting` state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Waiting {
    pub(crate) reason: String,
    pub(crate) message: String,
}

/// The reason why a container failed to start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum StartFailure {
    /// The image pull failed.
    Pull(String),
    /// A precondition is not met yet, such as a missing ConfigMap.
    Blocked(Waiting),
    /// The container started, but its postStart hook failed, so it must be killed.
    HookFailed { id: String, error: String },
    /// The runtime created the container but failed to start it. It will be observed as exited.
    RunFailed(Waiting),
}

pub(crate) fn waiting(reason: &str, message: impl Into<String>) -> Waiting {
    Waiting { reason: reason.to_owned(), message: message.into() }
}
