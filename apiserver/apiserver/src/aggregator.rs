//! The aggregation layer: group-versions that an APIService delegates to an extension API server. The upstream
//! counterpart is `k8s.io/kube-aggregator`.
//!
//! Every master proxies requests and probes the extension servers for itself. Only the leader lease holder writes
//! APIServices, so masters that disagree about an extension server do not overwrite each other.

mod authentication_trust;
mod autoregister;
mod availability;
mod remote;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use apimachinery::{ApiError, GroupResource, GroupVersion};
use component_base::Task;
use parking_lot::RwLock;
use registry::{Registry, follow, keys};
use serde_json::Value;

pub use self::authentication_trust::FrontProxy;
pub(crate) use self::remote::Remote;
use crate::dynamic_admission::configuration::ConfigurationCache;
use crate::tasks::Tasks;
use crate::webhook_client::WebhookClient;
use crate::writer::API_SERVICES;

/// Interval between syncs when no APIService changes.
const RESYNC_INTERVAL: Duration = Duration::from_secs(1);

/// The table of extension API servers.
pub(crate) struct Aggregator {
    registry: Arc<Registry>,
    client: Arc<WebhookClient>,
    tasks: Tasks,
    front_proxy: RwLock<Option<FrontProxy>>,
    /// Whether `remotes` still have the previous front-proxy certificate.
    is_stale: AtomicBool,
    services: ConfigurationCache<Value>,
    remotes: RwLock<BTreeMap<GroupVersion, Arc<Remote>>>,
}

impl Aggregator {
    pub(crate) fn new(
        registry: Arc<Registry>,
        client: Arc<WebhookClient>,
        tasks: Tasks,
        front_proxy: Option<FrontProxy>,
    ) -> Aggregator {
        let services = ConfigurationCache::new(API_SERVICES.0, API_SERVICES.1, Value::clone);
        let (front_proxy, is_stale) = (RwLock::new(front_proxy), AtomicBool::new(false));
        Aggregator { registry, client, tasks, front_proxy, is_stale, services, remotes: RwLock::default() }
    }

    /// Replaces the credentials for extension servers from the next sync on.
    pub(crate) fn set_front_proxy(&self, front_proxy: FrontProxy) {
        *self.front_proxy.write() = Some(front_proxy);
        self.is_stale.store(true, Ordering::Release);
    }

    /// Returns the extension server that serves a URL path, including its discovery and OpenAPI documents.
    pub(crate) fn route(&self, path: &str) -> Option<Arc<Remote>> {
        let path = path.strip_prefix("/openapi/v3").unwrap_or(path);
        let mut segments = path.strip_prefix("/apis/")?.split('/');
        self.remotes.read().get(&GroupVersion::new(segments.next()?, segments.next()?)).cloned()
    }

    /// Returns all extension servers in discovery order.
    pub(crate) fn remotes(&self) -> Vec<Arc<Remote>> {
        let mut remotes: Vec<_> = self.remotes.read().values().cloned().collect();
        let priority = |remote: &Remote, field: &str| Reverse(remote.spec[field].as_i64());
        let mut groups = BTreeMap::new();
        for remote in &remotes {
            let own = priority(remote, "groupPriorityMinimum");
            groups
                .entry(remote.version.group.clone())
                .and_modify(|best| *best = own.min(*best))
                .or_insert(own);
        }
        remotes.sort_by_cached_key(|remote| {
            let GroupVersion { group, version } = &remote.version;
            let maturity = Reverse(kinds::version_priority(version));
            (groups.get(group).copied(), group.clone(), priority(remote, "versionPriority"), maturity)
        });
        remotes
    }

    /// Creates the objects that must exist before the server is ready.
    pub(crate) async fn bootstrap(&self) -> Result<(), ApiError> {
        let services = self.services.current(&self.registry).await?;
        autoregister::create_missing(&self.registry, &services, true).await?;
        self.publish_trust().await
    }

    /// Follows the APIServices until the future is dropped.
    pub(crate) async fn run(&self, task: Task) {
        let prefix = keys::resource_prefix(&GroupResource::new(API_SERVICES.0, API_SERVICES.1));
        let mut follower = follow(self.registry.store(), vec![prefix], task);
        loop {
            let _ = tokio::time::timeout(RESYNC_INTERVAL, follower.changed()).await;
            if let Err(error) = self.sync().await {
                tracing::debug!(%error, "failed to sync APIServices");
            }
        }
    }

    async fn sync(&self) -> Result<(), ApiError> {
        let services = self.services.current(&self.registry).await?;
        self.route_to(&services);
        // There are no APIServices until bootstrap has created the namespaces.
        if crate::writer::is_leader(&self.registry) && !services.is_empty() {
            autoregister::sync(&self.registry, &services).await?;
            self.publish_trust().await?;
        }
        Ok(())
    }

    async fn publish_trust(&self) -> Result<(), ApiError> {
        let front_proxy = self.front_proxy.read().clone();
        match &front_proxy {
            Some(front_proxy) => authentication_trust::publish(&self.registry, front_proxy).await,
            None => Ok(()),
        }
    }

    /// Replaces the table, starting a monitor for each new or changed APIService and stopping the others.
    fn route_to(&self, services: &[Arc<Value>]) {
        let mut remotes = self.remotes.write();
        let is_stale = self.is_stale.swap(false, Ordering::AcqRel);
        let mut previous = std::mem::take(&mut *remotes);
        for spec in services.iter().map(|service| &service["spec"]).filter(|spec| spec["service"].is_object())
        {
            let text = |field: &str| spec[field].as_str().unwrap_or_default();
            let version = GroupVersion::new(text("group"), text("version"));
            // Delegating these would leave no way to undo it.
            if version.group.is_empty() || version.group == API_SERVICES.0 {
                continue;
            }
            let remote = match previous.remove(&version) {
                Some(remote) if remote.spec == *spec && !is_stale => remote,
                replaced => {
                    let identity = self.front_proxy.read().as_ref().map(FrontProxy::client_certificate);
                    let remote =
                        Arc::new(Remote::new(version.clone(), spec, identity, self.tasks.stop.child_token()));
                    if let Some(replaced) = replaced {
                        replaced.removed.cancel();
                        remote.documents.lock().clone_from(&replaced.documents.lock());
                    }
                    let (registry, client) = (Arc::clone(&self.registry), Arc::clone(&self.client));
                    let monitored = Arc::clone(&remote);
                    self.tasks.spawn(async move {
                        let monitor = Box::pin(availability::monitor(&registry, &client, &monitored));
                        monitored.removed.run_until_cancelled(monitor).await;
                    });
                    remote
                }
            };
            remotes.insert(version, remote);
        }
        previous.values().for_each(|remote| remote.removed.cancel());
    }
}
