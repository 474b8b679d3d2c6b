//! [`KindBuilder`], the constructor of built-in kinds and of kinds registered at run time.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::time::Duration;

use apimachinery::GroupVersionKind;
use apimachinery::schema::OwnedSchema;
use serde_json::{Value, json};

use crate::conversion::Conversion;
use crate::kind::{Deletion, GarbageCollectionPolicy, Kind, ScalePaths, Scope, Subresource};
use crate::lazy_schema::LazySchema;
use crate::name_rule::NameRule;
use crate::schema::{self, OpenApiSource};
use crate::selectable_field::SelectableField;
use crate::strategy::{PlainStrategy, Strategy};
use crate::unsupported_fields::UnsupportedFields;

/// A builder for [`Kind`].
///
/// The defaults are those of a schemaless custom resource: namespaced, all verbs, no subresources, unknown
/// fields preserved, and no behavior that depends on the kind's name.
#[derive(Debug)]
#[must_use]
pub struct KindBuilder(pub(crate) Kind);

impl Kind {
    /// Starts building the kind `gvk`, served as the resource `plural`.
    pub fn builder(gvk: GroupVersionKind, plural: &str) -> KindBuilder {
        KindBuilder(Kind {
            plural: plural.to_owned(),
            singular: gvk.kind.to_lowercase(),
            list_kind: format!("{}List", gvk.kind),
            short_names: Vec::new(),
            categories: Vec::new(),
            scope: Scope::Namespaced,
            verbs: vec!["create", "delete", "deletecollection", "get", "list", "patch", "update", "watch"],
            subresources: Vec::new(),
            scale: None,
            storage: gvk.clone(),
            conversion: Conversion::TypeMetaOnly,
            name_rule: NameRule::Subdomain,
            selectable_fields: Vec::new(),
            generation: true,
            create_on_update: false,
            unconditional_update: false,
            deletion: Deletion::Immediate,
            garbage_collection: GarbageCollectionPolicy::DeleteDependents,
            ttl: None,
            protobuf: false,
            go_type: None,
            unsupported_fields: UnsupportedFields::default(),
            plain_finalizers: false,
            deprecation_warning: None,
            definition: None,
            schema: schema::schemaless().clone(),
            openapi: constant_openapi(
                json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true}),
            ),
            strategy: Arc::new(PlainStrategy),
            gvk,
        })
    }
}

impl KindBuilder {
    /// Sets the singular resource name. The default is the kind in lower case.
    pub fn singular(mut self, singular: &str) -> Self {
        singular.clone_into(&mut self.0.singular);
        self
    }

    /// Sets the kind of list responses. The default is the kind followed by `List`.
    pub fn list_kind(mut self, list_kind: &str) -> Self {
        list_kind.clone_into(&mut self.0.list_kind);
        self
    }

    /// Sets the short names.
    pub fn short_names(mut self, names: &[&str]) -> Self {
        self.0.short_names = names.iter().map(|name| (*name).to_owned()).collect();
        self
    }

    /// Sets the categories.
    pub fn categories(mut self, names: &[&str]) -> Self {
        self.0.categories = names.iter().map(|name| (*name).to_owned()).collect();
        self
    }

    /// Makes the resource cluster-scoped.
    pub fn cluster_scoped(mut self) -> Self {
        self.0.scope = Scope::Cluster;
        self
    }

    /// Adds the status subresource.
    pub fn status_subresource(self) -> Self {
        self.subresource("status", None)
    }

    /// Adds the scale subresource.
    pub fn scale_subresource(mut self, paths: ScalePaths) -> Self {
        self.0.scale = Some(paths);
        self.subresource("scale", Some(GroupVersionKind::new("autoscaling", "v1", "Scale")))
    }

    /// Sets the storage version within the kind's group. The default is the served version.
    pub fn storage_version(mut self, version: &str) -> Self {
        version.clone_into(&mut self.0.storage.version);
        self
    }

    /// Stores objects as a kind of another group, which only built-in kinds may do.
    pub(crate) fn stored_as(mut self, storage: GroupVersionKind) -> Self {
        self.0.storage = storage;
        self
    }

    /// Sets the conversion to and from the storage version.
    pub fn conversion(mut self, conversion: Conversion) -> Self {
        self.0.conversion = conversion;
        self
    }

    /// Sets the structural schema used for decoding, pruning, defaulting and server-side apply.
    ///
    /// Its root must include the fields returned by [`add_standard_fields`](crate::add_standard_fields).
    pub fn schema(mut self, schema: OwnedSchema) -> Self {
        self.0.schema = schema;
        self
    }

    /// Sets the OpenAPI v3 schema published for the kind. `apiVersion`, `kind` and `metadata` are added to
    /// it.
    pub fn openapi_schema(mut self, schema: Value) -> Self {
        self.0.openapi = constant_openapi(schema);
        self
    }

    /// Like [`Self::openapi_schema`], but retains only `lazy`, which must decode to `schema`.
    pub(crate) fn lazy_openapi_schema(mut self, schema: &Value, lazy: Arc<LazySchema>) -> Self {
        self.0.openapi = OpenApiSource::Custom { schema: lazy, hash: content_hash(schema) };
        self
    }

    /// Sets the syntax of object names. The default is a DNS subdomain.
    pub fn name_rule(mut self, rule: NameRule) -> Self {
        self.0.name_rule = rule;
        self
    }

    /// Sets the fields that selectors can match, in addition to name and namespace.
    pub fn selectable_fields(mut self, fields: impl IntoIterator<Item = SelectableField>) -> Self {
        self.0.selectable_fields = fields.into_iter().collect();
        self
    }

    /// Sets whether the server maintains `metadata.generation`.
    pub fn generation(mut self, enabled: bool) -> Self {
        self.0.generation = enabled;
        self
    }

    /// Sets whether a PUT creates the object if it does not exist.
    pub fn create_on_update(mut self, allowed: bool) -> Self {
        self.0.create_on_update = allowed;
        self
    }

    /// Sets whether a PUT may omit `resourceVersion`.
    pub fn unconditional_update(mut self, allowed: bool) -> Self {
        self.0.unconditional_update = allowed;
        self
    }

    /// Sets the deletion mode.
    pub fn deletion(mut self, deletion: Deletion) -> Self {
        self.0.deletion = deletion;
        self
    }

    /// Sets the default treatment of dependents on deletion.
    pub fn garbage_collection(mut self, policy: GarbageCollectionPolicy) -> Self {
        self.0.garbage_collection = policy;
        self
    }

    /// Makes objects expire `ttl` after their last write.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.0.ttl = Some(ttl);
        self
    }

    /// Allows finalizers without a domain, as the kinds do that upstream validates without its core helpers.
    pub(crate) fn plain_finalizers(mut self) -> Self {
        self.0.plain_finalizers = true;
        self
    }

    /// Sets the strategy. The default is [`PlainStrategy`].
    pub fn strategy(mut self, strategy: impl Strategy) -> Self {
        self.0.strategy = Arc::new(strategy);
        self
    }

    /// Returns the kind.
    pub fn build(self) -> Kind {
        self.0
    }

    fn subresource(mut self, name: &str, kind: Option<GroupVersionKind>) -> Self {
        self.0.subresources.retain(|subresource| subresource.name != name);
        self.0.subresources.push(Subresource {
            name: name.to_owned(),
            verbs: vec!["get", "patch", "update"],
            kind,
        });
        self
    }
}

fn constant_openapi(schema: Value) -> OpenApiSource {
    OpenApiSource::Custom {
        hash: content_hash(&schema),
        schema: Arc::new(LazySchema::new(move || schema.clone())),
    }
}

fn content_hash(schema: &Value) -> u64 {
    let mut hasher = DefaultHasher::new();
    schema.hash(&mut hasher);
    hasher.finish()
}
