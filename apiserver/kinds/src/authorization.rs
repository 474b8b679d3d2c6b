//! The `authorization.k8s.io` API group. Its kinds are reviews, which the API server evaluates and never
//! stores.
//!
//! The upstream counterpart is `pkg/registry/authorization`.

use k8s_openapi::api::authorization::v1::{
    LocalSubjectAccessReview, SelfSubjectAccessReview, SelfSubjectRulesReview, SubjectAccessReview,
};

use crate::builtin_kind::BuiltinKind;

const LOCAL_SUBJECT_ACCESS_REVIEW: BuiltinKind = BuiltinKind::new::<LocalSubjectAccessReview>(|kind| kind);

const SELF_SUBJECT_ACCESS_REVIEW: BuiltinKind = BuiltinKind::new::<SelfSubjectAccessReview>(|kind| kind);

const SELF_SUBJECT_RULES_REVIEW: BuiltinKind = BuiltinKind::new::<SelfSubjectRulesReview>(|kind| kind);

const SUBJECT_ACCESS_REVIEW: BuiltinKind = BuiltinKind::new::<SubjectAccessReview>(|kind| kind);

pub(crate) const KINDS: &[BuiltinKind] = &[
    LOCAL_SUBJECT_ACCESS_REVIEW,
    SELF_SUBJECT_ACCESS_REVIEW,
    SELF_SUBJECT_RULES_REVIEW,
    SUBJECT_ACCESS_REVIEW,
];
