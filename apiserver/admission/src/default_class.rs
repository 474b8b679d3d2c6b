//! Class defaulting shared by the DefaultStorageClass and DefaultIngressClass plugins.

use std::cmp::Reverse;

use apimachinery::{ApiError, object};
use serde_json::json;

use crate::request::AdmissionRequest;
use crate::view::View;

/// A class resource, and the way that objects refer to it.
pub(crate) struct DefaultClass {
    pub(crate) group: &'static str,
    pub(crate) resource: &'static str,
    /// Annotations that mark a class as the default.
    pub(crate) default_annotations: &'static [&'static str],
    /// The field of an object's spec that names its class.
    pub(crate) spec_field: &'static str,
    /// The deprecated annotation that names an object's class.
    pub(crate) legacy_annotation: &'static str,
}

impl DefaultClass {
    /// Assigns the default class to an object that names none. If there are several defaults the newest wins, so
    /// that a new default can be added before the old one is unmarked.
    pub(crate) async fn apply(
        &self,
        request: &mut AdmissionRequest,
        view: &dyn View,
    ) -> Result<(), ApiError> {
        let Some(new) = request.object.as_mut() else { return Ok(()) };
        if !new["spec"][self.spec_field].is_null()
            || object::annotation(new, self.legacy_annotation).is_some()
        {
            return Ok(());
        }
        let classes = view.list(self.group, self.resource, "").await?;
        let newest = classes
            .iter()
            .filter(|class| {
                self.default_annotations.iter().any(|key| object::annotation(class, key) == Some("true"))
            })
            .max_by_key(|class| (object::creation_timestamp(class), Reverse(object::name(class))));
        if let Some(class) = newest {
            new["spec"][self.spec_field] = json!(object::name(class));
        }
        Ok(())
    }
}
