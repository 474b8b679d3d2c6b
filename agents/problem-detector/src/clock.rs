//! Compares the node's clock with a master's, without a request of its own.
//!
//! A renewed node Lease has both times: the kubelet wrote `renewTime`, and the master stamped the write in
//! `managedFields`. The `Date` header would not do, because hyper keeps repeating it after a clock is set back.

use client::k8s_openapi::api::coordination::v1::Lease;
use jiff::SignedDuration;

use crate::finding::{Finding, Outcome};

/// Above the 15 s that a renewal may take, and below the minute that the validation of tokens allows.
const SKEW_MAX: SignedDuration = SignedDuration::from_secs(30);

/// Judges the clock with which a node last renewed `lease`.
pub fn check(lease: &Lease) -> Outcome {
    let Some(skew) = skew(lease) else { return Outcome::Skipped("the node's Lease has no times".to_owned()) };
    if skew.abs() <= SKEW_MAX {
        return Outcome::Checked(Vec::new());
    }
    let direction = if skew.is_positive() { "ahead of" } else { "behind" };
    let amount = SignedDuration::from_secs(skew.abs().as_secs());
    Outcome::Checked(vec![Finding::failure(
        "ClockSkewed",
        format!("the node's clock is {amount:#} {direction} that of the master with the leader lease"),
        "synchronize both with `timedatectl set-ntp true`",
    )])
}

fn skew(lease: &Lease) -> Option<SignedDuration> {
    let renewed = lease.spec.as_ref()?.renew_time.as_ref()?.0;
    let mut writers = lease.metadata.managed_fields.iter().flatten();
    let renewer = writers.find(|entry| {
        entry.fields_v1.as_ref().is_some_and(|fields| fields.0["f:spec"].get("f:renewTime").is_some())
    })?;
    Some(renewed.duration_since(renewer.time.as_ref()?.0))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn judge(renewed: &str) -> Vec<String> {
        let lease = json!({
            "metadata": {"managedFields": [
                {"time": "2020-01-01T00:00:00Z", "fieldsV1": {"f:metadata": {}}},
                {"time": "2026-01-01T12:00:00Z", "fieldsV1": {"f:spec": {"f:renewTime": {}}}},
            ]},
            "spec": {"renewTime": format!("2026-01-01T{renewed}.000000Z")},
        });
        match check(&serde_json::from_value(lease).expect("a Lease")) {
            Outcome::Checked(findings) => findings.into_iter().map(|finding| finding.message).collect(),
            Outcome::Skipped(why) => vec![why],
        }
    }

    #[test]
    fn slow_renewal_is_not_a_wrong_clock() {
        assert_eq!(judge("11:59:45"), Vec::<String>::new());
        assert!(judge("20:00:00").concat().contains("8h ahead of"));
        assert!(judge("11:58:00").concat().contains("2m behind"));
    }
}
