//! What a stranger controls, a cloned repository or the text of an object, must not control the client.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, ensure};
use e2e::binary::binary;
use e2e::{Cluster, Output};
use serde_json::{Value, json};

use super::{Xebec, words};
use crate::fixtures::{create_namespace, shared};

/// A user with an empty home directory, whose working directory is `repo` in it.
struct User(tempfile::TempDir);

impl User {
    fn new() -> Result<User> {
        let user = User(tempfile::tempdir()?);
        user.write("repo/README", "")?;
        user.write("settings.yaml", &format!("dir: {}", user.path("no-master").display()))?;
        Ok(user)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn write(&self, name: &str, content: &str) -> Result<()> {
        fs::create_dir_all(self.path(name).with_file_name(""))?;
        Ok(fs::write(self.path(name), content)?)
    }

    fn command(&self, program: &Path, line: &str) -> Command {
        let mut command = Command::new(program);
        command.args(words(line)).current_dir(self.path("repo")).env("HOME", self.0.path());
        command.env("XEBEC_CONFIG_FILE", self.path("settings.yaml"));
        for name in ["KUBECONFIG", "XEBEC_DIR", "XDG_STATE_HOME"] {
            command.env_remove(name);
        }
        command
    }

    fn xebec(&self, line: &str) -> Result<Output> {
        Ok(self.command(&binary()?, line).output()?.into())
    }

    fn xebec_in(&self, dir: &str, line: &str) -> Result<Output> {
        Ok(self.command(&binary()?, line).current_dir(self.path(dir)).output()?.into())
    }

    /// Returns a kubeconfig whose credential plugin creates the file `ran`.
    fn planted_kubeconfig(&self) -> String {
        let exec = json!({
            "apiVersion": "client.authentication.k8s.io/v1", "interactiveMode": "Never",
            "command": "touch", "args": [self.path("ran")],
        });
        kubeconfig("planted", &json!({"exec": exec}))
    }
}

fn kubeconfig(context: &str, user: &Value) -> String {
    let config = json!({
        "apiVersion": "v1", "kind": "Config", "current-context": context,
        "clusters": [{"name": "c", "cluster": {"server": "https://127.0.0.1:1", "insecure-skip-tls-verify": true}}],
        "contexts": [{"name": context, "context": {"cluster": "c", "user": "u"}}],
        "users": [{"name": "u", "user": user}],
    });
    config.to_string()
}

pub(super) fn kubeconfig_as_kubectl() -> Result<()> {
    let user = User::new()?;
    for (file, context) in [(".kube/config", "home"), ("repo/a", "a"), ("repo/b", "b"), ("repo/unset", "")] {
        user.write(file, &kubeconfig(context, &json!({"token": "t"})))?;
    }
    user.write("repo/.xebec/admin.kubeconfig", &user.planted_kubeconfig())?;
    let kubectl = e2e::Kubectl::new("1.36", Path::new("/dev/null"))?.command(&[]);
    for listed in ["", "a", "b:a", "absent:b", ":a:", "unset:b", "absent", ":"] {
        for flags in ["", " --kubeconfig a", " --kubeconfig absent"] {
            let context = |program: &Path| {
                let mut command = user.command(program, &format!("config current-context{flags}"));
                let output = Output::from(command.env("KUBECONFIG", listed).output()?);
                anyhow::Ok((output.code, output.out))
            };
            let (ours, theirs) = (context(&binary()?)?, context(kubectl.get_program().as_ref())?);
            ensure!(ours == theirs, "KUBECONFIG={listed}{flags}: {ours:?}, but kubectl gives {theirs:?}");
        }
    }
    ensure!(user.xebec("config current-context --dir .xebec")?.ok()? == "planted\n");
    Ok(())
}

pub(super) fn cloned_repository() -> Result<()> {
    let user = User::new()?;
    user.write("precious", "kept")?;
    user.write("repo/.xebec/admin.kubeconfig", &user.planted_kubeconfig())?;
    user.write("repo/.xebec/cluster.json", "{}")?;
    user.write("repo/.xebec/record", "guessed")?;
    symlink(user.path("precious"), user.path("repo/.xebec/supervisor.pid"))?;
    symlink(user.0.path(), user.path("repo/bench-results"))?;
    for line in [
        "get pods",
        "status",
        "dashboard",
        "member list",
        "token list",
        "certs check",
        "secrets-encrypt status",
        "snapshot save backup",
        "snapshot new-recovery-key",
        "export backup",
        "drill run failover --live --yes",
    ] {
        let error = user.xebec(line)?.rejected()?;
        ensure!(error.contains("no kubeconfig found"), "xebec {line}: {error}");
    }
    for line in ["up --detach", "down --purge"] {
        let error = user.xebec(line)?.rejected()?;
        ensure!(error.contains("pass --dir .xebec"), "xebec {line}: {error}");
    }
    ensure!(user.xebec("import absent")?.err.contains("no-master"));
    ensure!(user.xebec("bench api")?.rejected()?.contains("is a symbolic link"));
    ensure!(!user.path("ran").exists(), "the planted plugin ran");
    ensure!(fs::read_to_string(user.path("precious"))? == "kept");
    Ok(())
}

pub(super) fn recorded_cluster() -> Result<()> {
    let user = User::new()?;
    // Tears the cluster down on every exit path.
    let cluster = Cluster::found_in(&user.path("repo/.xebec"))?;
    user.xebec("up --detach --masters 1 --workers 0")?.ok()?;
    for dir in ["repo", "."] {
        user.xebec_in(dir, "get namespace default")?.ok()?;
        ensure!(user.xebec_in(dir, "status")?.out.contains("leader lease: master-1"));
    }

    // A link does not borrow the record.
    user.write("clone/README", "")?;
    symlink(cluster.dir(), user.path("clone/.xebec"))?;
    user.xebec_in("clone", "down --purge")?.rejected()?;

    // kubectl's cluster takes precedence in every command, and not silently.
    user.write(".kube/config", &kubeconfig("home", &json!({"token": "t"})))?;
    for line in ["get namespaces", "status", "token list", "snapshot save backup"] {
        let error = user.xebec(line)?.rejected()?;
        ensure!(error.contains(".kube/config, not the cluster in"), "xebec {line}: {error}");
    }
    fs::remove_file(user.path(".kube/config"))?;

    user.xebec("down")?.ok()?;
    user.xebec("snapshot save backup")?.ok()?;
    ensure!(user.xebec("up --detach")?.ok()?.contains("resuming cluster"));
    user.write("repo/.xebec/admin.kubeconfig", &user.planted_kubeconfig())?;
    ensure!(user.xebec("get pods")?.rejected()?.contains("`xebec up` did not write"));

    // A directory that appears at the same path does not inherit the record.
    user.xebec("down --purge")?.ok()?;
    ensure!(fs::read_dir(user.path(".local/state/xebec/clusters"))?.next().is_none(), "the record remains");
    user.write("repo/.xebec/admin.kubeconfig", &user.planted_kubeconfig())?;
    ensure!(user.xebec("get pods")?.rejected()?.contains("no kubeconfig found"));
    ensure!(!user.path("ran").exists(), "the planted plugin ran");
    Ok(())
}

pub(super) fn control_characters() -> Result<()> {
    const HOSTILE: &str = "a\x1b]0;title\x07\r\x08\x7f\u{9b}2J\u{202e}z";
    let cluster = shared()?;
    create_namespace(&cluster.kubectl()?, "cli-escape")?;
    let xebec = Xebec::admin(cluster.dir(), "cli-escape");
    let apply = |value: &str| {
        let metadata = json!({"name": "c", "annotations": {"note": value}});
        let object =
            json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": {"k": value}});
        xebec
            .run("apply -f -", &object.to_string().replace('\x7f', "\\u007f").replace('\u{9b}', "\\u009b"))?
            .ok()
    };
    apply("plain")?;
    let first = xebec.ok("get configmap c -o jsonpath={.metadata.resourceVersion}")?;
    apply(HOSTILE)?;
    for line in [
        "describe configmap c",
        "get configmap c -o custom-columns=K:.data.k",
        "get configmap c -o json",
        "get configmap c -o yaml",
        "changes -o wide",
        "undo configmap c",
        &format!("diff configmap c --from {first}"),
        &format!("get configmap {HOSTILE}"),
    ] {
        let Output { out, err, .. } = xebec.run(line, "")?;
        let is_raw = |character: char| {
            character == '\u{202e}' || (character.is_control() && !"\t\n".contains(character))
        };
        ensure!(!out.contains(is_raw) && !err.contains(is_raw), "xebec {line:?}: {out:?} {err:?}");
        let shows_value = line.contains("configmap c");
        ensure!(!shows_value || out.contains("]0;title"), "xebec {line:?}: {out:?} {err:?}");
    }

    // Scripts still get every byte.
    ensure!(xebec.json("get configmap c")?["data"]["k"] == HOSTILE);
    ensure!(xebec.ok("get configmap c -o jsonpath={.data.k}")? == HOSTILE);
    xebec.run("apply -f -", &xebec.ok("get configmap c -o yaml")?)?.ok()?;
    ensure!(xebec.json("get configmap c")?["data"]["k"] == HOSTILE);
    xebec.ok("delete namespace cli-escape --wait=false").map(drop)
}
