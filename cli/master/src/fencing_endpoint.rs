//! The endpoint at which a master gives workers its promise not to fence, and tells the leader when it last did.

use std::sync::Mutex;

use apimachinery::ApiError;
use apiserver::ExtensionHandler;
use async_trait::async_trait;
use fencing::{Answer, Promises, Question};
use serde_json::Value;
use store::{MemberKind, StoreHandle};

/// The handler of [`fencing::PATH`].
pub(crate) struct FencingHandler {
    store: StoreHandle,
    promises: Mutex<Promises>,
}

impl FencingHandler {
    pub(crate) fn new(store: StoreHandle) -> FencingHandler {
        FencingHandler { store, promises: Mutex::new(Promises::after_start(fencing::now())) }
    }
}

#[async_trait]
impl ExtensionHandler for FencingHandler {
    async fn handle(&self, body: &[u8]) -> Result<Value, ApiError> {
        let question: Question = serde_json::from_slice(body)
            .map_err(|error| ApiError::bad_request(format!("invalid request: {error}")))?;
        let status = self.store.status();
        // If a master with a leader promised too, one node could keep all others from being fenced.
        let is_promise = question == Question::Promise && status.no_leader.is_some();
        let mut promises = self.promises.lock().expect("invariant: nothing panics under this lock");
        if is_promise {
            promises.promise(fencing::now());
        }
        let voters = status.members.into_iter().filter(|(_, kind)| *kind == MemberKind::Voter);
        let answer = Answer {
            member: status.id.0,
            voters: voters.map(|(member, _)| (member.id.0, member.client_url)).collect(),
            is_promise,
            quiet_for: promises.quiet_for(fencing::now()),
        };
        serde_json::to_value(answer).map_err(ApiError::internal)
    }
}
