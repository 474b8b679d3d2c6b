//! Pod status: computes it from the runtime's state and writes it to the API server. The upstream counterpart
//! is `pkg/kubelet/status`.

pub(crate) mod generate;
pub(crate) mod manager;
pub(crate) mod termination_message;
#[cfg(test)]
mod tests;
