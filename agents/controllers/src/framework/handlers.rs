//! Event handlers that map informer changes to work queue keys. The controller-runtime counterparts are
//! `EnqueueRequestForObject` and `EnqueueRequestForOwner`.

use client::informer::{DynamicInformer, Kind};
use client::kube::core::ObjectMeta;
use client::{Informer, ObjectKey};

use super::controller::Queue;
use super::controller_ref::controller_name;

/// Enqueues every object that changes.
pub fn enqueue_on_change<K: Kind>(informer: &Informer<K>, queue: &Queue) {
    enqueue_mapped(&informer.to_dynamic(), queue, |meta| Some(sibling_key(meta, meta.name.clone()?)));
}

/// Enqueues the controller of every object that changes, if that controller is an `O`.
pub fn enqueue_controller_on_change<O: Kind, K: Kind>(controlled: &Informer<K>, queue: &Queue) {
    enqueue_mapped(&controlled.to_dynamic(), queue, controller_key::<O>);
}

/// Returns the key of an object's controller, if that controller is an `O`.
pub fn controller_key<O: Kind>(meta: &ObjectMeta) -> Option<ObjectKey> {
    Some(sibling_key(meta, controller_name::<O>(meta)?))
}

/// Returns the keys of all cached objects.
pub fn keys_of<K: Kind>(informer: &Informer<K>) -> Vec<ObjectKey> {
    informer.keys()
}

/// Enqueues the keys that the old and new state of each change map to. Not generic, to limit compile time.
fn enqueue_mapped(informer: &DynamicInformer, queue: &Queue, key_of: fn(&ObjectMeta) -> Option<ObjectKey>) {
    let queue = queue.clone();
    informer.on_change(move |old, new| {
        let new = new.and_then(key_of);
        let old = old.and_then(key_of).filter(|old| Some(old) != new.as_ref());
        old.into_iter().chain(new).for_each(|key| queue.add(key));
    });
}

fn sibling_key(meta: &ObjectMeta, name: String) -> ObjectKey {
    ObjectKey::new(meta.namespace.clone().unwrap_or_default(), name)
}
