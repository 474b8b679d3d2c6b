//! What all parts of a run share.

use std::cell::RefCell;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use checker::cluster::Outage;
use drill::Recorder;
use drill::api::Api;

use crate::cluster::{Cluster, Config};
use crate::world::net;

pub(super) struct Context {
    pub(super) cluster: Cluster,
    /// A client for each initial master.
    pub(super) apis: Vec<Arc<Api>>,
    pub(super) recorder: Arc<Recorder>,
    /// What `xebec status` should have noticed.
    pub(super) outages: RefCell<Vec<Outage>>,
}

impl Context {
    pub(super) async fn start(config: Config, recorder: Arc<Recorder>) -> Result<Context> {
        let cluster = Box::pin(Cluster::start(config)).await?;
        let mut apis = Vec::new();
        for url in cluster.urls() {
            apis.push(Arc::new(Api::connect(&url.parse()?, &cluster.tls()?).await?));
        }
        Ok(Context { cluster, apis, recorder, outages: RefCell::default() })
    }

    /// Returns the initial master that most likely holds the lease, without sending a request.
    pub(super) fn likely_holder(&self) -> usize {
        let holders = net::virtual_ip_holders();
        holders.iter().map(|host| host.index()).rfind(|index| *index < self.apis.len()).unwrap_or(0)
    }

    /// Returns a client that is likely to be served.
    pub(super) fn api(&self) -> &Api {
        &self.apis[self.likely_holder()]
    }

    /// Records that `what` has been broken from `from` until now.
    pub(super) fn record_outage(&self, what: &str, from: u64, unnoticed_max: Duration) {
        let outage = Outage { what: what.to_owned(), from, until: self.recorder.now(), unnoticed_max };
        self.outages.borrow_mut().push(outage);
    }
}
