//! Probes and lifecycle handlers.

use apimachinery::{FieldError, FieldErrors};

use crate::field_ref::FieldRef;

pub(super) fn probe(name: &str, probe: &FieldRef<'_>, errors: &mut FieldErrors) {
    if probe.is_absent() {
        return;
    }
    handler(probe, &["exec", "httpGet", "tcpSocket", "grpc"], errors);
    for field in
        ["initialDelaySeconds", "timeoutSeconds", "periodSeconds", "successThreshold", "failureThreshold"]
    {
        probe.get(field).not_negative(errors);
    }
    let grace = probe.get("terminationGracePeriodSeconds");
    if grace.int().is_some_and(|seconds| seconds <= 0) {
        grace.invalid(errors, "must be greater than 0");
    }
    if name == "readinessProbe" {
        if !grace.is_absent() {
            grace.invalid(errors, "must not be set for readinessProbes");
        }
    } else if probe.get("successThreshold").int() != Some(1) {
        let threshold = probe.get("successThreshold").int().unwrap_or(0);
        errors.push(FieldError::invalid(&probe.path.child("successThreshold"), threshold, "must be 1"));
    }
}

pub(super) fn lifecycle(lifecycle: &FieldRef<'_>, errors: &mut FieldErrors) {
    for name in ["postStart", "preStop"] {
        if !lifecycle.get(name).is_absent() {
            handler(&lifecycle.get(name), &["exec", "httpGet", "tcpSocket", "sleep"], errors);
        }
    }
}

/// No hook sleeps for longer than `grace`, the time that the pod has to end.
pub(super) fn sleeps(lifecycle: &FieldRef<'_>, grace: &FieldRef<'_>, errors: &mut FieldErrors) {
    let Some(most) = grace.int() else { return };
    for sleep in ["postStart", "preStop"].map(|name| lifecycle.get2(name, "sleep")) {
        let seconds = sleep.get("seconds").int().unwrap_or(0);
        if !sleep.is_absent() && !(0..=most).contains(&seconds) {
            let detail = format!("must be non-negative and less than terminationGracePeriodSeconds ({most})");
            errors.push(FieldError::invalid(&sleep.path, seconds, detail));
        }
    }
}

/// Exactly one way of asking.
fn handler(handler: &FieldRef<'_>, kinds: &[&str], errors: &mut FieldErrors) {
    let mut first = true;
    for kind in kinds {
        let action = handler.get(kind);
        if action.is_absent() {
            continue;
        }
        if !std::mem::take(&mut first) {
            action.forbidden(errors, "may not specify more than 1 handler type");
            continue;
        }
        match *kind {
            "exec" if action.get("command").len() == 0 => action.get("command").missing(errors, ""),
            "httpGet" => {
                action.get("path").require(errors);
                action.get("port").port(errors);
                action.get("scheme").one_of(errors, &["HTTP", "HTTPS"]);
            }
            "tcpSocket" | "grpc" => action.get("port").port(errors),
            // Of a sleep only its length matters, which the pod limits.
            _ => {}
        }
    }
    if first {
        handler.missing(errors, "must specify a handler type");
    }
}
