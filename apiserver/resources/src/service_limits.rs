//! What the nodes' proxies do not do for a Service, because it would harm the cluster. The API server warns about
//! it. There is no upstream counterpart.

/// The TCP ports of the Raft peers, the API servers and the kubelets. `externalIPs` do not apply to them, or any
/// Service could name a master's address and cut the nodes off.
pub const CONTROL_PLANE_PORTS: [u16; 3] = [2380, 6443, 10250];

/// The number of ports, or of external addresses and source ranges, above which a Service is **wide**.
pub const NARROW_MAX: usize = 16;

/// The rules that the wide Services of one namespace share. Each port takes one, and one more for each external
/// address, source range and endpoint, so that a Service of a megabyte could otherwise ask for a billion.
pub const WIDE_RULES_MAX: usize = 65_536;
