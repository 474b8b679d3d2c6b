//! Container images: pulls and garbage collection. The upstream counterpart is `pkg/kubelet/images`.

pub(crate) mod archives;
pub(crate) mod gc;
pub(crate) mod pull;
