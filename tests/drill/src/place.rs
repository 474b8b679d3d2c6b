//! The boundary between a drill and the place where it runs: this host, or the simulator.
//!
//! A drill reaches its cluster through the Kubernetes API and through these traits, and in no other way. A node is its
//! index among the masters, followed by the workers.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use anyhow::Result;
use async_trait::async_trait;
use http::{Method, Uri};
pub use nix::sys::signal::Signal;
use serde_json::Value;
use testbed::Link;
use testbed::peer_links::PeerLinks;

pub use crate::file::spec::{ExecCheck, HttpCheck};
use crate::options::Options;
pub use crate::processes::{DiskFailure, Processes, Repair};
use crate::traffic::Load;

/// The time limit of a client command: a Deployment's default progress deadline, so that `rollout status` can run to its end.
pub const COMMAND_TIMEOUT: Duration = Duration::from_secs(600);

/// A place where drills run. What it starts is torn down when it is dropped.
#[async_trait(?Send)]
pub trait Place {
    /// Returns the command that runs a drill here, such as `xebec drill run`.
    fn command(&self) -> &'static str;
    /// Says where the nodes are, to complete "Start 3 masters and 2 workers".
    fn location(&self) -> &'static str;
    /// Returns the pace of the clients of a drill that asks for `wanted`.
    fn load(&self, wanted: Load) -> Load;
    /// Starts the drill's topology, and waits until every master serves and every worker is Ready.
    async fn start_cluster(&self, options: &Options) -> Result<(Rc<dyn Nodes>, Rc<dyn Site>)>;
    /// Starts the drill's masters for a procedure that operates them by hand, and waits until all serve.
    async fn start_hosts(&self, options: &Options) -> Result<Box<dyn Hosts>>;
}

/// The masters and workers of a running cluster. A supervisor restarts every node that exits by itself, and replaces a
/// master whose data is lost or damaged.
#[async_trait(?Send)]
pub trait Nodes: Processes {
    /// Returns the names of all nodes.
    fn names(&self) -> Vec<String>;
    /// Returns the URL of each master's API server. No fault cuts the drill off from them.
    fn urls(&self) -> Result<Vec<Uri>>;
    /// Returns the address that follows the lease holder.
    fn virtual_ip(&self) -> Result<Ipv4Addr>;
    /// Returns `ca.crt`, `ca.key`, `admin.crt` or `admin.key`.
    fn pem(&self, name: &str) -> Result<String>;

    /// Ends the main process of a node with SIGTERM or SIGKILL, and keeps it down until [`Nodes::release`].
    async fn stop(&self, node: usize, signal: Signal) -> Result<()>;
    /// Lets the supervisor start a node again, if it was stopped.
    fn release(&self, node: usize);
    /// Kills everything else on the host of a stopped node, including its containers.
    fn kill_host(&self, node: usize) -> Result<()>;
    /// Stops a master, and deletes the data of its store.
    async fn wipe(&self, master: usize) -> Result<()>;

    /// Pauses the process of a master's scheduler and controllers.
    async fn pause_controllers(&self, master: usize) -> Result<()>;
    /// Resumes the process of a master's scheduler and controllers.
    fn resume_controllers(&self, master: usize) -> Result<()>;
    /// Waits until a master's controllers have handled all that they have received.
    async fn await_idle_controllers(&self, master: usize) -> Result<()>;

    /// Drops the packets on exactly these links, including those of pods.
    fn partition(&self, links: &[Link]) -> Result<()>;
    /// Returns the conditions of the store's traffic. They are needed only if [`crate::Drill::stalls_links`].
    fn links(&self) -> Result<&PeerLinks>;

    /// Saves a backup of the running cluster.
    async fn save_backup(&self) -> Result<()>;
    /// Stops the cluster, restores the backup, and waits until every master serves again.
    async fn restore_backup(&self) -> Result<()>;
}

/// What a drill's application needs: the client, and what the API cannot tell about containers.
#[async_trait(?Send)]
pub trait Site {
    /// Runs a client command as the administrator. Returns its standard output, or fails with its standard error.
    async fn xebec(&self, args: &[&str], input: &str) -> Result<String>;
    /// Sends the request of `check` from the node `worker` to `address`, which is that of the check's Service.
    async fn http(&self, worker: usize, check: &HttpCheck, address: SocketAddr) -> Result<()>;
    /// Runs the command of `check` in a container.
    async fn exec(&self, check: &ExecCheck) -> Result<()>;
    /// Runs a program in `dir`, with the cluster in `KUBECONFIG`.
    async fn run(&self, words: &[String], dir: &Path) -> Result<()>;
    /// Returns the UIDs of the pods whose containers run now, whatever the API says.
    fn running_pods(&self) -> Vec<String>;
    /// Returns the directory that all workers share.
    fn shared_dir(&self) -> &Path;
}

/// Standalone masters without a supervisor, which the drill operates as an administrator would. They are called
/// `master-1` and so on.
#[async_trait(?Send)]
pub trait Hosts {
    /// Starts the master of a host, without waiting for it.
    fn start(&mut self, host: usize) -> Result<()>;
    /// Stops the master of a host, if it runs.
    async fn stop(&mut self, host: usize, signal: Signal) -> Result<()>;
    /// Connects a host to the others, or disconnects it.
    async fn set_connected(&self, host: usize, is_connected: bool) -> Result<()>;
    /// Does what `xebec snapshot save` does on a host.
    async fn save_backup(&self, host: usize) -> Result<()>;
    /// Does what `xebec snapshot restore` does on a host whose master is stopped.
    async fn restore_backup(&self, host: usize) -> Result<()>;
    /// Returns whether `xebec status` on a host reports a healthy cluster, and what it says.
    async fn status(&self, host: usize) -> Result<(bool, String)>;
    /// Returns whether a host has the virtual IP.
    async fn has_virtual_ip(&self, host: usize) -> Result<bool>;
    /// Sends a request to a master as the administrator, even if its host is disconnected. Returns the body of a
    /// successful response.
    async fn request(&self, host: usize, method: Method, path: &str, body: Option<&Value>) -> Result<Value>;
    /// Says why the master of a host does not serve, in its own words.
    async fn last_words(&self, host: usize) -> String;
}
