//! The server's authorizer: the built-in ones, and the chain of webhooks around them if one is configured. The
//! upstream counterpart is `pkg/kubeapiserver/authorizer`.

use std::cell::RefCell;
use std::sync::Arc;

use auth::{
    Attributes, Authorizer, AuthorizerChain, Decision, ResourceTarget, Target, UserInfo, own_endpoints,
};
use jiff::Timestamp;

use crate::authorizer_cache::AuthorizerCache;

/// Returns the decision of the whole chain.
pub(crate) type Decide<'a> = dyn Fn(&Attributes<'_>) -> Decision + 'a;

/// The source of every authorization decision.
pub(crate) struct ServerAuthorizer {
    pub(crate) built_in: AuthorizerCache,
    chain: Option<Arc<dyn AuthorizerChain>>,
}

impl ServerAuthorizer {
    pub(crate) fn new(chain: Option<Arc<dyn AuthorizerChain>>) -> ServerAuthorizer {
        ServerAuthorizer { built_in: AuthorizerCache::default(), chain }
    }

    /// Returns whether RBAC lets `user` do everything. Every write asks this, so webhooks are not consulted.
    pub(crate) fn owns_cluster(&self, user: &UserInfo) -> bool {
        self.built_in.read().authorize(&own_endpoints::everything(user)).allowed()
    }

    /// Runs the whole chain.
    pub(crate) async fn authorize(&self, attributes: &Attributes<'_>, now: Timestamp) -> Decision {
        let built_in = self.built_in.read().authorize(attributes);
        let Some(chain) = &self.chain else { return built_in };
        // A webhook that was written for Kubernetes may allow every URL, so its approval counts as a wildcard.
        let needs_administrator =
            !built_in.allowed() && own_endpoints::is_restricted(attributes.verb, &attributes.target);
        let decision = chain.authorize(attributes, built_in, now).await;
        if decision.allowed() && needs_administrator {
            let everything = own_endpoints::everything(attributes.user);
            let built_in = self.built_in.read().authorize(&everything);
            if !chain.authorize(&everything, built_in, now).await.allowed() {
                return own_endpoints::refusal();
            }
        }
        decision
    }

    /// Runs a pure function that needs authorization decisions. Each of its questions must depend only on the
    /// earlier decisions.
    ///
    /// Webhooks are asynchronous, so with a chain the function runs with the decisions known so far, and further
    /// questions are provisionally allowed. Those are then decided, up to the first that is not allowed, and the
    /// function runs again. Only the result of a run without provisional decisions is returned.
    pub(crate) async fn with_decisions<T>(
        &self,
        now: Timestamp,
        run: impl Fn(&Authorizer, &Decide<'_>) -> T,
    ) -> T {
        if self.chain.is_none() {
            let built_in = self.built_in.read();
            return run(&built_in, &|attributes| built_in.authorize(attributes));
        }
        let mut decisions: Vec<Decision> = Vec::new();
        loop {
            let questions = {
                let (known, questions) = (RefCell::new(decisions.iter()), RefCell::new(Vec::new()));
                let result = run(&self.built_in.read(), &|attributes| {
                    known.borrow_mut().next().cloned().unwrap_or_else(|| {
                        questions.borrow_mut().push(Question::of(attributes));
                        Decision::Allow(String::new())
                    })
                });
                if questions.borrow().is_empty() {
                    return result;
                }
                questions.into_inner()
            };
            for question in questions {
                decisions.push(self.authorize(&question.attributes(), now).await);
                if !decisions.last().is_some_and(Decision::allowed) {
                    break;
                }
            }
        }
    }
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
