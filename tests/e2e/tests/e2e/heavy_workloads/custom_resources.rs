//! The kinds of pattern that widely used CRDs have, as schema keywords and in CEL rules.

use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use super::client::{Client, in_parallel};

pub(super) const GROUP: &str = "heavy.example.com";
const ROUTES: &str = "/apis/heavy.example.com/v1/namespaces/heavy/routes";
const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";

/// A pattern, a value that matches it, and one that does not.
const PATTERNS: &[(&str, &str, &str)] = &[
    // Gateway API: hostnames, header names, paths and durations.
    (r"^(\*\.)?[a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*$", "*.example.com", "a..b"),
    (r"^[A-Za-z0-9!#$%&'*+\-.^_\x60|~]+$", "X-`Forwarded`", "a b"),
    (r"^(?:[-A-Za-z0-9/._~!$&'()*+,;=:@]|[%][0-9a-fA-F]{2})+$", "/a%20b", "/a%2"),
    (r"^([0-9]{1,5}(h|m|s|ms)){1,4}$", "1h500ms", "1d"),
    // Prometheus operator: durations, sizes and URLs.
    (
        r"^(0|(([0-9]+)y)?(([0-9]+)w)?(([0-9]+)d)?(([0-9]+)h)?(([0-9]+)m)?(([0-9]+)s)?(([0-9]+)ms)?)$",
        "1d2ms",
        "2s1d",
    ),
    (r"(^0|([0-9]*[.])?[0-9]+((K|M|G|T|E|P)i?)?B)$", "1.5GiB", "1Gi"),
    (r"^(?i)(abort|warn)?$", "Warn", "fail"),
    // Flux: intervals, sources and digests.
    (r"^([0-9]+(\.[0-9]+)?(ms|s|m|h))+$", "1m0.5s", "1"),
    (r"^(http|https|ssh)://.*$", "ssh://git@example.com/a", "git@example.com"),
    (r"^[a-z0-9]+(?:[.+_-][a-z0-9]+)*:[a-zA-Z0-9=_-]+$", "sha256:0a", "0a"),
    // The quantities of controller-gen, as in cert-manager and Istio.
    (
        r"^(\+|-)?(([0-9]+(\.[0-9]*)?)|(\.[0-9]+))(([KMGTPE]i)|[numkMGTPE]|([eE](\+|-)?(([0-9]+(\.[0-9]*)?)|(\.[0-9]+))))?$",
        "1.5Gi",
        "1GB",
    ),
    // Cloud providers: tags, descriptions, roles and policies. Go's Perl classes are ASCII.
    (r"^[\p{L}\p{Z}\p{N}_.:/=+\-@]{1,128}$", "Größe 1", "a*"),
    (r"^[\p{L}\p{M}\p{N}\p{P}\p{S}\p{Zs}]{0,256}$", "説明 (1 €)", "a\n"),
    (r"^[\w+=,.@-]{1,512}$", "role@a", "rôle"),
    (
        r"^arn:aws[\w-]*:iam::\d{12}:role/\S+\b$",
        "arn:aws:iam::123456789012:role/a",
        "arn:aws:iam::١23456789012:role/a",
    ),
    (r"(?i)^[\s\S]{1,1000}$", "two\nlines", ""),
];

fn definition(properties: &Value) -> Value {
    let schema =
        json!({"type": "object", "properties": {"spec": {"type": "object", "properties": properties}}});
    json!({
        "metadata": {"name": format!("routes.{GROUP}")},
        "spec": {
            "group": GROUP, "scope": "Namespaced", "names": {"plural": "routes", "kind": "Route"},
            "versions": [{"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": schema}}],
        },
    })
}

/// Installs the CRD, unless an earlier run has, and waits until it is served.
async fn install(admin: &Client) -> Result<()> {
    if admin.get(ROUTES).await.is_ok() {
        return Ok(());
    }
    let base64 = r"^([A-Za-z0-9+/]{4})*([A-Za-z0-9+/]{3}=|[A-Za-z0-9+/]{2}==)?$";
    let mut properties = json!({
        "bundle": {"type": "string", "pattern": base64},
        "script": {"type": "string", "pattern": r"^(.{1,1000}\n)*$"},
    });
    for (number, (pattern, ..)) in PATTERNS.iter().enumerate() {
        let rule = json!({"rule": format!(r#"self.all(item, item.matches(r"""{pattern}"""))"#), "message": "should match"});
        let item = json!({"type": "string", "maxLength": 253});
        properties[format!("keyword{number}")] = json!({"type": "string", "pattern": pattern});
        properties[format!("rule{number}")] =
            json!({"type": "array", "maxItems": 64, "items": item, "x-kubernetes-validations": [rule]});
    }
    admin.post(DEFINITIONS, &definition(&properties)).await?;
    while admin.get(ROUTES).await.is_err() {
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    Ok(())
}

pub(super) async fn public_patterns(admin: &Client, operator: &Client) -> Result<()> {
    install(admin).await?;
    let (client, path) = (operator.multiplexed().await?, format!("{ROUTES}?dryRun=All"));
    let route = |spec: Value| json!({"apiVersion": format!("{GROUP}/v1"), "kind": "Route", "metadata": {"name": "a"}, "spec": spec});
    in_parallel(PATTERNS.len(), async |number| {
        let (pattern, valid, invalid) = PATTERNS[number];
        let (keyword, rule) = (format!("keyword{number}"), format!("rule{number}"));
        client.post(&path, &route(json!({&keyword: valid, &rule: vec![valid; 64]}))).await?;
        for spec in [json!({keyword: invalid}), json!({rule: [invalid]})] {
            let outcome = client.post(&path, &route(spec)).await;
            let is_rejected = outcome.as_ref().is_err_and(|error| error.to_string().contains("should match"));
            ensure!(is_rejected, "{invalid:?} against {pattern}: {outcome:?}");
        }
        Ok(())
    })
    .await?;
    let long = json!({"bundle": "QUJD".repeat(100_000), "script": "echo a line\n".repeat(30_000)});
    client.post(&path, &route(long)).await.map(drop)
}
