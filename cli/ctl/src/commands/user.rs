//! `xebec user create`: makes a kubeconfig for a tenant through the certificates API. The counterpart is
//! `kubeadm kubeconfig user`, which needs the CA key.

use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use apimachinery::json::{items, text};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use clap::{Args, Subcommand};
use http::Method;
use rcgen::{CertificateParams, DistinguishedName, DnType, KeyPair};
use rest::{Api, JSON};
use serde_json::{Value, json};

use crate::error::{found, status};
use crate::kubeconfig::ConnectionArgs;
use crate::point_in_time::parse_duration;
use crate::printers::{pretty_json, yaml};
use crate::terminal;

const REQUESTS: &str = "/apis/certificates.k8s.io/v1/certificatesigningrequests";
const RBAC: &str = "rbac.authorization.k8s.io";
const SIGNING_TIMEOUT: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(100);

/// Give a tenant access to a namespace.
#[derive(Args, Clone, Debug)]
pub struct User {
    #[command(subcommand)]
    action: Action,
    #[command(flatten)]
    connection: ConnectionArgs,
}

#[derive(Subcommand, Clone, Debug)]
enum Action {
    Create(Create),
}

/// Print a kubeconfig for a user, and bind a role in the namespace given by -n [default: the user's name].
///
/// A namespace that does not exist is created with the `baseline` Pod Security Standard. A certificate cannot be
/// revoked; to withdraw access, delete the RoleBinding. Run the command again to renew the certificate.
#[derive(Args, Clone, Debug)]
struct Create {
    /// Name of the user.
    name: String,
    /// ClusterRole to bind in the namespace, such as admin, edit or view.
    #[arg(long, default_value = "admin")]
    role: String,
    /// Group of the user.
    #[arg(long)]
    group: Option<String>,
    /// Lifetime of the certificate.
    #[arg(long, value_parser = parse_duration, default_value = "2160h")]
    expiration: Duration,
    /// Write the kubeconfig to this new file, readable only by you, instead of standard output.
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
    /// Format of the kubeconfig.
    #[arg(short, long, value_parser = ["yaml", "json"], default_value = "yaml")]
    output: String,
}

impl User {
    pub(super) async fn run(&self) -> Result<()> {
        let Action::Create(create) = &self.action;
        let (name, api) = (&create.name, self.connection.kubeconfig.client()?);
        for name in create.group.iter().chain([name]) {
            let is_valid =
                !name.is_empty() && !name.starts_with("system:") && !name.contains(['/', '%', '?', '#', ' ']);
            ensure!(
                is_valid,
                "invalid name {name:?}: it may not start with \"system:\" or contain a space or / % ? #"
            );
        }
        let namespace = self.connection.namespace.as_ref().unwrap_or(name);
        let is_label =
            namespace.bytes().all(|it| it.is_ascii_lowercase() || it.is_ascii_digit() || it == b'-');
        ensure!(
            is_label && !namespace.is_empty(),
            "{namespace:?} is not a valid namespace name; choose one with -n"
        );
        if let Some(file) = &create.out {
            ensure!(!file.exists(), "{} exists; remove it or choose another file", file.display());
            // Fail before any access is granted.
            let probe = std::fs::File::create_new(file).and_then(|_| std::fs::remove_file(file));
            probe.with_context(|| format!("failed to write {}", file.display()))?;
        }
        api.get(&format!("/apis/{RBAC}/v1/clusterroles/{}", create.role)).await?;
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let certificate = create.sign(&api, &key).await?;
        create.bind(&api, namespace).await?;

        let context = format!("{name}@{}", api.config().cluster_url.host().unwrap_or_default());
        let key = rest::client_key_data(&key.serialize_pem())?;
        let user = json!({"client-certificate-data": certificate, "client-key-data": key});
        let config = json!({
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": context, "cluster": cluster_entry(&api)}],
            "users": [{"name": context, "user": user}],
            "contexts": [{"name": context, "context": {"cluster": context, "user": context, "namespace": namespace}}],
            "current-context": context,
        });
        let content = if create.output == "json" { pretty_json(&config) } else { yaml::to_string(&config) };
        let Some(path) = &create.out else { return terminal::write(content) };
        let file = std::fs::File::options().write(true).create_new(true).mode(0o600).open(path);
        let written = file.and_then(|mut file| file.write_all(content.as_bytes()));
        written.with_context(|| format!("failed to write {}", path.display()))?;
        terminal::notice(&format!("kubeconfig written to {}", path.display()));
        Ok(())
    }
}

/// Returns the kubeconfig entry for the server that `api` connects to.
fn cluster_entry(api: &Api) -> Value {
    let pem = |der: &Vec<u8>| rest::to_pem("CERTIFICATE", der);
    let mut cluster = json!({"server": api.server()});
    if let Some(roots) = &api.config().root_cert {
        cluster["certificate-authority-data"] =
            STANDARD.encode(roots.iter().map(pem).collect::<String>()).into();
    }
    if let Some(name) = &api.config().tls_server_name {
        cluster["tls-server-name"] = json!(name);
    }
    cluster
}

impl Create {
    /// Requests and approves a client certificate, and returns it in base64.
    async fn sign(&self, api: &Api, key: &KeyPair) -> Result<String> {
        let mut parameters = CertificateParams::default();
        parameters.distinguished_name = DistinguishedName::new();
        parameters.distinguished_name.push(DnType::CommonName, &self.name);
        if let Some(group) = &self.group {
            parameters.distinguished_name.push(DnType::OrganizationName, group);
        }
        let spec = json!({
            "request": STANDARD.encode(parameters.serialize_request(key)?.pem()?),
            "signerName": "kubernetes.io/kube-apiserver-client",
            "usages": ["digital signature", "client auth"],
            "expirationSeconds": self.expiration.as_secs(),
        });
        let request = json!({"metadata": {"generateName": "xebec-user-"}, "spec": spec});
        let mut request = api.write(Method::POST, REQUESTS, JSON, &request).await?;
        let name = text(&request["metadata"]["name"]).to_owned();
        request["status"] =
            json!({"conditions": [{"type": "Approved", "status": "True", "reason": "XebecUserCreate"}]});
        api.write(Method::PUT, &format!("{REQUESTS}/{name}/approval"), JSON, &request).await?;
        let signed = async {
            loop {
                let status = &api.get(&format!("{REQUESTS}/{name}")).await?["status"];
                if let Some(certificate) = status["certificate"].as_str() {
                    return Ok(certificate.to_owned());
                }
                if let Some(failed) = items(&status["conditions"]).iter().find(|it| it["type"] != "Approved")
                {
                    bail!("the certificate request {name} failed: {}", text(&failed["message"]));
                }
                tokio::time::sleep(POLL).await;
            }
        };
        let signed = tokio::time::timeout(SIGNING_TIMEOUT, signed).await.ok();
        signed
            .with_context(|| format!("the certificate request {name} was not signed; check `xebec status`"))?
    }

    /// Creates the namespace and the RoleBinding unless they exist.
    async fn bind(&self, api: &Api, namespace: &str) -> Result<()> {
        if found(api.get(&format!("/api/v1/namespaces/{namespace}")).await)?.is_none() {
            // A tenant that can run privileged pods can take over the nodes.
            let metadata =
                json!({"name": namespace, "labels": {"pod-security.kubernetes.io/enforce": "baseline"}});
            api.write(Method::POST, "/api/v1/namespaces", JSON, &json!({"metadata": metadata})).await?;
            terminal::notice(&format!("namespace/{namespace} created"));
        }
        let name = format!("user:{}:{}", self.name, self.role);
        let binding = json!({
            "metadata": {"name": name},
            "roleRef": {"apiGroup": RBAC, "kind": "ClusterRole", "name": self.role},
            "subjects": [{"apiGroup": RBAC, "kind": "User", "name": self.name}],
        });
        let path = format!("/apis/{RBAC}/v1/namespaces/{namespace}/rolebindings");
        let outcome = match api.write(Method::POST, &path, JSON, &binding).await {
            Err(error) if status(&error)["reason"] == "AlreadyExists" => "unchanged",
            created => created.map(|_| "created")?,
        };
        terminal::notice(&format!("rolebinding.{RBAC}/{name} {outcome}"));
        Ok(())
    }
}
