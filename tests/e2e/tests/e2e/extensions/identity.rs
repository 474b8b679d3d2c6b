//! A master with an OpenID Connect issuer, token and authorization webhooks, and an audit policy.

use std::fs::{self, File};
use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use e2e::binary::binary;
use e2e::{Kubectl, Output, eventually};
use http::request::Parts;
use serde_json::{Value, json};
use testbed::lan::{Bridge, Host};
use testbed::process::ChildGuard;

use super::backend::Backend;
use super::curl;
use crate::fixtures::TIMEOUT;

const BRIDGE: &str = "xidp";
const NETWORK: &str = "10.98.77";

/// Runs a shell script in `dir` and returns its output in unpadded base64url.
fn base64url(dir: &Path, script: &str) -> Result<String> {
    let script = format!("set -o pipefail; {script} | basenc --base64url -w0 | tr -d =");
    Output::from(Command::new("bash").current_dir(dir).args(["-c", &script]).output()?).ok()
}

/// Knows the token `sesame`, and allows the group `dev` everything.
fn provider(modulus: &str, request: &Parts, review: &Value) -> Value {
    let issuer = format!("https://{}", request.headers["host"].to_str().unwrap_or_default());
    let status = match request.uri.path() {
        "/.well-known/openid-configuration" => {
            return json!({"issuer": issuer, "jwks_uri": format!("{issuer}/keys")});
        }
        "/keys" => return json!({"keys": [{"kty": "RSA", "kid": "1", "n": modulus, "e": "AQAB"}]}),
        _ if review["kind"] == "TokenReview" => {
            json!({"authenticated": review["spec"]["token"] == "sesame", "user": {"username": "ali"}})
        }
        _ => json!({"allowed": review["spec"]["groups"][0] == "dev"}),
    };
    json!({"apiVersion": review["apiVersion"], "kind": review["kind"], "status": status})
}

pub(super) fn providers_decide_and_are_reloaded() -> Result<()> {
    let temporary = tempfile::Builder::new().prefix("xebec-identity-").tempdir()?;
    let dir = temporary.path();
    let _bridge = Bridge::new(BRIDGE, NETWORK)?;
    let (host, ip) = (Host::on(BRIDGE, NETWORK, 1)?, format!("{NETWORK}.254"));
    let generate = "openssl genrsa -out key 2048; openssl rsa -in key -noout -modulus | cut -d= -f2 | basenc --base16 -d";
    let modulus = base64url(dir, generate)?;
    let backend = Backend::start(&ip, &ip, move |request, review| provider(&modulus, request, review))?;
    let url = format!("https://{ip}:{}", backend.port);

    let write = |name: &str, content: Value| fs::write(dir.join(name), content.to_string());
    let config = |kind: &str, field: &str, value: Value| json!({"apiVersion": "apiserver.config.k8s.io/v1", "kind": kind, field: value});
    let authorizers = |list: &[Value]| {
        write("authorization", config("AuthorizationConfiguration", "authorizers", json!(list)))
    };
    let issuer = json!({
        "issuer": {"url": url, "audiences": ["xebec"], "certificateAuthority": backend.certificate},
        "claimMappings": {"username": {"claim": "sub", "prefix": ""}, "groups": {"claim": "groups", "prefix": ""}},
    });
    write("authentication", config("AuthenticationConfiguration", "jwt", json!([issuer])))?;
    let cluster =
        json!({"server": format!("{url}/review"), "certificate-authority-data": backend.ca_bundle()});
    let kubeconfig = json!({
        "apiVersion": "v1", "kind": "Config", "current-context": "w", "clusters": [{"name": "w", "cluster": cluster}],
        "users": [{"name": "w", "user": {}}], "contexts": [{"name": "w", "context": {"cluster": "w", "user": "w"}}],
    });
    write("webhook", kubeconfig)?;
    let webhook = json!({
        "timeout": "30s", "subjectAccessReviewVersion": "v1", "failurePolicy": "NoOpinion",
        "connectionInfo": {"type": "KubeConfigFile", "kubeConfigFile": dir.join("webhook")},
    });
    let chain = [
        json!({"type": "Node", "name": "node"}),
        json!({"type": "RBAC", "name": "rbac"}),
        json!({"type": "Webhook", "name": "webhook", "webhook": webhook}),
    ];
    authorizers(&chain)?;
    let rules = json!([{"level": "Metadata", "users": ["jo"]}]);
    write("policy", json!({"apiVersion": "audit.k8s.io/v1", "kind": "Policy", "rules": rules}))?;

    let mut master = Command::new(binary()?);
    master.args(["master", "--name=master-1", "--new-cluster", "--netns", host.netns()]);
    master.arg(format!("--masters=master-1={}", host.address()));
    for (flag, file) in [
        ("--dir", "master"),
        ("--authentication-config", "authentication"),
        ("--authentication-token-webhook-config-file", "webhook"),
        ("--authorization-config", "authorization"),
        ("--audit-policy-file", "policy"),
        ("--audit-log-path", "audit"),
    ] {
        master.arg(flag).arg(dir.join(file));
    }
    let log = File::create(dir.join("log"))?;
    let _master = ChildGuard(master.stdout(log.try_clone()?).stderr(log).spawn()?);
    let kubectl = Kubectl::new("1.36", &dir.join("master/admin.kubeconfig"))?;
    eventually("the master is ready", TIMEOUT, || kubectl.ok(&["get", "--raw", "/readyz"]))
        .map_err(|error| error.context(fs::read_to_string(dir.join("log")).unwrap_or_default()))?;

    let claims =
        json!({"iss": url, "aud": "xebec", "sub": "jo", "groups": ["dev"], "exp": 4_000_000_000_u64});
    let signed = [json!({"alg": "RS256", "kid": "1"}), claims]
        .map(|part| BASE64_URL_SAFE_NO_PAD.encode(part.to_string()));
    let signed = signed.join(".");
    let jwt =
        format!("{signed}.{}", base64url(dir, &format!("printf {signed} | openssl dgst -sha256 -sign key"))?);
    let server =
        kubectl.ok(&["config", "view", "--minify", "-o", "jsonpath={.clusters[0].cluster.server}"])?;
    let gets = |token: &str, expected: u16| {
        eventually(&format!("{token} gets {expected}"), TIMEOUT, || {
            let (code, body) =
                curl(&format!("{server}/api/v1/secrets"), &format!("Authorization: Bearer {token}"))?;
            ensure!(code == expected, "{code} {body}");
            Ok(())
        })
    };
    gets(&jwt, 200)?;
    gets("sesame", 403)?;
    gets("other", 401)?;
    authorizers(&chain[..2])?;
    gets(&jwt, 403)?;
    let audit = fs::read_to_string(dir.join("audit"))?;
    ensure!(audit.contains(r#""username":"jo""#) && !audit.contains(r#""username":"ali""#), "{audit}");
    Ok(())
}
