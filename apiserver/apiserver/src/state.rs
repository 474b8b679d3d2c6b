//! The components that the filters and handlers share.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use admission::Admission;
use apimachinery::ApiError;
use auth::{Attributes, Authenticator, Authorizer, Decision, TokenSigner, UserInfo};
use registry::Registry;
use store_api::{Revision, StoreHandle};
use tokio::sync::OwnedSemaphorePermit;
use tokio::sync::watch;

use crate::aggregator::Aggregator;
use crate::audit::{AbandonedRequests, AuditSink};
use crate::authorizer::{Decide, ServerAuthorizer};
use crate::custom_resources::CustomResources;
use crate::dynamic_admission::DynamicAdmission;
use crate::egress::Egress;
use crate::flow_control::{FlowControl, tenant_of};
use crate::health::Readiness;
use crate::keyed_semaphore::KeyedSemaphore;
use crate::leader::Announcer;
use crate::lookup::RegistryLookup;
use crate::metrics::Metrics;
use crate::node_activity::NodeActivity;
use crate::node_proxy::NodeDialer;
use crate::openapi_v2::OpenApiV2;
use crate::openapi_v3::OpenApiV3;
use crate::quorum::QuorumMonitor;
use crate::response::encoding_cache::EncodingCaches;
use crate::tasks::Tasks;
use crate::webhook_client::WebhookClient;
use crate::zpages::ZPages;

/// Maximum time that a request waits for its tenant's other connections to a kubelet to open.
const DIAL_WAIT_MAX: Duration = Duration::from_secs(30);

/// State shared by the filters and handlers.
pub(crate) struct ServerState {
    pub(crate) registry: Arc<Registry>,
    pub(crate) store: StoreHandle,
    pub(crate) authenticator: Authenticator,
    pub(crate) authorizer: Arc<ServerAuthorizer>,
    pub(crate) custom_resources: Arc<CustomResources>,
    pub(crate) admission: Admission,
    pub(crate) dynamic_admission: DynamicAdmission,
    pub(crate) webhook_client: Arc<WebhookClient>,
    pub(crate) egress: Egress,
    pub(crate) aggregator: Aggregator,
    pub(crate) tokens: Arc<TokenSigner>,
    pub(crate) lookup: Arc<RegistryLookup>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) openapi_v2: OpenApiV2,
    pub(crate) openapi_v3: OpenApiV3,
    pub(crate) readiness: Readiness,
    pub(crate) zpages: ZPages,
    pub(crate) announcer: Announcer,
    pub(crate) quorum: QuorumMonitor,
    pub(crate) flow_control: FlowControl,
    pub(crate) nodes: Option<Arc<dyn NodeDialer>>,
    pub(crate) node_activity: NodeActivity,
    /// The last report of this master's scheduler and controllers.
    pub(crate) controller_backlog: tokio::sync::watch::Sender<Option<endpoints::pressure::Backlog>>,
    pub(crate) audit: Option<Arc<dyn AuditSink>>,
    pub(crate) abandoned: AbandonedRequests,
    pub(crate) tasks: Tasks,
    /// Limits the connections that are being opened, per tenant and node.
    pub(crate) kubelet_dials: KeyedSemaphore,
    /// Per-namespace locks that serialize quota charging.
    pub(crate) quota_locks: KeyedSemaphore,
    /// Encoded objects that lists and watches share.
    pub(crate) encodings: Arc<EncodingCaches>,
    /// Target port of the `kubernetes` Service.
    pub(crate) service_port: u16,
    /// Whether a new cluster gets the `local-path` StorageClass.
    pub(crate) has_local_path: bool,
    /// The oldest revision from which clients may watch, if the embedding program has set one.
    pub(crate) watch_floor: OnceLock<watch::Receiver<Revision>>,
}

impl ServerState {
    /// Runs the whole authorizer chain.
    pub(crate) async fn authorize(&self, attributes: &Attributes<'_>) -> Decision {
        self.authorizer.authorize(attributes, self.registry.now()).await
    }

    /// See [`ServerAuthorizer::with_decisions`].
    pub(crate) async fn with_decisions<T>(&self, run: impl Fn(&Authorizer, &Decide<'_>) -> T) -> T {
        self.authorizer.with_decisions(self.registry.now(), run).await
    }

    /// Waits until the tenant of `user` may open another connection to the kubelet of `node`, or fails with 429. The
    /// caller holds the permit until the kubelet has responded.
    pub(crate) async fn dial_permit(
        &self,
        user: &UserInfo,
        node: &str,
    ) -> Result<OwnedSemaphorePermit, ApiError> {
        let key = format!("{node} {}", tenant_of(user));
        let permit =
            tokio::time::timeout(DIAL_WAIT_MAX, self.kubelet_dials.acquire(&key)).await.ok().flatten();
        permit.ok_or_else(|| {
            ApiError::too_many_requests(format!("too many pending connections to node {node}"), 1)
        })
    }

    /// Returns the kubelet client, or fails with 503 if none is configured.
    pub(crate) fn node_dialer(&self) -> Result<&dyn NodeDialer, ApiError> {
        let dialer = self.nodes.as_deref();
        dialer
            .ok_or_else(|| ApiError::service_unavailable("this API server has no kubelet client configured"))
    }
}
