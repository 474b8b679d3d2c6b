//! Decides whether an upgrade may start, and in which order the servers restart. This module is pure.

use std::collections::BTreeMap;
use std::fmt;
use std::num::NonZeroUsize;

use anyhow::{Result, bail, ensure};

use crate::upgrade::protocol::{Action, Build, Installed, State};

/// The number of servers that one message names.
const NAMES_MAX: usize = 10;

/// A master or a worker.
#[derive(Clone, Debug)]
pub struct Server {
    /// The name of the master or of the node.
    pub name: String,
    /// Where it is reached.
    pub address: Address,
    /// What it has reported, or `None` if its release predates `xebec upgrade`. The operator must then restart it.
    pub state: Option<State>,
}

/// Where a server is reached.
#[derive(Clone, Debug)]
pub enum Address {
    /// The URL of a master.
    Master(String),
    /// The host and port of a worker's kubelet.
    Worker(String, u16),
}

impl Server {
    /// Returns whether this is a master.
    pub fn is_master(&self) -> bool {
        matches!(self.address, Address::Master(_))
    }

    /// Returns when its process started, if its release reports that.
    pub fn started(&self) -> Option<jiff::Timestamp> {
        self.state.as_ref().map(|state| state.started)
    }

    /// Returns whether this is the worker of `master`. One that cannot tell is assumed to be, if it has the same name.
    fn is_part_of(&self, master: &Server) -> bool {
        let is_colocated = self.state.as_ref().is_none_or(|state| state.is_colocated);
        master.is_master() && !self.is_master() && self.name == master.name && is_colocated
    }

    fn runs_installed_binary(&self) -> bool {
        self.state.as_ref().is_some_and(|state| state.installed == Installed::Running)
    }
}

impl fmt::Display for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", if self.is_master() { "master" } else { "worker" }, self.name)
    }
}

/// Lists servers for a message.
pub fn names(servers: &[impl fmt::Display]) -> String {
    let mut names: Vec<String> = servers.iter().take(NAMES_MAX).map(ToString::to_string).collect();
    if servers.len() > NAMES_MAX {
        names.push(format!("and {} more", servers.len() - NAMES_MAX));
    }
    names.join(", ")
}

/// The restarts that remain to be done.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The build that all servers run at the end.
    pub target: Build,
    /// What each server is asked to do.
    pub action: Action,
    /// The groups of servers that restart together, in order. No group has more than one master.
    pub steps: Vec<Vec<Server>>,
}

impl Plan {
    /// Returns whether `server` starts the first step for masters, or the first step for workers.
    pub fn is_canary(&self, server: &Server) -> bool {
        let first = self.steps.iter().find(|step| step[0].is_master() == server.is_master());
        first.is_some_and(|step| step[0].name == server.name)
    }

    /// Returns whether a step restarts `server`.
    pub fn restarts(&self, server: &Server) -> bool {
        self.steps
            .iter()
            .flatten()
            .any(|due| due.name == server.name && due.is_master() == server.is_master())
    }
}

/// Plans the restart of each server that does not run its installed binary. `holder` names the master with the leader
/// lease. `own` is the command's build, which is assumed to be installed if no server can tell.
///
/// # Errors
/// Fails, with the remedy, unless all hosts have the same usable build and every server may change to it.
pub fn upgrade(servers: &[Server], holder: &str, own: &Build, batch: NonZeroUsize) -> Result<Plan> {
    let target = installed_build(servers)?.unwrap_or(own).clone();
    check_feature_level(servers, &target)?;
    let mut is_downgrade = false;
    for server in servers {
        if let Some(state) = &server.state {
            check_skew(server, state, &target)?;
            is_downgrade |= server.is_master() && target.release() < state.running.release();
        }
    }
    let mut steps = master_steps(servers, holder, |master| !master.runs_installed_binary());
    let mut workers = servers.to_vec();
    workers.retain(|server| !server.is_master() && !server.runs_installed_binary());
    workers.retain(|worker| !steps.iter().any(|step| worker.is_part_of(&step[0])));
    let master_count = steps.len();
    // One worker goes ahead, so that a build that fails only as a worker takes down no more than one node.
    if let Some((first, others)) = workers.split_first() {
        steps.push(vec![first.clone()]);
        steps.extend(others.chunks(batch.get()).map(<[Server]>::to_vec));
    }
    // As in Kubernetes, no worker may be of a newer release than a master.
    if is_downgrade {
        steps.rotate_left(master_count);
    }
    Ok(Plan { action: Action::RestartInto(target.clone()), target, steps })
}

/// Plans the restart of each master that does not use the highest feature level of its build.
///
/// # Errors
/// Fails unless all servers run the same build, and that is the installed one.
pub fn finalize(servers: &[Server], holder: &str) -> Result<Plan> {
    let pending: Vec<&Server> = servers.iter().filter(|server| !server.runs_installed_binary()).collect();
    match installed_build(servers)? {
        Some(target) if pending.is_empty() => {
            let is_due = |master: &Server| master.state.as_ref().is_some_and(State::has_unused_features);
            let steps = master_steps(servers, holder, is_due);
            Ok(Plan { target: target.clone(), action: Action::RaiseFeatureLevel, steps })
        }
        _ => bail!("the upgrade has not reached {}; run `xebec upgrade` first", names(&pending)),
    }
}

/// Returns a step for each master that `is_due`, together with its colocated worker. The holder comes last, so that the
/// leader lease moves only once.
fn master_steps(servers: &[Server], holder: &str, is_due: impl Fn(&Server) -> bool) -> Vec<Vec<Server>> {
    let mut steps = Vec::new();
    for master in servers.iter().filter(|server| server.is_master() && is_due(server)) {
        let colocated = servers.iter().filter(|server| server.is_part_of(master));
        steps.push(std::iter::once(master).chain(colocated).cloned().collect::<Vec<Server>>());
    }
    steps.sort_by_key(|step| step[0].name == holder);
    steps
}

/// Returns the build that is installed on all hosts that can tell.
fn installed_build(servers: &[Server]) -> Result<Option<&Build>> {
    let mut builds: BTreeMap<&Build, Vec<&Server>> = BTreeMap::new();
    for server in servers {
        let Some(state) = &server.state else { continue };
        let build = match &state.installed {
            Installed::Running => &state.running,
            Installed::Other(build) => build,
            Installed::Unusable(reason) => bail!(
                "{server} cannot start its installed binary, {reason}\nIt keeps running {}, but would not survive a \
                 restart. Install a working package on its host, or correct its settings.",
                state.running
            ),
        };
        builds.entry(build).or_default().push(server);
    }
    let lines: Vec<String> =
        builds.iter().map(|(build, servers)| format!("  {build}: {}", names(servers))).collect();
    ensure!(
        builds.len() <= 1,
        "the hosts have different builds; install the same package on all of them:\n{}",
        lines.join("\n")
    );
    Ok(builds.into_keys().next())
}

fn check_skew(server: &Server, state: &State, target: &Build) -> Result<()> {
    let is_adjacent = match (state.running.release(), target.release()) {
        (Some((major, minor)), Some((new_major, new_minor))) => {
            major == new_major && minor.abs_diff(new_minor) <= 1
        }
        _ => false,
    };
    ensure!(
        is_adjacent,
        "{server} runs {}, which is too far from {target}; change by one minor release at a time",
        state.running
    );
    Ok(())
}

/// The store uses a level only once all masters allow it, so an interrupted `--finalize` can still be rolled back.
fn check_feature_level(servers: &[Server], target: &Build) -> Result<()> {
    let masters = servers.iter().filter_map(|server| server.state.as_ref());
    let lowest = masters.filter_map(|state| Some((state.feature_level?, &state.running))).min();
    if let Some((level, running)) = lowest {
        ensure!(
            level <= target.feature_level,
            "the cluster is at feature level {level}, but {target} supports only {}; to go back, restore the backup \
             that `xebec upgrade --finalize` took, or else install {running} again",
            target.feature_level
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests;
