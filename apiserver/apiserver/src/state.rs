//! The components that the filters and handlers share.

use std::sync::Arc;

use admission::Admission;
use apimachinery::ApiError;
use auth::{
    Attributes, Authenticator, AuthorizerChain, Decision, ResourceTarget, Target, TokenSigner, UserInfo,
};
use parking_lot::Mutex;
use registry::Registry;
use store_api::StoreHandle;

use crate::aggregator::Aggregator;
use crate::audit::AuditSink;
use crate::authorizer_cache::AuthorizerCache;
use crate::custom_resources::CustomResources;
use crate::dynamic_admission::DynamicAdmission;
use crate::flow_control::FlowControl;
use crate::health::Readiness;
use crate::keyed_mutex::KeyedMutex;
use crate::lookup::RegistryLookup;
use crate::metrics::Metrics;
use crate::node_proxy::NodeDialer;
use crate::quorum::QuorumMonitor;
use crate::tasks::Tasks;
use crate::webhook_client::WebhookClient;

/// State shared by the filters and handlers.
pub(crate) struct ServerState {
    pub(crate) registry: Arc<Registry>,
    pub(crate) store: StoreHandle,
    pub(crate) authenticator: Authenticator,
    pub(crate) authorizer: Arc<AuthorizerCache>,
    pub(crate) authorizer_chain: Option<Arc<dyn AuthorizerChain>>,
    pub(crate) custom_resources: CustomResources,
    pub(crate) admission: Admission,
    pub(crate) dynamic_admission: DynamicAdmission,
    pub(crate) webhook_client: Arc<WebhookClient>,
    pub(crate) aggregator: Aggregator,
    pub(crate) tokens: Arc<TokenSigner>,
    pub(crate) lookup: Arc<RegistryLookup>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) readiness: Readiness,
    pub(crate) quorum: QuorumMonitor,
    pub(crate) flow_control: FlowControl,
    pub(crate) nodes: Option<Arc<dyn NodeDialer>>,
    pub(crate) audit: Option<Arc<dyn AuditSink>>,
    pub(crate) tasks: Tasks,
    /// Per-namespace locks that serialize quota charging.
    pub(crate) quota_locks: KeyedMutex,
    /// Target port of the `kubernetes` Service.
    pub(crate) service_port: u16,
}

/// An owned copy of [`Attributes`].
struct Question {
    user: UserInfo,
    verb: String,
    target: OwnedTarget,
}

enum OwnedTarget {
    Path(String),
    /// The fields of a [`ResourceTarget`], in order.
    Resource([String; 7]),
}

impl Question {
    fn of(attributes: &Attributes<'_>) -> Question {
        let target = match attributes.target {
            Target::Path(path) => OwnedTarget::Path(path.to_owned()),
            Target::Resource(ResourceTarget {
                group,
                version,
                resource,
                subresource,
                namespace,
                name,
                field_selector,
            }) => OwnedTarget::Resource(
                [group, version, resource, subresource, namespace, name, field_selector].map(str::to_owned),
            ),
        };
        Question { user: attributes.user.clone(), verb: attributes.verb.to_owned(), target }
    }

    fn attributes(&self) -> Attributes<'_> {
        let target = match &self.target {
            OwnedTarget::Path(path) => Target::Path(path),
            OwnedTarget::Resource(
                [group, version, resource, subresource, namespace, name, field_selector],
            ) => Target::Resource(ResourceTarget {
                group,
                version,
                resource,
                subresource,
                namespace,
                name,
                field_selector,
            }),
        };
        Attributes { user: &self.user, verb: &self.verb, target }
    }
}

impl ServerState {
    /// Runs the whole authorizer chain.
    pub(crate) async fn authorize(&self, attributes: &Attributes<'_>) -> Decision {
        let built_in = self.authorizer.read().authorize(attributes);
        match &self.authorizer_chain {
            Some(chain) => chain.authorize(attributes, built_in, self.registry.now()).await,
            None => built_in,
        }
    }

    /// Runs a pure function that needs authorization decisions and stops at the first that is not an allow.
    /// Webhooks are asynchronous, so with a chain it runs twice: to collect its questions, and with the decisions.
    pub(crate) async fn with_decisions<T>(
        &self,
        run: impl Fn(&dyn Fn(&Attributes<'_>) -> Decision) -> T,
    ) -> T {
        if self.authorizer_chain.is_none() {
            let authorizer = self.authorizer.read();
            return run(&|attributes| authorizer.authorize(attributes));
        }
        let questions = Mutex::new(Vec::new());
        run(&|attributes| {
            questions.lock().push(Question::of(attributes));
            Decision::Allow(String::new())
        });
        let mut decisions = Vec::new();
        for question in questions.into_inner() {
            if decisions.last().is_none_or(Decision::allowed) {
                decisions.push(self.authorize(&question.attributes()).await);
            }
        }
        let decisions = Mutex::new(decisions.into_iter());
        run(&|_| decisions.lock().next().unwrap_or(Decision::NoOpinion(String::new())))
    }

    /// Returns the kubelet client, or fails with 503 if none is configured.
    pub(crate) fn node_dialer(&self) -> Result<&dyn NodeDialer, ApiError> {
        let dialer = self.nodes.as_deref();
        dialer
            .ok_or_else(|| ApiError::service_unavailable("this API server has no kubelet client configured"))
    }
}
