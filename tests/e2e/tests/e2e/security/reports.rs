//! Reports of fault tests whose steps and controllers print Secrets carelessly.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use e2e::binary::{Output, binary, run};

fn xebec_in(dir: &Path, args: &str) -> Result<Output> {
    let program = binary()?.canonicalize()?;
    run(Command::new(&program).args(args.split(' ')).current_dir(dir).env("CLIENT", &program))
}

/// Fails if the file lacks `kept`, or has one of `values` in plain text or Base64.
fn check(file: &Path, kept: &str, values: &[&str]) -> Result<()> {
    let text = fs::read_to_string(file)?;
    for value in values {
        ensure!(!text.contains(value) && !text.contains(&STANDARD.encode(value)), "{file:?} has {value}");
    }
    ensure!(text.contains(kept), "{file:?} lacks {kept:?}");
    Ok(())
}

pub(super) fn drill() -> Result<()> {
    const DRILL: &str = "
name: careless
topology: {workers: 0}
manifests: [secret.yaml]
steps:
  - xebec: [create, secret, generic, b, --from-literal, db=from-a-step]
  - xebec: [get, secrets, -o, yaml]
  - xebec: [create, serviceaccount, robot]
  - xebec: [create, token, robot]
  - xebec: [delete, secret, a]
  - wait: {until: {run: [sh, -c, 'echo from-a-manifest; false']}, timeout: 1s}
";
    const SECRET: &str =
        "apiVersion: v1\nkind: Secret\nmetadata: {name: a}\nstringData: {db: from-a-manifest}\n";
    let dir = tempfile::tempdir()?;
    fs::write(dir.path().join("drill.yaml"), DRILL)?;
    fs::write(dir.path().join("secret.yaml"), SECRET)?;
    let output = xebec_in(dir.path(), "drill run drill.yaml --html report.html --history history.json")?;
    ensure!(output.out.contains("gave up after 1s"), "{output:?}");
    for name in ["report.html", "history.json"] {
        check(&dir.path().join(name), "secret/b created", &["from-a-step", "from-a-manifest", "eyJ"])?;
    }
    Ok(())
}

pub(super) fn controller() -> Result<()> {
    const STEPS: &str = "name: careless\nsteps:\n  - xebec: [create, configmap, go]\n  - wait: {until: {run: [sh, -c, '$CLIENT get configmap/copy']}}\n";
    // After a lost response, it changes the Secret. It also logs the value and copies it to a ConfigMap.
    const CONTROLLER: &str = r#"
until $CLIENT get configmaps -o name | grep -q /go; do sleep 1; done
value=first-value
if ! $CLIENT create secret generic db --from-literal=db=$value; then
  value=second-value
  $CLIENT patch secret db -p '{"stringData": {"db": "second-value"}}'
fi
echo "using $value"
$CLIENT create configmap copy --from-literal=db=$value
exec sleep 600
"#;
    let dir = tempfile::tempdir()?;
    fs::write(dir.path().join("steps.yaml"), STEPS)?;
    fs::write(dir.path().join("controller.sh"), CONTROLLER)?;
    let output = xebec_in(
        dir.path(),
        "jepsen controller steps.yaml --inject 504,verb=create,resource=secrets --timeout 6s --idle 1s \
         --html report.html --junit report.xml -- sh controller.sh --token=hunter2",
    )?;
    ensure!(output.code == 1 && output.out.contains("controller.sh --token=hunter2"), "{output:?}");
    for name in ["report.html", "report.xml"] {
        check(
            &dir.path().join(name),
            "data.db is a different value",
            &["first-value", "second-value", "hunter2"],
        )?;
    }
    Ok(())
}
