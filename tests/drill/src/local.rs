//! This host as a [`Place`]: real processes and containers in network namespaces.

mod hosts;
mod images;
mod nodes;
mod processes;
mod site;

use std::rc::Rc;

use anyhow::Result;
use async_trait::async_trait;

pub(crate) use self::nodes::LocalNodes;
pub(crate) use self::processes::LocalProcesses;
pub(crate) use self::site::LocalSite;
use crate::options::Options;
use crate::place::{Hosts, Nodes, Place, Site};
use crate::recorder::Printer;
use crate::traffic::Load;

pub(crate) struct Local {
    /// Shows the user what must not be in the history.
    pub(crate) print: Printer,
}

#[async_trait(?Send)]
impl Place for Local {
    fn command(&self) -> &'static str {
        "xebec drill run"
    }

    fn location(&self) -> &'static str {
        "in network namespaces"
    }

    fn load(&self, wanted: Load) -> Load {
        wanted
    }

    async fn start_cluster(&self, options: &Options) -> Result<(Rc<dyn Nodes>, Rc<dyn Site>)> {
        let nodes = LocalNodes::up(options).await?;
        let mut site = LocalSite::of(&options.binary, &nodes.cluster)?;
        if options.step {
            site.show_access(&self.print).await?;
        }
        Ok((Rc::new(nodes), Rc::new(site)))
    }

    async fn start_hosts(&self, options: &Options) -> Result<Box<dyn Hosts>> {
        Ok(Box::new(hosts::LocalHosts::create(&options.binary, options.drill.masters()).await?))
    }
}
