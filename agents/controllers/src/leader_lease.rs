//! Mirrors the leader lease into the Lease objects that upstream uses for leader election, so that `kubectl
//! -n kube-system get lease` shows the holder.
//!
//! Their specs are informational. The store elects the leader, and the fence rejects writes from a former
//! holder. Renewal stops when the holder loses the leader lease or quorum.

use std::time::Duration;

use client::k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use client::k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
use client::{Informers, ObjectKey};
use jiff::{SignedDuration, Timestamp};
use serde_json::json;

use crate::framework::action::{Action, Target};
use crate::framework::builder::Builder;
use crate::framework::controller::{Plan, Runnable};

const NAMESPACE: &str = "kube-system";
/// The Lease names. All of them mirror the same leader lease.
const NAMES: [&str; 3] = ["kube-controller-manager", "kube-scheduler", "xebec-leader"];
/// The renewal interval. Nothing depends on the renewals, and each write costs every master two pages of flash.
const RENEWAL: Duration = Duration::from_secs(60);
/// The `leaseDurationSeconds` reported to readers.
const DURATION_SECONDS: i32 = 90;

/// Creates the controller for the master named `member`.
pub fn controller(informers: &Informers, member: String, has_scheduler: bool) -> Runnable {
    let mut builder = Builder::new("leader-lease-controller", informers);
    let leases = builder.cache::<Lease>();
    builder.start_with_keys(move || {
        let names = NAMES.iter().filter(|name| has_scheduler || **name != "kube-scheduler");
        names.map(|name| ObjectKey::new(NAMESPACE, *name)).collect()
    });
    builder.plan_with(move |key, now| plan(&key.name, &member, leases.get(key).as_deref(), now))
}

/// Acquires or renews one Lease on behalf of `member`, which holds the leader lease.
fn plan(name: &str, member: &str, found: Option<&Lease>, now: Timestamp) -> Plan {
    let stamp = MicroTime(now);
    let Some(lease) = found else {
        let spec = LeaseSpec {
            holder_identity: Some(member.to_owned()),
            lease_duration_seconds: Some(DURATION_SECONDS),
            acquire_time: Some(stamp.clone()),
            renew_time: Some(stamp),
            lease_transitions: Some(0),
            ..LeaseSpec::default()
        };
        let object = json!({"metadata": {"name": name, "namespace": NAMESPACE}, "spec": spec});
        return Plan {
            actions: vec![Action::create::<Lease>(NAMESPACE, object)],
            requeue_after: Some(RENEWAL),
        };
    };
    let mut lease = lease.clone();
    let spec = lease.spec.get_or_insert_default();
    let is_managed = spec.holder_identity.as_deref() == Some(member);
    let age = spec.renew_time.as_ref().map(|MicroTime(renewed)| now.duration_since(*renewed));
    if let Some(age) = age.filter(|age| is_managed && !age.is_negative())
        && let Ok(left) = Duration::try_from(SignedDuration::from_secs(RENEWAL.as_secs() as i64) - age)
        && !left.is_zero()
    {
        return Plan { actions: Vec::new(), requeue_after: Some(left) };
    }
    if !is_managed {
        spec.holder_identity = Some(member.to_owned());
        spec.acquire_time = Some(stamp.clone());
        spec.lease_transitions = Some(spec.lease_transitions.unwrap_or(0).saturating_add(1));
    }
    spec.lease_duration_seconds = Some(DURATION_SECONDS);
    spec.renew_time = Some(stamp);
    let update = Action::Update { target: Target::of(&lease), subresource: "", object: json!(lease) };
    Plan { actions: vec![update], requeue_after: Some(RENEWAL) }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;
    use crate::test_support::{at, typed};

    /// Checks the written spec and the requeue delay in seconds, and returns the written object.
    fn check(found: Option<Value>, now: i64, expected: Option<Value>, again: u64) -> Value {
        let lease: Option<Lease> = found.map(|found| typed(found));
        let planned = plan("xebec-leader", "master-2", lease.as_ref(), at(now));
        assert_eq!(planned.requeue_after, Some(Duration::from_secs(again)));
        let written = planned.actions.first().map(|action| match action {
            Action::Create { object, .. } | Action::Update { object, .. } => object.clone(),
            other => panic!("{other:?}"),
        });
        assert_eq!(written.as_ref().map(|object| object["spec"].clone()), expected);
        written.unwrap_or_default()
    }

    #[test]
    fn holder_acquires_and_renews_the_lease() {
        let spec = |holder: &str, acquired: &str, renewed: &str, transitions: i32| {
            json!({
                "holderIdentity": holder, "leaseDurationSeconds": 90, "leaseTransitions": transitions,
                "acquireTime": format!("1970-01-01T00:{acquired}.000000Z"),
                "renewTime": format!("1970-01-01T00:{renewed}.000000Z"),
            })
        };
        let created = check(None, 60, Some(spec("master-2", "01:00", "01:00", 0)), 60);
        check(Some(created.clone()), 64, None, 56);
        check(Some(created.clone()), 120, Some(spec("master-2", "01:00", "02:00", 0)), 60);
        // The last renewal is in the future because of clock skew.
        check(Some(created.clone()), 30, Some(spec("master-2", "01:00", "00:30", 0)), 60);
        let mut other = created;
        other["spec"]["holderIdentity"] = json!("master-1");
        check(Some(other), 61, Some(spec("master-2", "01:01", "01:01", 1)), 60);
    }
}
