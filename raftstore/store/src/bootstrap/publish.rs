//! The last step of bootstrap: a running member requests its promotion, if necessary, and publishes its name and
//! client URL in the membership. The etcd counterpart is `EtcdServer.publishV3`.

use std::sync::Arc;
use std::time::Duration;

use store_api::status::MemberKind;
use store_api::{Consistency, Member, MemberId, Operations, StoreHandle};

use super::identity::StartPlan;

const PROMOTE_RETRY_DELAY: Duration = Duration::from_millis(200);
const PUBLISH_RETRY_DELAY: Duration = Duration::from_secs(1);
/// The timeout of a single attempt.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Retries until the cluster has recorded this member's attributes.
pub(crate) async fn run(store: StoreHandle, operations: Arc<dyn Operations>, plan: StartPlan) {
    let mut member = plan.identity.member;
    if plan.self_promote {
        become_voter(&store, operations.as_ref(), member.id).await;
    }
    if plan.updatable_addresses {
        // `member update` may have changed the address while this member was down. Do not overwrite it.
        member.peer_address = recorded_address(&store, member.id).await;
    }
    while let Err(error) = operations.update(member.clone(), TIMEOUT).await {
        tracing::debug!(%error, "failed to publish member attributes; will retry");
        tokio::time::sleep(PUBLISH_RETRY_DELAY).await;
    }
}

/// Looks up a member in the local view of the membership.
fn find(store: &StoreHandle, id: MemberId) -> Option<(Member, MemberKind)> {
    store.status().members.into_iter().find(|(member, _)| member.id == id)
}

async fn become_voter(store: &StoreHandle, operations: &dyn Operations, id: MemberId) {
    loop {
        match find(store, id) {
            Some((_, MemberKind::Voter)) => return,
            Some((_, MemberKind::Learner)) => {
                if let Err(error) = operations.promote(id, TIMEOUT).await {
                    tracing::debug!(%error, "learner promotion failed; will retry");
                }
            }
            // The entry that adds this member has not been replicated here yet.
            None => {}
        }
        tokio::time::sleep(PROMOTE_RETRY_DELAY).await;
    }
}

async fn recorded_address(store: &StoreHandle, id: MemberId) -> String {
    loop {
        if store.barrier(Consistency::Linearizable, TIMEOUT).await.is_ok()
            && let Some((member, _)) = find(store, id)
        {
            return member.peer_address;
        }
        tokio::time::sleep(PUBLISH_RETRY_DELAY).await;
    }
}
