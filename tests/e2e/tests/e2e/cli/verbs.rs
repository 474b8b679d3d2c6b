//! The everyday verbs, and the command line around them.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};
use e2e::binary::{binary, run};
use e2e::{Cluster, Scenario, eventually, note, upstream};
use serde_json::json;

use super::Xebec;
use crate::fixtures::{TIMEOUT, create_namespace, shared};

pub(crate) const ACCEPTANCE_SCENARIOS: &[Scenario] =
    &[Scenario { name: "cli::differential", run: differential }];

fn differential() -> Result<()> {
    let kubectl = upstream::program("kubectl")?;
    let cluster = Cluster::up(&["--masters", "1", "--workers", "1"])?;
    let mut command = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/kubectl-diff/main.py"));
    command
        .arg("--kubectl")
        .arg(kubectl)
        .arg("--xebec")
        .arg(binary()?)
        .args(["--image", &cluster.registry()?]);
    let output = run(command.env("KUBECONFIG", cluster.dir().join("admin.kubeconfig")))?;
    output.out.lines().for_each(note);
    output.ok().map(drop)
}

fn write_script(path: &Path, body: &str) -> Result<()> {
    fs::write(path, format!("#!/bin/sh\n{body}\n"))?;
    Ok(fs::set_permissions(path, fs::Permissions::from_mode(0o755))?)
}

pub(super) fn generators_and_changes() -> Result<()> {
    let cluster = shared()?;
    let kubectl = create_namespace(&cluster.kubectl()?, "cli-changes")?;
    let xebec = Xebec::admin(cluster.dir(), "cli-changes");
    for line in [
        "create deployment web --image=absent.invalid/web:1 --port=80 --replicas=0",
        "rollout status deployment/web --timeout=300s",
        "set image deployment/web web=absent.invalid/web:2",
        "rollout status deployment/web --timeout=300s",
        "rollout undo deployment/web",
        "set env deployment/web A=1",
        "label deployment web tier=front",
        "wait deployment/web --for=jsonpath={.metadata.labels.tier}=front",
    ] {
        xebec.ok(line)?;
    }
    let container =
        &kubectl.json(&["get", "deployment", "web"])?["spec"]["template"]["spec"]["containers"][0];
    ensure!(
        container["image"] == "absent.invalid/web:1" && container["env"][0]["value"] == "1",
        "{container}"
    );
    for line in [
        "create deployment web --image=web",
        "create secret generic db --from-literal=a=b --dry-run=client -o yaml",
        "create rolebinding ann --clusterrole=view --user=ann --dry-run=client -o yaml",
        "run web --image=web --env=A=1 --dry-run=client -o yaml -- serve",
        "expose deployment web --dry-run=client -o yaml",
        "label deployment web tier=back",
        "patch deployment web -p {\"spec\":{\"replicas\":-1}}",
        "auth can-i delete pods --as=ann",
        "cordon worker-1 --dry-run=server",
        "describe namespace cli-changes",
    ] {
        xebec.matches(&kubectl, line, "")?;
    }
    xebec.ok("delete namespace cli-changes --wait=false").map(drop)
}

pub(super) fn edit_beside_another_writer() -> Result<()> {
    let cluster = shared()?;
    let dir = tempfile::tempdir()?;
    let xebec = Xebec::admin(cluster.dir(), "default");
    xebec.ok("create configmap cli-edit --from-literal=ours=a --from-literal=theirs=a")?;
    let edit = |their_key: &str| {
        let editor = dir.path().join("editor");
        let patch = format!("{:?} patch configmap cli-edit -p 'data: {{{their_key}: other}}'", binary()?);
        write_script(&editor, &format!("{patch} && sed -i 's/ours: a/ours: aa/' \"$1\""))?;
        run(xebec.command("edit configmap cli-edit")?.env("KUBE_EDITOR", editor).env("TMPDIR", dir.path()))
    };
    edit("theirs")?.ok()?;
    ensure!(xebec.json("get configmap cli-edit")?["data"] == json!({"ours": "aa", "theirs": "other"}));
    let refused = edit("ours")?.rejected()?;
    ensure!(refused.contains("someone else") && refused.contains("A copy of your changes"), "{refused}");
    ensure!(xebec.json("get configmap cli-edit")?["data"]["ours"] == "other");
    xebec.ok("delete configmap cli-edit").map(drop)
}

pub(super) fn credential_plugin_runs_once() -> Result<()> {
    let cluster = shared()?;
    let dir = tempfile::tempdir()?;
    let admin = Xebec::admin(cluster.dir(), "");
    admin.ok("create serviceaccount cli-plugin")?;
    admin.ok("create clusterrolebinding cli-plugin --clusterrole=cluster-admin --serviceaccount=default:cli-plugin")?;
    let token = admin.ok("create token cli-plugin")?;
    let user = Xebec { kubeconfig: dir.path().join("kubeconfig"), namespace: "" };
    let flags = format!("--server={} --token={token} --insecure-skip-tls-verify", cluster.url("master-1")?);
    eventually("the token works without a kubeconfig", TIMEOUT, || user.ok(&format!("{flags} member list")))?;

    let mut kubeconfig = admin.json("config view --raw --minify")?;
    let mut count_runs = |line: &str, expiry: &str| {
        let version = "client.authentication.k8s.io/v1";
        let status = json!({"token": token, "expirationTimestamp": expiry});
        let credential = json!({"apiVersion": version, "kind": "ExecCredential", "status": status});
        let script = format!("echo plugin ran >&2; echo '{credential}'");
        kubeconfig["users"][0]["user"] =
            json!({"exec": {"apiVersion": version, "command": "sh", "args": ["-c", script]}});
        fs::write(&user.kubeconfig, kubeconfig.to_string())?;
        let output = user.run(line, "")?;
        ensure!(!output.err.contains(&token), "the token was logged");
        let runs = output.err.matches("plugin ran").count();
        output.ok().and(Ok(runs))
    };
    // `member list` connects to every master.
    for line in ["get configmaps,services -v=8", "member list"] {
        ensure!(count_runs(line, "2999-01-01T00:00:00Z")? == 1, "{line}");
    }
    ensure!(count_runs("get services", "2000-01-01T00:00:00Z")? > 1, "an expired credential was used again");
    admin.ok("delete serviceaccount,clusterrolebinding cli-plugin").map(drop)
}

pub(super) fn hand_over_to_kubectl() -> Result<()> {
    const LINES: [&str; 5] = [
        "apply -k .",
        "get pods -ogo-template={{.}}",
        "debug web -- --dir x",
        "apply -f - --prune",
        "get pods --rare",
    ];
    let cluster = shared()?;
    let path = tempfile::tempdir()?;
    let elsewhere = Xebec { kubeconfig: "/dev/null".into(), namespace: "" };
    let xebec = |line: &str| {
        run(elsewhere.command(&format!("--dir {} {line}", cluster.dir().display()))?.env("PATH", path.path()))
    };
    let expect_refusals = || {
        for line in LINES {
            let error = xebec(line)?.rejected()?;
            ensure!(error.contains("kubectl, which is not installed"), "{line}: {error}");
        }
        Ok(())
    };
    expect_refusals()?;
    let kubectl = path.path().join("kubectl");
    write_script(&kubectl, &format!("exec {:?} \"$@\"", binary()?))?;
    expect_refusals()?;

    write_script(&kubectl, "echo \"$KUBECONFIG $*\"; exit 7")?;
    write_script(&path.path().join("kubectl-my_plugin"), "")?;
    for line in LINES.into_iter().chain(["my-plugin --all"]) {
        let output = xebec(line)?;
        let expected = format!("{}/admin.kubeconfig {line}\n", cluster.dir().display());
        ensure!(output.code == 7 && output.out == expected, "{output:?}");
    }
    ensure!(xebec("get namespace default -o name")?.ok()? == "namespace/default\n");
    ensure!(xebec("changes --rare")?.code == 1, "a command that kubectl lacks was handed to it");
    Ok(())
}

pub(super) fn completion_and_typos() -> Result<()> {
    const COMPLETE: &str = r#"xebec() { "$0" "$@"; }; source <(xebec completion bash)
        COMP_WORDS=(xebec "$@") COMP_CWORD=$#; _xebec; echo "${COMPREPLY[*]}""#;
    let cluster = shared()?;
    let xebec = Xebec::admin(cluster.dir(), "");
    xebec.ok("-n kube-public create role cli:$(id) --verb=get --resource=pods")?;
    for (line, expected) in [
        ("rollout hi", "history"),
        ("get --show-la", "--show-labels"),
        ("get pods,deploym", "pods,deployments.apps"),
        ("describe service kubern", "kubernetes"),
        ("history service/kubern", "service/kubernetes"),
        ("-n kube-public delete role cli :", r"\$\(id\)"),
        ("-n kube-sy", "kube-system"),
        ("logs --namespace = kube-sy", "kube-system"),
        ("status --context master-2", "master-2"),
        ("config use-context master-2", "master-2"),
        ("drill run split-brai", "split-brain"),
        ("apply -f ", ""),
    ] {
        // Completion gives up on a slow server.
        eventually(line, TIMEOUT, || {
            let mut bash = Command::new("bash");
            bash.args(["-c", COMPLETE])
                .arg(binary()?)
                .args(line.split(' '))
                .env("KUBECONFIG", &xebec.kubeconfig);
            let found = run(&mut bash)?.ok()?;
            ensure!(found.trim_end() == expected, "{found}");
            Ok(())
        })?;
    }
    for (typo, meant) in [("gte", "get"), ("stauts", "status"), ("desc", "describe")] {
        let error = xebec.run(typo, "")?.rejected()?;
        ensure!(error.ends_with(&format!("Did you mean this?\n\t{meant}\n")), "{error}");
    }
    xebec.ok("-n kube-public delete role cli:$(id)").map(drop)
}
