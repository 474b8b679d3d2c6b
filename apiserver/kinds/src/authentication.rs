//! The `authentication.k8s.io` API group. Its kinds are reviews, which the API server evaluates and never
//! stores.
//!
//! The upstream counterpart is `pkg/registry/authentication`.

use k8s_openapi::api::authentication::v1::{SelfSubjectReview, TokenReview};

use crate::builtin_kind::BuiltinKind;

const SELF_SUBJECT_REVIEW: BuiltinKind = BuiltinKind::new::<SelfSubjectReview>(|kind| kind);

const TOKEN_REVIEW: BuiltinKind = BuiltinKind::new::<TokenReview>(|kind| kind);

pub(crate) const KINDS: &[BuiltinKind] = &[SELF_SUBJECT_REVIEW, TOKEN_REVIEW];
