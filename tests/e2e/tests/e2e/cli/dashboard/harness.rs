//! A running `xebec dashboard`, its users, and something for it to show.

use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use e2e::binary::binary;
use e2e::{Cluster, Output, eventually};
use serde_json::{Value, json};

use super::browser::curl;
use crate::cli::{Running, Xebec};
use crate::fixtures::{TIMEOUT, object, template};

pub(super) struct Dashboard {
    /// The URL that the command has printed.
    pub(super) url: String,
    pub(super) base: String,
    pub(super) token_header: String,
    _process: Running,
}

impl Dashboard {
    pub(super) fn start(user: &Xebec) -> Result<Dashboard> {
        let mut process = Running(user.command("dashboard")?.stderr(Stdio::null()).spawn()?);
        let url = process.lines()?.next().context("the dashboard has exited")?;
        ensure!(url.starts_with("http://127.0.0.1:"), "{url}");
        let (base, token) = url.split_once("/#").context("the URL has no token")?;
        Ok(Dashboard {
            base: base.to_owned(),
            token_header: format!("X-Xebec-Token: {token}"),
            url,
            _process: process,
        })
    }

    pub(super) fn get(&self, path: &str) -> Result<Value> {
        let (code, body) = curl(&format!("{}/api/{path}", self.base), &["-H", &self.token_header])?;
        ensure!(code == 200, "{code}: {body}");
        Ok(serde_json::from_str(&body)?)
    }
}

/// Creates a user who has `role` in `namespace`.
pub(super) fn create_tenant(cluster: &Cluster, namespace: &str, role: &str) -> Result<Xebec> {
    let name = format!("{namespace}-{role}");
    let tenant = Xebec { kubeconfig: cluster.dir().with_file_name(&name), namespace: "" };
    let file = tenant.kubeconfig.display();
    Xebec::admin(cluster.dir(), "")
        .ok(&format!("user create {name} -n {namespace} --role {role} --out {file}"))?;
    // The virtual IP vanishes whenever the lease lapses, as it may on a busy host.
    let kubeconfig = std::fs::read_to_string(&tenant.kubeconfig)?;
    let server = kubeconfig.split([' ', '\n', '"', '\'']).find(|word| word.starts_with("https://"));
    std::fs::write(
        &tenant.kubeconfig,
        kubeconfig.replace(server.context("a server")?, &cluster.url("master-1")?),
    )?;
    eventually("the RoleBinding takes effect", TIMEOUT, || tenant.ok("get pods"))?;
    Ok(tenant)
}

/// Returns a Deployment whose pod fails, with `last_words` as its log and its termination message.
pub(super) fn crashing(name: &str, image: &str, last_words: &str) -> String {
    let mut template = template(image, "echo \"$WORDS\" | tee /dev/termination-log; exit 3", &json!({}));
    template["spec"]["containers"][0]["env"] = json!([{"name": "WORDS", "value": last_words}]);
    let spec = json!({"selector": {"matchLabels": template["metadata"]["labels"]}, "template": template});
    object("apps/v1", "Deployment", name, spec)
}

/// Runs an undo command in a shell, and confirms it.
pub(super) fn paste(user: &Xebec, command: &str) -> Result<()> {
    let script = format!("xebec() {{ \"$0\" \"$@\" --yes; }}; {command}");
    let output = Command::new("sh")
        .args(["-c", &script])
        .arg(binary()?)
        .env("KUBECONFIG", &user.kubeconfig)
        .output()?;
    Output::from(output).ok().context(command.to_owned()).map(drop)
}
