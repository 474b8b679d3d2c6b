//! Establishes CRDs whose names were not accepted when they were written, and deletes the objects of terminating
//! CRDs. The upstream counterparts are the naming and finalizer controllers in
//! `k8s.io/apiextensions-apiserver/pkg/controller`.
//!
//! The leader lease holder acts on each change. The other masters periodically pick up what it leaves.
//! Every write is conditional on the CRD's identity, so concurrent passes do no harm.

use std::sync::Arc;
use std::time::Duration;

use apimachinery::{ApiError, object};
use futures::{StreamExt, stream};
use kinds::Catalog;
use kinds::custom_resource::{CLEANUP_FINALIZER, definitions_resource, set_condition};
use registry::{DeleteOptions, ListOptions, NoAdmission, RequestContext, Update, UpdatePart};
use serde_json::Value;

use super::{CustomResources, Loaded};

/// Interval between passes while no CRD changes, such as while objects wait for their own finalizers.
const RESYNC: Duration = Duration::from_secs(2);
/// Number of CRDs handled at a time, and the time that each gets in one pass.
const CONCURRENCY: usize = 8;
const PASS_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) async fn run(state: &CustomResources) {
    loop {
        let is_changed = tokio::time::timeout(RESYNC, state.changed.notified()).await.is_ok();
        if is_changed && state.registry.store().leader_lease().is_some_and(|lease| !lease.is_self) {
            continue;
        }
        let pending: Vec<Arc<Loaded>> = state
            .loaded
            .read()
            .values()
            .filter(|crd| crd.needs_names || crd.needs_cleanup)
            .cloned()
            .collect();
        stream::iter(pending).for_each_concurrent(CONCURRENCY, |crd| reconcile(state, crd)).await;
    }
}

async fn reconcile(state: &CustomResources, crd: Arc<Loaded>) {
    let work = async {
        if crd.needs_cleanup {
            return finalize(state, &crd).await;
        }
        // The registry resolves this condition in the same write, which is a no-op if the conflict remains.
        let request = |crd: &mut Value| set_condition(crd, "NamesAccepted", ["Unknown", "", ""], "");
        update(state, &crd, UpdatePart::Status, request).await
    };
    if let Ok(Err(error)) = tokio::time::timeout(PASS_TIMEOUT, work).await
        && error.code != 404
    {
        tracing::warn!(name = crd.name, %error, "failed to reconcile CustomResourceDefinition; retrying");
    }
}

async fn finalize(state: &CustomResources, crd: &Loaded) -> Result<(), ApiError> {
    if let Some(kind) = &crd.storage {
        let (context, all) = (context(state, "deletecollection"), ListOptions::default());
        state
            .registry
            .delete_collection(&context, kind, "", &all, &DeleteOptions::default(), &NoAdmission)
            .await?;
        if !state.registry.list(kind, "", &ListOptions { limit: 1, ..all }).await?.items.is_empty() {
            return Ok(());
        }
    }
    let release = |crd: &mut Value| {
        let others: Vec<String> =
            object::finalizers(crd).filter(|name| *name != CLEANUP_FINALIZER).map(str::to_owned).collect();
        object::set_finalizers(crd, others);
    };
    update(state, crd, UpdatePart::Main, release).await
}

async fn update(
    state: &CustomResources,
    crd: &Loaded,
    part: UpdatePart,
    edit: fn(&mut Value),
) -> Result<(), ApiError> {
    let (catalog, resource) = (Catalog::builtin(), definitions_resource());
    let kind =
        catalog.stored_kind(&resource.group, &resource.resource).expect("invariant: CRDs are built in");
    let change = |current: &Value| {
        if object::uid(current) != crd.uid {
            return Err(ApiError::not_found(&resource, &crd.name));
        }
        let mut new = current.clone();
        edit(&mut new);
        Ok(new)
    };
    let subresource = if part == UpdatePart::Status { "status" } else { "" };
    let update = Update { namespace: "", name: &crd.name, subresource, part, change: &change };
    // Field tracking is skipped: its timestamp would turn every retry into a write.
    let context = RequestContext { is_apply: true, ..context(state, "update") };
    state.registry.update(&context, kind, &update, &NoAdmission).await.map(drop)
}

fn context(state: &CustomResources, verb: &str) -> RequestContext {
    state.registry.own_context(verb, "kube-apiserver")
}
