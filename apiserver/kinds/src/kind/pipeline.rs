//! The steps of the write pipeline: rules common to all kinds, combined with the kind's strategy.
//!
//! The registry runs them in this order: decode, apply defaults, admit, apply defaults again, prepare,
//! normalize, validate. The upstream counterparts are `BeforeCreate` and `BeforeUpdate` in
//! `k8s.io/apiserver/pkg/registry/rest`.

use apimachinery::{FieldErrors, object};
use resources::zero_values::GoType;
use serde_json::{Value, json};

use crate::field_ref::FieldRef;
use crate::generic::prepare::{restore_all_except, restore_field, restore_generation, update_generation};
use crate::generic::{defaults, object_meta, required};
use crate::kind::Kind;

impl Kind {
    /// Gives zero values the form that they have in upstream's Go types. In a custom resource, this applies
    /// only to `metadata`.
    pub fn normalize(&self, object: &mut Value) {
        match (self.go_type, object.get_mut("metadata")) {
            (Some(go_type), _) => go_type.normalize(object),
            (None, Some(metadata)) => {
                GoType::named("meta/v1.ObjectMeta").expect("invariant: a built-in type").normalize(metadata);
            }
            (None, None) => {}
        }
    }

    /// Normalizes an object and applies the defaults of the strategy and the schema. Idempotent.
    pub fn apply_defaults(&self, object: &mut Value) {
        match self.go_type {
            // Field ownership distinguishes an empty list from a nil one, although storage does not.
            Some(go_type) => go_type.normalize_decoded(object),
            None => self.normalize(object),
        }
        match object.as_object_mut().filter(|_| self.definition.is_some()) {
            // A custom resource's strategy applies the defaults of its schema.
            Some(fields) => self.strategy.set_defaults(fields),
            None => defaults::apply(self.strategy.as_ref(), self.schema(), object),
        }
    }

    /// Prepares a new object: clears its status and sets its generation to 1.
    ///
    /// The caller must have set the name, UID and creation time.
    pub fn prepare_for_create(&self, object: &mut Value) {
        if self.generation {
            object::set_generation(object, 1);
        }
        self.unsupported_fields.drop_disabled(object, None);
        let Some(fields) = object.as_object_mut() else { return };
        if self.has_status() && !self.strategy.allows_status_on_create() {
            // Upstream serializes an empty status struct for built-in kinds, and no status for custom
            // resources.
            if self.is_builtin() {
                fields.insert("status".into(), json!({}));
            } else {
                fields.remove("status");
            }
        }
        self.strategy.prepare_for_create(fields);
    }

    /// Prepares an update of the main resource: restores the status and increments the generation if the spec
    /// has changed.
    pub fn prepare_for_update(&self, new: &mut Value, old: &Value) {
        if self.has_status() {
            restore_field(new, old, "status");
        }
        self.unsupported_fields.drop_disabled(new, Some(old));
        self.strategy.prepare_for_update(new, old);
        if self.definition.is_some() {
            // Unlike in built-in kinds, an empty value differs from an absent one.
            let is_changed = !self.spec_fields(new).eq(self.spec_fields(old));
            object::set_generation(new, object::generation(old) + i64::from(is_changed));
        } else if self.generation {
            update_generation(new, old, self.strategy.generation_metadata());
            // Without a status subresource, the status of a custom resource counts as part of its spec.
            if !self.has_status() && new.get("status") != old.get("status") {
                object::set_generation(new, object::generation(old) + 1);
            }
        } else {
            restore_generation(new, old);
        }
    }

    /// Prepares an update of the status subresource: restores everything except status and metadata.
    pub fn prepare_for_status_update(&self, new: &mut Value, old: &Value) {
        restore_all_except(new, old, &["status", "metadata"]);
        restore_generation(new, old);
        self.unsupported_fields.drop_disabled(new, Some(old));
        self.strategy.prepare_for_status_update(new, old);
    }

    /// Prepares an update of any subresource, such as `approval`, `finalize` or `resize`.
    pub fn prepare_for_subresource_update(&self, subresource: &str, new: &mut Value, old: &Value) {
        match subresource {
            "status" => self.prepare_for_status_update(new, old),
            _ => {
                self.unsupported_fields.drop_disabled(new, Some(old));
                self.strategy.prepare_for_subresource_update(subresource, new, old);
            }
        }
    }

    /// Validates a new object. Field types and unknown fields were already checked during decoding.
    pub fn validate_create(&self, object: &Value) -> FieldErrors {
        let mut errors = FieldErrors::new();
        let root = FieldRef::root(object);
        if !self.create_only() {
            object_meta::validate_create(
                self.name_rule,
                self.namespaced(),
                allows_plain_finalizers(self),
                &root.get("metadata"),
                &mut errors,
            );
        }
        self.strategy.validate(&root, None, &mut errors);
        self.check_required(object, &mut errors);
        errors
    }

    /// Validates an update of the main resource.
    ///
    /// An unchanged spec is not revalidated, so an imported object that breaks a rule can
    /// still be labeled and have its finalizers removed.
    pub fn validate_update(&self, new: &Value, old: &Value) -> FieldErrors {
        let (new_root, old_root) = (FieldRef::root(new), FieldRef::root(old));
        let mut errors = validate_metadata_update(self, &new_root, &old_root);
        let spec_changed = !self.spec_fields(new).eq(self.spec_fields(old));
        if spec_changed {
            self.strategy.validate(&new_root, Some(&old_root), &mut errors);
        }
        self.strategy.validate_update(&new_root, &old_root, &mut errors);
        if spec_changed {
            self.check_required(new, &mut errors);
        }
        errors
    }

    /// Validates an update of the status subresource.
    pub fn validate_status_update(&self, new: &Value, old: &Value) -> FieldErrors {
        let (new, old) = (FieldRef::root(new), FieldRef::root(old));
        let mut errors = validate_metadata_update(self, &new, &old);
        self.strategy.validate_status_update(&new, &old, &mut errors);
        errors
    }

    /// Validates an update prepared by
    /// [`prepare_for_subresource_update`](Self::prepare_for_subresource_update).
    pub fn validate_subresource_update(&self, subresource: &str, new: &Value, old: &Value) -> FieldErrors {
        match self.subresource(subresource) {
            Some(found) if found.name == "status" => self.validate_status_update(new, old),
            Some(found) if found.kind.is_none() => {
                let (new, old) = (FieldRef::root(new), FieldRef::root(old));
                let mut errors = validate_metadata_update(self, &new, &old);
                self.strategy.validate_subresource_update(subresource, &new, &old, &mut errors);
                errors
            }
            // The server itself computed `new` from a body of another kind, such as a Binding.
            _ => FieldErrors::new(),
        }
    }

    /// Returns whether validating even a small object can take long.
    pub fn validation_is_expensive(&self) -> bool {
        self.strategy.validation_is_expensive()
    }

    /// Returns the `Warning` headers for a create (`old` is `None`) or an update of the main resource.
    pub fn warnings(&self, new: &Value, old: Option<&Value>) -> Vec<String> {
        let mut warnings = self.strategy.warnings(new, old);
        warnings.extend(self.unsupported_fields.warnings(new, old));
        // Whoever mistypes the value believes that the pods are protected.
        for metadata in [&new["metadata"], &new["spec"]["template"]["metadata"]] {
            if let Some(value) = metadata["labels"]["xebec.io/fencing"].as_str()
                && !matches!(value, "true" | "false")
            {
                warnings.push(format!(
                    r#"label xebec.io/fencing: {value:?} has no effect; use "true" or "false""#
                ));
            }
        }
        warnings
    }

    /// Returns the `Warning` headers for an update of the status subresource.
    pub fn status_warnings(&self, new: &Value) -> Vec<String> {
        self.strategy.status_warnings(new)
    }

    /// Returns the fields that writes through `subresource` cannot set, and therefore must not gain ownership of.
    pub fn reset_fields(&self, subresource: &str) -> &'static [&'static str] {
        match subresource {
            "" if self.strategy.owns_spec() => &["spec", "status"],
            "" if self.has_status() => &["status"],
            "status" => &["spec"],
            _ => &[],
        }
    }

    /// Returns the `Warning` header for a delete request that sets no propagation policy.
    pub fn default_propagation_warning(&self) -> Option<&str> {
        self.strategy.default_propagation_warning()
    }

    /// Enforces the `required` lists of a schema. In a built-in type they only record the absence of `omitempty`,
    /// and a custom resource's strategy checks them itself.
    fn check_required(&self, object: &Value, errors: &mut FieldErrors) {
        if !self.is_builtin() && self.definition.is_none() {
            required::check(self.schema(), object, errors);
        }
    }

    /// Returns the top-level fields other than metadata that the main resource can write.
    fn spec_fields<'a>(&self, object: &'a Value) -> impl Iterator<Item = (&'a String, &'a Value)> {
        let has_status = self.has_status();
        let fields = object.as_object().into_iter().flatten();
        fields.filter(move |(name, _)| *name != "metadata" && !(has_status && *name == "status"))
    }
}

fn allows_plain_finalizers(kind: &Kind) -> bool {
    kind.definition.is_some() || kind.plain_finalizers
}

fn validate_metadata_update(kind: &Kind, new: &FieldRef<'_>, old: &FieldRef<'_>) -> FieldErrors {
    let mut errors = FieldErrors::new();
    object_meta::validate_update(
        &new.get("metadata"),
        &old.get("metadata"),
        allows_plain_finalizers(kind),
        &mut errors,
    );
    errors
}
