//! The simulator as a [`Place`] for drills. The drill's own code runs unchanged, as the operator's process.

pub(crate) mod client;
mod nodes;
mod site;

use std::rc::Rc;

use anyhow::Result;
use async_trait::async_trait;
use drill::place::{Hosts, Nodes, Place, Site};
use drill::report::Run;
use drill::traffic::Load;
use drill::{Drill, Options, Printer, Recorder};

use self::site::SimulatedSite;
use crate::cluster::{Cluster, Config};

/// Rejects a drill that cannot be simulated, with the line, the reason and the remedy for each obstacle.
pub(crate) fn check(drill: &Drill) -> Result<()> {
    Ok(drill.check_simulation(client::obstacle)?)
}

/// Runs a drill on a new simulated cluster. Only the operator's process may call it.
pub(crate) async fn run(options: &Options, print: &Printer) -> Result<Run> {
    let recorder = Recorder::simulated(print.clone());
    recorder.history().caveats = options.drill.simulation_caveats();
    drill::run_at(&Simulator, options, &recorder).await
}

struct Simulator;

async fn start(drill: &Drill) -> Result<Rc<Cluster>> {
    let mut config = Config { masters: drill.masters(), workers: drill.workers(), ..Config::default() };
    if let Some(time) = drill.node_monitor_grace_period() {
        config.master_flags.push(format!("--node-monitor-grace-period={}ms", time.as_millis()));
    }
    Ok(Rc::new(Cluster::start(config).await?))
}

#[async_trait(?Send)]
impl Place for Simulator {
    fn command(&self) -> &'static str {
        "xebec sim"
    }

    fn location(&self) -> &'static str {
        "in the simulator"
    }

    /// Requests cost real CPU time here, so each drill gets the next lower load.
    fn load(&self, wanted: Load) -> Load {
        if wanted == Load::Heavy { Load::Light } else { Load::Sparse }
    }

    async fn start_cluster(&self, options: &Options) -> Result<(Rc<dyn Nodes>, Rc<dyn Site>)> {
        let cluster = start(&options.drill).await?;
        let site = SimulatedSite::new(cluster.clone(), options.drill.simulated_journal())?;
        Ok((Rc::new(nodes::SimulatedNodes::new(cluster)), Rc::new(site)))
    }

    async fn start_hosts(&self, options: &Options) -> Result<Box<dyn Hosts>> {
        Ok(Box::new(nodes::SimulatedNodes::new(start(&options.drill).await?)))
    }
}
