//! Runs the product's master on a simulated host.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use apiserver::AuditSink;
use async_trait::async_trait;
use checker::cluster::ServedWrite;
use clap::Parser;
use client::json::text;
use cluster::backup::uncollected_key::UncollectedKey;
use cluster::bootstrap::master_config::{MasterConfig, VirtualIp};
use cluster::bootstrap::multi_host::{self, SetupOptions};
use cluster::pki::x509::CertKeyPair;
use component_base::process::Pid;
use component_base::{Health, Tasks, env};
use futures::future::BoxFuture;
use jiff::Timestamp;
use master::{ControllerProcess, ControllerSettings, MasterArgs, MasterHost, VirtualIpMechanism};
use parking_lot::Mutex;
use serde_json::Value;
use tokio::runtime::Handle;
use tokio_util::task::AbortOnDropHandle;
use transport::sockets::ListenSocket;

use crate::world::{self, Host, Process, net};

/// The name of a master's child process.
pub(crate) const CONTROLLERS: &str = "controllers";
/// The cores of a master. Its API server starts as many requests at once as these can finish soon.
pub(crate) const CORES: u32 = 2;
/// The default capacity of a Unix socket on Linux.
const SOCKET_BUFFER_BYTES: usize = 208 << 10;

/// The successful writes in the audit logs of all masters.
pub(crate) type AuditLog = Arc<Mutex<Vec<ServedWrite>>>;

#[derive(Parser)]
#[command(no_binary_name = true)]
struct CommandLine {
    #[command(flatten)]
    args: MasterArgs,
}

/// The body of one `xebec master` process with `flags`, without the preflight checks of a real host.
pub(crate) async fn run(
    name: String,
    flags: Vec<String>,
    has_store_thread: bool,
    audit_log: AuditLog,
) -> Result<()> {
    let host = Process::current().host();
    let args = CommandLine::try_parse_from(flags)?.args;
    let setup =
        SetupOptions { name, dir: host.dir().to_owned(), address: Some(host.ip()), new_cluster: None };
    let (config, _) = multi_host::prepare(&setup, cluster::pki::now())?;
    let store_runtime =
        if has_store_thread { Process::current().start_thread().await? } else { Handle::current() };
    // The supervisor starts a new process, whatever the ending.
    master::serve(Arc::new(SimulatedHost { host, store_runtime, audit_log }), &config, &args, false)
        .await
        .map(drop)
}

#[derive(Clone)]
struct SimulatedHost {
    host: &'static Host,
    store_runtime: Handle,
    audit_log: AuditLog,
}

#[async_trait]
impl MasterHost for SimulatedHost {
    fn size(&self) -> component_base::host::Host {
        component_base::host::Host { cores: CORES as usize, memory_bytes: 4 << 30 }
    }

    /// All history stays in memory, because sled starts threads that the simulator cannot schedule.
    fn resident_history_bytes(&self) -> Option<u64> {
        Some(self.size().memory_bytes)
    }

    fn store_runtime(&self) -> Handle {
        self.store_runtime.clone()
    }

    fn agents_runtime(&self) -> Handle {
        Handle::current()
    }

    fn stop_request(&self) -> io::Result<BoxFuture<'static, ()>> {
        Ok(Box::pin(Process::current().terminated()))
    }

    async fn open_audit_log(&self, _: &Tasks) -> Result<Option<Arc<dyn AuditSink>>> {
        Ok(Some(Arc::new(self.clone())))
    }

    fn watch_firewall(&self, _: &MasterConfig, _: &Health) -> Result<Option<AbortOnDropHandle<()>>> {
        Ok(None)
    }

    fn further_sockets(&self, config: &MasterConfig) -> Result<Vec<ListenSocket>> {
        Ok(vec![net::listen(self.host, (net::VIRTUAL_IP, config.networking.api_port).into())?])
    }

    fn virtual_ip(&self, _: &MasterConfig, _: &VirtualIp) -> Result<Box<dyn VirtualIpMechanism>> {
        Ok(Box::new(self.clone()))
    }

    fn uncollected_key(&self, _: &MasterConfig) -> Result<Option<UncollectedKey>> {
        Ok(None)
    }

    async fn start_controllers(
        &self,
        settings: &ControllerSettings,
        ca: &CertKeyPair,
    ) -> io::Result<ControllerProcess> {
        let (ours, theirs) = tokio::io::duplex(SOCKET_BUFFER_BYTES);
        let main = master::serve_controllers(settings.clone(), ca.clone(), Box::new(theirs));
        let child = self.host.spawn(CONTROLLERS, main).as_child();
        Ok(ControllerProcess { child, connection: Box::new(ours), journal: None })
    }

    fn memory_of(&self, _: Pid) -> Option<u64> {
        None
    }
}

#[async_trait]
impl VirtualIpMechanism for SimulatedHost {
    async fn hold(&mut self, _: u64, lifetime: Duration) -> Result<()> {
        net::lease_virtual_ip(self.host, lifetime);
        Ok(())
    }

    async fn release(&mut self) -> Result<()> {
        net::lease_virtual_ip(self.host, Duration::ZERO);
        Ok(())
    }
}

#[async_trait]
impl AuditSink for SimulatedHost {
    async fn record(&self, event: Value) {
        let Some(code @ (200 | 201)) = event["responseStatus"]["code"].as_u64() else { return };
        let Ok(received) = text(&event["requestReceivedTimestamp"]).parse::<Timestamp>() else { return };
        // If the wall clock was set back meanwhile, the request may have arrived at any time.
        let elapsed = Duration::try_from(env::now().duration_since(received)).unwrap_or(Duration::MAX);
        self.audit_log.lock().push(ServedWrite {
            member: self.host.index() as u64 + 1,
            user: text(&event["user"]["username"]).to_owned(),
            path: text(&event["requestURI"]).to_owned(),
            has_created: code == 201,
            from: world::now().saturating_sub(elapsed).as_nanos() as u64,
            until: world::now().as_nanos() as u64,
        });
    }
}
