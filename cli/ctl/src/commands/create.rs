//! `xebec create`: creates the objects in files, or one that a generator builds from flags.

mod data;
mod networking;
mod policy;
mod rbac;
mod token;
mod workloads;

use std::process::ExitCode;

use anyhow::{Context, Result, anyhow, ensure};
use apimachinery::json::text;
use clap::{Args, Subcommand};
use serde_json::{Value, json};

use super::apply::Definitions;
use super::creation::Creation;
use crate::json_pointer::remove;
use crate::manifest::FileArgs;
use crate::session::Session;

const MANAGER: &str = "kubectl-create";

/// Create the objects in files, or a common kind of object from flags.
#[derive(Args, Clone, Debug)]
pub struct Create {
    #[command(subcommand)]
    generator: Option<Generator>,
    #[command(flatten)]
    files: FileArgs,
    /// Create only the objects that match this label selector.
    #[arg(short = 'l', long, default_value = "", hide_default_value = true)]
    selector: String,
    #[command(flatten)]
    creation: Creation,
}

#[derive(Subcommand, Clone, Debug)]
#[command(rename_all = "lower")]
enum Generator {
    /// Create a namespace.
    #[command(alias = "ns")]
    Namespace(Named),
    /// Create a ServiceAccount.
    #[command(alias = "sa")]
    ServiceAccount(Named),
    #[command(alias = "cm")]
    ConfigMap(data::ConfigMap),
    #[command(subcommand)]
    Secret(data::Secret),
    #[command(alias = "deploy")]
    Deployment(workloads::Deployment),
    Job(workloads::Job),
    #[command(alias = "cj")]
    CronJob(workloads::CronJob),
    #[command(subcommand, alias = "svc")]
    Service(networking::Service),
    #[command(alias = "ing")]
    Ingress(networking::Ingress),
    /// Create a Role.
    Role(rbac::Role),
    /// Create a ClusterRole.
    ClusterRole(rbac::Role),
    /// Create a RoleBinding.
    RoleBinding(rbac::Binding),
    /// Create a ClusterRoleBinding.
    ClusterRoleBinding(rbac::Binding),
    #[command(alias = "resourcequota")]
    Quota(policy::Quota),
    #[command(alias = "pdb")]
    PodDisruptionBudget(policy::DisruptionBudget),
    #[command(alias = "pc")]
    PriorityClass(policy::PriorityClass),
    Token(token::Token),
}

/// The arguments that all generators take.
#[derive(Args, Clone, Debug)]
struct Named {
    /// Name of the object.
    name: String,
    #[command(flatten)]
    creation: Creation,
}

/// The result of a generator.
struct Generated<'a> {
    object: Value,
    creation: &'a Creation,
}

impl Named {
    /// Completes the `fields` of an object with its type and name.
    fn object(&self, api_version: &str, kind: &str, mut fields: Value) -> Generated<'_> {
        fields["apiVersion"] = api_version.into();
        fields["kind"] = kind.into();
        fields["metadata"]["name"] = self.name.as_str().into();
        if !matches!(kind, "Namespace" | "PriorityClass" | "ClusterRole" | "ClusterRoleBinding") {
            fields["metadata"]["namespace"] = json!(self.creation.connection.namespace);
        }
        Generated { object: fields, creation: &self.creation }
    }
}

impl Create {
    pub(super) async fn run(&self) -> Result<ExitCode> {
        if let Some(generator) = &self.generator {
            return generator.run().await.map(|()| ExitCode::SUCCESS);
        }
        let manifests = self.files.read_matching(&self.selector)?;
        ensure!(!manifests.is_empty(), "no objects passed to create");
        let mut outcomes = self.creation.write.outcomes()?;
        let session = Session::open(&self.creation.connection).await?;
        let mut definitions = Definitions::default();
        for mut manifest in manifests {
            let discovery = definitions.discovery(&session, &manifest.object).await?;
            let Some(resource) = session.check(manifest.resolve_unnamed(&session, discovery)) else {
                continue;
            };
            remove(&mut manifest.object, "/metadata/resourceVersion");
            let created = self.creation.send(&session, &resource, manifest.object.clone(), MANAGER).await;
            if let Some(object) =
                session.check(created.context(format!("error when creating {:?}", manifest.source)))
            {
                definitions.add(&manifest, self.creation.write.dry_run);
                outcomes.add(object, "created")?;
            }
        }
        Ok(session.exit_code())
    }
}

impl Generator {
    async fn run(&self) -> Result<()> {
        let Generated { object, creation } = match self {
            Generator::Namespace(named) => named.object("v1", "Namespace", json!({})),
            Generator::ServiceAccount(named) => named.object("v1", "ServiceAccount", json!({})),
            Generator::ConfigMap(flags) => flags.generate()?,
            Generator::Secret(flags) => flags.generate()?,
            Generator::Deployment(flags) => flags.generate()?,
            Generator::Job(flags) => flags.generate().await?,
            Generator::CronJob(flags) => flags.generate(),
            Generator::Service(flags) => flags.generate()?,
            Generator::Ingress(flags) => flags.generate()?,
            Generator::Role(flags) => flags.generate("Role").await?,
            Generator::ClusterRole(flags) => flags.generate("ClusterRole").await?,
            Generator::RoleBinding(flags) => flags.generate("RoleBinding")?,
            Generator::ClusterRoleBinding(flags) => flags.generate("ClusterRoleBinding")?,
            Generator::Quota(flags) => flags.generate(),
            Generator::PodDisruptionBudget(flags) => flags.generate(),
            Generator::PriorityClass(flags) => flags.generate(),
            Generator::Token(token) => return token.run().await,
        };
        let mut outcomes = creation.write.outcomes()?;
        let session = creation.session().await?;
        let created = creation.generate(session.as_ref(), object.clone(), MANAGER).await;
        outcomes.add(created.map_err(|error| explain(&object, error))?, "created")
    }
}

/// Words a failure as kubectl's generator for the kind does.
fn explain(object: &Value, error: anyhow::Error) -> anyhow::Error {
    match text(&object["kind"]) {
        "Namespace" | "Role" | "ClusterRole" => error,
        "Secret" => anyhow!("failed to create secret {error:#}"),
        "Service" => anyhow!("failed to create {} service: {error:#}", text(&object["spec"]["type"])),
        "ResourceQuota" => anyhow!("failed to create quota: {error:#}"),
        kind => anyhow!("failed to create {}: {error:#}", kind.to_lowercase()),
    }
}
