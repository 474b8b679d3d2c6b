//! The per-request context that the filter chain passes to handlers.

use std::collections::BTreeMap;
use std::sync::Arc;

use apimachinery::decode::FieldValidation;
use apimachinery::{ApiError, FieldError, FieldErrors, GroupKind, Path};
use auth::UserInfo;
use http::HeaderMap;
use jiff::Timestamp;
use kinds::Catalog;
use parking_lot::Mutex;
use registry::Proposals;
use store_api::{Author, Term, WriteContext};

use crate::flow_control::Account;
use crate::request::info::RequestInfo;
use crate::request::negotiate::{self, Format, View};
use crate::request::query::Query;

/// Maximum number of warnings per response. Further warnings are dropped.
const WARNINGS_MAX: usize = 64;
/// Maximum length of a field manager name, in bytes.
const MANAGER_BYTES_MAX: usize = 128;

/// Annotations of an audit event, shared between the filter chain and the handler.
pub(crate) type AuditAnnotations = Arc<Mutex<BTreeMap<String, String>>>;

/// An authenticated and authorized request.
#[derive(Debug)]
pub(crate) struct ApiCall {
    /// Verb and target parsed from the request line.
    pub(crate) info: RequestInfo,
    /// Snapshot of the served kinds, fixed for the duration of the request.
    pub(crate) catalog: Arc<Catalog>,
    /// Query parameters.
    pub(crate) query: Query,
    /// Request headers.
    pub(crate) headers: HeaderMap,
    /// Effective user, after impersonation.
    pub(crate) user: UserInfo,
    /// The seat, memory and CPU turns of the request.
    pub(crate) account: Arc<Account>,
    /// Whether the caller is a component of this process.
    pub(crate) is_in_process: bool,
    /// Request ID.
    pub(crate) audit_id: String,
    /// Fencing token: the term of the leader lease that the writer holds.
    pub(crate) fence: Option<Term>,
    /// The writes that the request has proposed.
    pub(crate) proposals: Arc<Proposals>,
    /// Time at which the request was received.
    pub(crate) now: Timestamp,
    /// Annotations for the audit event.
    pub(crate) annotations: AuditAnnotations,
    /// Warnings to return with the response.
    pub(crate) warnings: Mutex<Vec<String>>,
}

impl ApiCall {
    /// Negotiates the response format.
    pub(crate) fn format(&self) -> Result<Format, ApiError> {
        negotiate::negotiate(&self.headers)
    }

    /// Returns the requested view if objects of `kind` are to be sent as protobuf. Custom resources have a
    /// protobuf encoding only for their metadata.
    pub(crate) fn protobuf_view(&self, kind: &kinds::Kind) -> Option<View> {
        negotiate::protobuf_view(&self.headers).filter(|view| kind.protobuf || *view == View::Metadata)
    }

    /// Validates the query parameters common to all writes. `errors` holds the caller's own findings, so that
    /// everything is reported in one response.
    pub(crate) fn check_options(&self, mut errors: FieldErrors) -> Result<(), ApiError> {
        let (path, manager) = (Path::new("fieldManager"), self.query.get("fieldManager").unwrap_or_default());
        if manager.len() > MANAGER_BYTES_MAX {
            errors.push(FieldError::too_long(&path, MANAGER_BYTES_MAX));
        }
        if let Some((at, invalid)) = manager.char_indices().find(|(_, character)| character.is_control()) {
            let reason = format!("invalid character U+{:04X} (at position {at})", u32::from(invalid));
            errors.push(FieldError::invalid(&path, manager, reason));
        }
        let dry_run: Vec<&str> = self.query.all("dryRun").filter(|value| !value.is_empty()).collect();
        if dry_run.iter().any(|value| *value != "All") {
            errors.push(FieldError::not_supported(&Path::new("dryRun"), dry_run, &["All"]));
        }
        let validation = self.query.get("fieldValidation").unwrap_or_default();
        if FieldValidation::parse(validation).is_none() {
            let supported = ["", "Ignore", "Strict", "Warn"];
            errors.push(FieldError::not_supported(&Path::new("fieldValidation"), validation, &supported));
        }
        let kind = match self.info.verb.as_str() {
            "create" => "CreateOptions",
            "update" => "UpdateOptions",
            "patch" => "PatchOptions",
            _ => "DeleteOptions",
        };
        errors.aggregate(&GroupKind::new("meta.k8s.io", kind), "")
    }

    /// Returns whether this is a dry run.
    pub(crate) fn dry_run(&self) -> bool {
        self.query.all("dryRun").any(|value| !value.is_empty())
    }

    /// Returns the field manager: the `fieldManager` parameter, or else the product name in `User-Agent`.
    pub(crate) fn field_manager(&self) -> String {
        let agent = || {
            let agent = self.headers.get(http::header::USER_AGENT).and_then(|value| value.to_str().ok());
            agent.and_then(|agent| agent.split('/').next()).unwrap_or_default()
        };
        let parameter = self.query.get("fieldManager").filter(|manager| !manager.is_empty());
        parameter.unwrap_or_else(agent).chars().take(MANAGER_BYTES_MAX).collect()
    }

    /// Returns the author and fencing token to propose with this request's writes.
    pub(crate) fn write_context(&self) -> WriteContext {
        WriteContext {
            author: Author {
                user: self.user.name.clone(),
                verb: self.info.verb.clone(),
                field_manager: self.field_manager(),
                request_id: self.audit_id.clone(),
            },
            fence: self.fence,
        }
    }

    /// Adds a warning to the response. Duplicates, such as those from retried attempts, are dropped.
    pub(crate) fn warn(&self, text: impl Into<String>) {
        let mut warnings = self.warnings.lock();
        let text = text.into();
        if warnings.len() < WARNINGS_MAX && !warnings.contains(&text) {
            warnings.push(text);
        }
    }

    /// Removes and returns the collected warnings.
    pub(crate) fn take_warnings(&self) -> Vec<String> {
        std::mem::take(&mut self.warnings.lock())
    }
}
