//! Removes the tracking finalizer from pods that have no controller, as after the deletion of their Job with the
//! policy `Orphan`. The upstream counterpart is `syncOrphanPod`.

use client::Informers;
use client::informer::{Index, IndexValue};
use client::k8s_openapi::api::core::v1::Pod;

use super::pod_state::{is_tracked, remove_finalizer};
use crate::framework::builder::Builder;
use crate::framework::controller::{Plan, Runnable};
use crate::framework::controller_ref::controller_of;

const ORPHANS: Index<Pod> = Index { name: "job-orphan", values: |pod| IndexValue::match_if(is_orphan(pod)) };

/// Creates the controller. Keys identify pods.
pub fn controller(informers: &Informers) -> Runnable {
    let mut builder = Builder::new("job-controller", informers).queue_name("job_orphan_pod");
    let pods = builder.cache::<Pod>();
    pods.add_index(&ORPHANS);
    builder.start_with(&pods, |pods| pods.find_keys(&ORPHANS, IndexValue::MATCH));
    builder.enqueue_if(&pods, is_orphan);
    builder.plan_with(move |key, _| match pods.get(key) {
        Some(pod) if is_orphan(&pod) => vec![remove_finalizer(&pod)].into(),
        _ => Plan::default(),
    })
}

fn is_orphan(pod: &Pod) -> bool {
    is_tracked(pod) && controller_of(pod).is_none()
}
