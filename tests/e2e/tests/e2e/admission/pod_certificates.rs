//! Pod certificates and trust bundles, with OpenSSL as the signer and as the judge of what pods receive.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use e2e::{Cluster, Kubectl, eventually};
use serde_json::{Value, json};

use crate::admission::as_node;
use crate::fixtures::{TIMEOUT, create_namespace, object, pod, shared, testdata, wait_for_value};

const API: &str = "certificates.k8s.io/v1";
const SIGNER: &str = "example.com/e2e";
const KEY_TYPES: [&str; 3] = ["ED25519", "ECDSAP521", "RSA3072"];

pub(super) fn are_issued_to_the_right_pod() -> Result<()> {
    let cluster = shared()?;
    let kubectl = create_namespace(&cluster.kubectl()?, "certificates")?;
    let dir = tempfile::tempdir()?;
    let dir = dir.path();
    let ca = shell(dir, "openssl req -x509 -newkey ed25519 -nodes -subj /CN=ca -keyout ca.key | tee ca.crt")?;
    let bundle = object(
        API,
        "ClusterTrustBundle",
        "example.com:e2e:a",
        json!({"signerName": SIGNER, "trustBundle": ca}),
    );
    let resources = "--resource=clustertrustbundles,podcertificaterequests,podcertificaterequests/status";
    kubectl.ok(&["create", "clusterrole", "no-signer", "--verb=get,create,patch", resources])?;
    kubectl.ok(&["create", "clusterrolebinding", "no-signer", "--clusterrole=no-signer", "--user=eve"])?;
    kubectl.apply(&bundle)?;
    eventually("only the signer's owner changes its bundle", TIMEOUT, || {
        let error = kubectl
            .run(&["label", "clustertrustbundle", "example.com:e2e:a", "a=b", "--as=eve"])?
            .rejected()?;
        ensure!(error.contains("not permitted to attest"), "{error}");
        Ok(())
    })?;

    for key_type in KEY_TYPES {
        kubectl.apply(&pod_with_certificate(&cluster.registry()?, key_type)?)?;
    }
    let requests = eventually("each pod has a request", TIMEOUT, || {
        let list = kubectl.json(&["get", "podcertificaterequests"])?;
        list["items"].as_array().filter(|items| items.len() >= KEY_TYPES.len()).cloned().context("too few")
    })?;
    node_cannot_forge(&cluster, &requests[0]["spec"])?;
    for (answered, user, reason) in [
        (&requests[0], &["--as=eve"][..], "is not permitted to \"sign\""),
        (&requests[1], &[], "not issued to the requested public key"),
    ] {
        let error =
            answer(&kubectl, answered, &sign(dir, &requests[0])?, user).err().context("it was accepted")?;
        ensure!(format!("{error:#}").contains(reason), "{error:#}");
    }
    for request in &requests {
        answer(&kubectl, request, &sign(dir, request)?, &[])?;
    }

    for name in KEY_TYPES.map(str::to_lowercase) {
        wait_for_value(&kubectl, &["pod", &name], ".status.phase", "Running")?;
        let read = |file: &str| kubectl.ok(&["exec", &name, "--", "cat", file]);
        ensure!(read("/tls/ca.pem")?.trim() == ca.trim(), "another trust bundle");
        let cluster_ca = read("/var/run/secrets/kubernetes.io/serviceaccount/ca.crt")?;
        ensure!(read("/tls/api.pem")?.trim() == cluster_ca.trim(), "another CA of the API server");
        std::fs::write(dir.join("own.pem"), read("/tls/own.pem")?)?;
        shell(dir, &format!("openssl verify -CAfile ca.crt -verify_hostname {name} own.pem"))?;
        let certified = shell(dir, "openssl x509 -in own.pem -noout -pubkey")?;
        ensure!(shell(dir, "openssl pkey -in own.pem -pubout")? == certified, "another key");
    }
    kubectl.ok(&["delete", "namespace", "certificates", "--wait=false"]).map(|_| ())
}

fn pod_with_certificate(image: &str, key_type: &str) -> Result<String> {
    let api_server = "kubernetes.io/kube-apiserver-serving";
    let sources = json!([
        // OpenSSL reads the clock twice, so its day can be a second longer than the default limit.
        {"podCertificate": {"signerName": SIGNER, "keyType": key_type, "credentialBundlePath": "own.pem",
            "maxExpirationSeconds": 90000}},
        {"clusterTrustBundle": {"name": "example.com:e2e:a", "path": "ca.pem"}},
        {"clusterTrustBundle": {"signerName": api_server, "labelSelector": {}, "path": "api.pem"}},
    ]);
    let volumes = json!({"volumes": [{"name": "tls", "projected": {"sources": sources}}]});
    let mut pod: Value =
        serde_json::from_str(&pod(&key_type.to_lowercase(), image, &["sleep", "3600"], &volumes))?;
    pod["spec"]["containers"][0]["volumeMounts"] = json!([{"name": "tls", "mountPath": "/tls"}]);
    Ok(pod.to_string())
}

fn node_cannot_forge(cluster: &Cluster, spec: &Value) -> Result<()> {
    let node = as_node(cluster, spec["nodeName"].as_str().context("nodeName")?)?.within("certificates");
    for (field, value, reason) in [
        ("nodeName", "other", "which is not the requesting node"),
        ("podUID", "other", "there is no pod"),
        ("serviceAccountName", "admin", "differs from running pod"),
        ("signerName", "example.com/other", "does not mount a podCertificate"),
    ] {
        let mut forged = spec.clone();
        forged[field] = json!(value);
        let forged = object(API, "PodCertificateRequest", "forged", forged);
        let error = node.run_with_input(&["create", "--validate=false", "-f", "-"], &forged)?.rejected()?;
        ensure!(error.contains(reason), "{field}: {error}");
    }
    Ok(())
}

/// Returns the status patch that issues a certificate.
fn sign(dir: &Path, request: &Value) -> Result<String> {
    let spec = &request["spec"];
    shell(
        dir,
        &format!(
            "'{}' . {} {}",
            testdata("pod-certificate-signer"),
            spec["podName"],
            spec["stubPKCS10Request"]
        ),
    )
}

fn answer(kubectl: &Kubectl, request: &Value, patch: &str, flags: &[&str]) -> Result<String> {
    let name = request["metadata"]["name"].as_str().context("name")?;
    kubectl
        .ok(&[&["patch", "podcertificaterequest", name, "--subresource=status", "-p", patch], flags].concat())
}

fn shell(dir: &Path, script: &str) -> Result<String> {
    let output = Command::new("sh").args(["-c", script]).current_dir(dir).output()?;
    ensure!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?)
}
