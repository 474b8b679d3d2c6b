//! The server's background jobs. The upstream counterparts are kube-apiserver's post-start hooks.

use std::sync::Arc;

use component_base::{Impact, Job, Task};
use futures::future::BoxFuture;

use crate::bootstrap;
use crate::dynamic_admission::policy::check_types;
use crate::state::ServerState;

/// These jobs use only memory and the store, so they stall only if the host is starved.
const REMEDY: &str = "check the host's CPU load, and restart this master if the problem persists";

/// Starts all jobs. Those without which requests would be judged by stale rules are required for readiness.
pub(crate) fn start(server: &Arc<ServerState>) {
    let spawn = |name, impact, run: for<'a> fn(&'a Arc<ServerState>, Task) -> BoxFuture<'a, ()>| {
        let shared = Arc::clone(server);
        server.tasks.jobs.spawn(Job::new(name, impact, REMEDY), move |task| {
            let server = Arc::clone(&shared);
            async move { run(&server, task).await }
        });
    };
    spawn("authorizer", Impact::Unready, |server, task| {
        Box::pin(server.authorizer.built_in.run(&server.registry, task))
    });
    spawn("custom-resources", Impact::Unready, |server, task| {
        Box::pin(Arc::clone(&server.custom_resources).run(task))
    });
    spawn("leader-announcer", Impact::Degraded, |server, _| Box::pin(server.announcer.run(&server.registry)));
    spawn("quorum-monitor", Impact::Degraded, |server, _| Box::pin(server.quorum.run(&server.store)));
    spawn("flow-control", Impact::Degraded, |server, task| {
        Box::pin(server.flow_control.run(&server.registry, task))
    });
    spawn("store-shares", Impact::Warning, |server, task| Box::pin(server.registry.shares().run(task)));
    spawn("intake", Impact::Degraded, |server, _| Box::pin(server.flow_control.intake.run()));
    spawn("encoding-cache", Impact::Warning, |server, _| Box::pin(server.encodings.expire()));
    spawn("aggregator", Impact::Degraded, |server, task| Box::pin(server.aggregator.run(task)));
    spawn("policy-type-checks", Impact::Warning, |server, _| Box::pin(check_types(&server.registry)));
    spawn("bootstrap", Impact::Degraded, |server, task| Box::pin(bootstrap::run(server, task)));
}
