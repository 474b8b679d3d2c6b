//! The approval that a CRD needs in a group of the Kubernetes project (KEP-2337). The upstream counterpart is
//! `k8s.io/apiextensions-apiserver/pkg/apihelpers`.

use apimachinery::object;
use apimachinery::status::quote;
use serde_json::Value;

use crate::json::text;

pub(crate) const ANNOTATION: &str = "api-approved.kubernetes.io";

/// The state of the annotation, with its value.
#[derive(Clone, Copy)]
pub(crate) enum Approval<'a> {
    Missing,
    Invalid(&'a str),
    Bypassed(&'a str),
    Approved(&'a str),
}

impl<'a> Approval<'a> {
    /// Returns `None` if the CRD's group needs no approval.
    pub(crate) fn of(crd: &'a Value) -> Option<Self> {
        let group = format!(".{}", text(crd, &["spec", "group"]));
        let is_protected = group.ends_with(".k8s.io") || group.ends_with(".kubernetes.io");
        is_protected.then(|| match object::annotation(crd, ANNOTATION).unwrap_or_default() {
            "" => Self::Missing,
            value if value.starts_with("unapproved") => Self::Bypassed(value),
            value if value.contains("://") => Self::Approved(value),
            value => Self::Invalid(value),
        })
    }

    /// Returns the status, reason and message of the condition.
    pub(crate) fn condition(self) -> (&'static str, &'static str, String) {
        let required = |form: &str| {
            format!(
                "protected groups must have approval annotation {ANNOTATION:?}{form}, see \
                 https://github.com/kubernetes/enhancements/pull/1111"
            )
        };
        match self {
            Self::Missing => ("False", "MissingAnnotation", required("")),
            Self::Invalid(_) => {
                let form = r#" with either a URL or a reason starting with "unapproved""#;
                ("False", "InvalidAnnotation", required(form))
            }
            Self::Bypassed(value) => {
                ("False", "UnapprovedAnnotation", format!("not approved: {}", quote(value)))
            }
            Self::Approved(value) => ("True", "ApprovedAnnotation", format!("approved in {value}")),
        }
    }
}
