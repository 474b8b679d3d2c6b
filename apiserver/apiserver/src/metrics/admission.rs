//! Metrics of admission webhooks and policies. The upstream counterpart is
//! `k8s.io/apiserver/pkg/admission/metrics`.

use std::collections::HashSet;
use std::time::Duration;

use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;
use serde_json::Value;

use super::family::{Labels, histograms, registered};

/// Maximum number of webhook, policy and binding names. Further ones are recorded as the empty name.
const NAMES_MAX: usize = 512;

/// A completed call of a webhook.
pub(crate) struct WebhookCall<'a> {
    pub(crate) name: &'a str,
    pub(crate) operation: &'a str,
    pub(crate) is_mutating: bool,
    pub(crate) fails_open: bool,
    /// The `response` of the AdmissionReview, or `None` if the call failed.
    pub(crate) response: Option<&'a Value>,
    pub(crate) duration: Duration,
}

#[derive(Debug)]
pub(crate) struct AdmissionMetrics {
    names: Mutex<HashSet<String>>,
    duration: Family<Labels, Histogram>,
    requests: Family<Labels, Counter>,
    policy_checks: Family<Labels, Counter>,
    /// Gauges that only increase, because a counter's name would end in `_total`.
    rejections: Family<Labels, Gauge>,
    failed_open: Family<Labels, Gauge>,
}

impl AdmissionMetrics {
    pub(super) fn new(registry: &mut Registry) -> AdmissionMetrics {
        let name = |suffix: &str| format!("apiserver_admission_webhook_{suffix}");
        let buckets = || Histogram::new([0.005, 0.025, 0.1, 0.5, 1.0, 2.5, 10.0, 25.0]);
        AdmissionMetrics {
            names: Mutex::default(),
            duration: histograms(registry, &name("admission_duration_seconds"), "Webhook latency", buckets),
            requests: registered(registry, &name("request"), "Webhook calls", Family::default()),
            rejections: registered(registry, &name("rejection_count"), "Rejections", Family::default()),
            failed_open: registered(
                registry,
                &name("fail_open_count"),
                "Ignored failures",
                Family::default(),
            ),
            policy_checks: registered(
                registry,
                "apiserver_validating_admission_policy_check",
                "Validations that did not pass",
                Family::default(),
            ),
        }
    }

    pub(crate) fn record_webhook(&self, call: &WebhookCall<'_>) {
        let name = ("name", self.bounded(call.name));
        let kind = ("type", if call.is_mutating { "admit" } else { "validating" }.to_owned());
        // The code comes from the webhook, so it is clamped.
        let code = match call.response {
            Some(response) if response["allowed"] == true => 200,
            Some(response) => response["status"]["code"].as_u64().unwrap_or(400).clamp(400, 600),
            None => 503,
        };
        let is_rejected = code != 200 && (call.response.is_some() || !call.fails_open);
        let common = [name.clone(), ("operation", call.operation.to_owned()), kind.clone()];
        let with = |extra: &[(&'static str, String)]| [&common, extra].concat();
        let rejected = ("rejected", is_rejected.to_string());
        self.duration
            .get_or_create(&with(std::slice::from_ref(&rejected)))
            .observe(call.duration.as_secs_f64());
        self.requests.get_or_create(&with(&[("code", code.to_string()), rejected])).inc();
        if is_rejected {
            let error = if call.response.is_some() { "no_error" } else { "calling_webhook_error" };
            let labels = with(&[("error_type", error.to_owned()), ("rejection_code", code.to_string())]);
            self.rejections.get_or_create(&labels).inc();
        } else if call.response.is_none() {
            self.failed_open.get_or_create(&vec![name, kind]).inc();
        }
    }

    /// Counts a failed validation, for which `action` (`Deny`, `Warn` or `Audit`) was taken.
    pub(crate) fn record_policy_failure(&self, policy: &str, binding: &str, action: &str) {
        let labels = vec![
            ("enforcement_action", action.to_lowercase()),
            ("policy", self.bounded(policy)),
            ("policy_binding", self.bounded(binding)),
        ];
        self.policy_checks.get_or_create(&labels).inc();
    }

    fn bounded(&self, name: &str) -> String {
        let mut names = self.names.lock();
        if names.len() < NAMES_MAX {
            names.insert(name.to_owned());
        }
        names.get(name).cloned().unwrap_or_default()
    }
}
