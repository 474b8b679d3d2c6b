//! Container Storage Interface (CSI) volumes. The upstream counterpart is `pkg/volume/csi`.
//!
//! A driver *registers* through a socket in `plugins_registry`. A volume is *attached* to the node by the control
//! plane, *staged* once per node, and *published* once per pod.
//!
//! # Invariants
//! - A volume is in the Node's `status.volumesInUse` from before its attachment is checked until it is unstaged,
//!   so the attach/detach controller does not detach it meanwhile.
//! - A `vol_data.json` exists from before the first call to the driver until the last has succeeded, so a restarted
//!   kubelet can undo every call. It is in the pod's directory until the volume is unpublished, and then beside the
//!   staging directory.
//! - Calls that change one volume never overlap.

mod api;
pub(crate) mod error;
pub(crate) mod mounter;
mod node_info;
mod registration;
pub(crate) mod source;
