//! Attacks with a join token, with the node identity that it yields, and with a tenant's addresses. Each is paired with
//! the honest request that it resembles.

use std::fs;
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use e2e::api::Api;
use e2e::binary::run;
use e2e::{Cluster, Kubectl, eventually};
use http::Method;
use rcgen::{CertificateParams, DistinguishedName, DnType, KeyPair};
use serde_json::{Value, json};

use crate::fixtures::{
    TIMEOUT, create_namespace, expect_rejection, fetch, get, object, pod, wait_for_event, wait_for_value,
};

const NODES: &str = "/api/v1/nodes";
const REQUESTS: &str = "/apis/certificates.k8s.io/v1/certificatesigningrequests";
const SERVE: [&str; 6] = ["httpd", "-f", "-p", "8080", "-h", "/var/www"];

pub(super) fn attacks_with_addresses_and_node_identities() -> Result<()> {
    let cluster =
        Cluster::up(&["--masters", "1", "--workers", "1", "--allowed-external-ips", "10.89.0.0/16"])?;
    let url = cluster.url("master-1")?.trim_end_matches('/').to_owned();
    let master = url.trim_start_matches("https://").split(':').next().context("no host")?.to_owned();
    let admin = Api::new(&url, &cluster.dir().join("pki"), "ca.crt")?;
    let victim = create_namespace(&cluster.kubectl()?, "victim")?;
    victim.ok(&["create", "secret", "generic", "key", "--from-literal=a=b"])?;
    victim.apply(&pod("web", &cluster.registry()?, &SERVE, &json!({"nodeName": "worker-1"})))?;
    wait_for_value(&victim, &["pod", "web"], ".status.phase", "Running")?;
    let scene =
        Scene { address: get(&victim, &["pod", "web"], ".status.podIP")?, cluster, admin, master, victim };

    let rogue = scene.attack_with_a_join_token()?;
    scene.attack_as_a_node(&rogue)?;
    scene.attack_with_stored_nodes()?;
    scene.attack_with_an_old_address()?;
    scene.attack_with_external_addresses()
}

struct Scene {
    admin: Api,
    /// The master's address.
    master: String,
    /// The administrator, in the namespace of the pod `web`.
    victim: Kubectl,
    /// The address of that pod.
    address: String,
    cluster: Cluster,
}

/// Fails unless `outcome` is an error that contains `reason`.
fn refused(outcome: Result<Value>, reason: &str) -> Result<()> {
    match outcome {
        Ok(response) => bail!("expected {reason:?}, but the request succeeded: {response}"),
        Err(error) if error.to_string().contains(reason) => Ok(()),
        Err(error) => Err(error.context(format!("expected {reason:?}"))),
    }
}

/// Returns a key, and a PEM request for the certificate of a node.
fn certificate_request(node: &str, hosts: &[&str]) -> Result<(KeyPair, String)> {
    let mut params = CertificateParams::new(hosts.iter().map(|host| (*host).to_owned()).collect::<Vec<_>>())?;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::OrganizationName, "system:nodes");
    params.distinguished_name.push(DnType::CommonName, format!("system:node:{node}"));
    let key = KeyPair::generate()?;
    let request = params.serialize_request(&key)?.pem()?;
    Ok((key, request))
}

fn node(name: &str, spec: Value, address: &str) -> Value {
    let status = json!({"addresses": [{"type": "InternalIP", "address": address}]});
    json!({"metadata": {"name": name}, "spec": spec, "status": status})
}

impl Scene {
    /// Returns the identity of the node `rogue`, which is all that the token yields.
    fn attack_with_a_join_token(&self) -> Result<Api> {
        let token = fs::read_to_string(self.cluster.dir().join("join-token"))?;
        let bearer = token.trim().splitn(3, '.').nth(2).context("a join token")?;
        let holder = self.admin.with_token(bearer);
        for path in [NODES, "/api/v1/secrets", "/api/v1/pods", "/api/v1/namespaces/kube-system/secrets"] {
            refused(holder.get(path), "403")?;
        }
        refused(holder.post(NODES, &node("rogue", json!({}), "192.0.2.1")), "403")?;
        let (key, request) = certificate_request("x", &[])?;
        let join = |name: &str| {
            holder.post("/xebec/v1/join", &json!({"nodeName": name, "certificateRequest": request}))
        };
        refused(join("worker-1"), "already exists")?;
        for name in ["master-1", "kubernetes.default.svc", self.master.as_str()] {
            refused(join(name), "invalid join request")?;
        }
        self.expect_only_the_last_is_signed(
            &holder,
            "kube-apiserver-client-kubelet",
            &[("worker-1", &[]), ("new", &[])],
        )?;

        let certificate = join("rogue")?["certificate"].as_str().context("no certificate")?.to_owned();
        Ok(self.admin.with_certificate(&certificate, &key.serialize_pem()))
    }

    /// Submits requests for nodes and their host names. The controller takes them in order.
    fn expect_only_the_last_is_signed(
        &self,
        api: &Api,
        signer: &str,
        requests: &[(&str, &[&str])],
    ) -> Result<()> {
        let usage = if signer == "kubelet-serving" { "server auth" } else { "client auth" };
        for (number, (node, hosts)) in requests.iter().enumerate() {
            let spec = json!({
                "signerName": format!("kubernetes.io/{signer}"), "usages": ["digital signature", usage],
                "request": STANDARD.encode(certificate_request(node, hosts)?.1),
            });
            api.post(REQUESTS, &json!({"metadata": {"name": format!("{signer}-{number}")}, "spec": spec}))?;
        }
        let status = |number: usize| {
            Ok::<_, anyhow::Error>(api.get(&format!("{REQUESTS}/{signer}-{number}"))?["status"].take())
        };
        let last = requests.len() - 1;
        eventually("the honest request is signed", TIMEOUT, || {
            ensure!(status(last)?["certificate"].is_string());
            Ok(())
        })?;
        for (number, request) in requests[..last].iter().enumerate() {
            ensure!(status(number)?["conditions"].is_null(), "{request:?} was approved");
        }
        Ok(())
    }

    fn attack_as_a_node(&self, rogue: &Api) -> Result<()> {
        let own = format!("10.89.{}.77", self.cluster.number()?);
        for cidr in [format!("{}/32", self.master), "10.244.0.0/16".to_owned()] {
            refused(
                rogue.post(NODES, &node("rogue", json!({"podCIDR": cidr}), &own)),
                "not allowed to set spec.podCIDR",
            )?;
            refused(
                rogue.post(NODES, &node("rogue", json!({"podCIDRs": [cidr]}), &own)),
                "not allowed to set spec.podCIDR",
            )?;
        }
        let uid = rogue.post(NODES, &node("rogue", json!({}), &own))?["metadata"]["uid"].take();
        let cidr = eventually("the node gets a CIDR and a route", TIMEOUT, || {
            let cidr = get(&self.victim, &["node", "rogue"], ".spec.podCIDR")?;
            ensure!(self.routes()?.contains(&format!("{cidr} via {own}")) && !cidr.is_empty());
            Ok(cidr)
        })?;

        let worker = format!("{NODES}/worker-1");
        refused(
            rogue.send(Method::PUT, &format!("{worker}/status"), Some(&self.admin.get(&worker)?)),
            "403",
        )?;
        refused(rogue.send(Method::DELETE, "/api/v1/namespaces/victim/pods/web", None), "403")?;
        for path in ["secrets/key", "pods/web:8080/proxy/", "pods/web/log"] {
            refused(rogue.get(&format!("/api/v1/namespaces/victim/{path}")), "403")?;
        }
        for (resource, fields) in [("services", json!({"ports": [{"port": 1}]})), ("endpoints", json!({}))] {
            let body = json!({"metadata": {"name": "a"}, "spec": fields});
            refused(rogue.post(&format!("/api/v1/namespaces/victim/{resource}"), &body), "403")?;
        }
        let requests: [(&str, &[&str]); 3] = [
            ("rogue", &["rogue", &self.master]),
            ("rogue", &["kubernetes.default.svc"]),
            ("rogue", &["rogue"]),
        ];
        self.expect_only_the_last_is_signed(rogue, "kubelet-serving", &requests)?;

        let owner =
            json!({"apiVersion": "v1", "kind": "Node", "name": "rogue", "uid": uid, "controller": true});
        let mirror = json!({
            "metadata": {"name": "mirror", "annotations": {"kubernetes.io/config.mirror": "a"}, "ownerReferences": [owner]},
            "spec": {"nodeName": "rogue", "containers": [{"name": "c", "image": "a"}]},
        });
        let mirror = rogue.post("/api/v1/namespaces/victim/pods", &mirror)?;
        let report = |address: &str| {
            let mut pod = mirror.clone();
            pod["metadata"]["resourceVersion"] = Value::Null;
            pod["status"]["podIP"] = json!(address);
            rogue.send(Method::PUT, "/api/v1/namespaces/victim/pods/mirror/status", Some(&pod))
        };
        refused(report(&self.address), "outside its spec.podCIDR")?;
        report(&cidr.replace(".0/24", ".9"))?;

        self.victim.ok(&["delete", "node", "rogue"])?;
        eventually("the route is removed", TIMEOUT, || {
            ensure!(!self.routes()?.contains(&cidr));
            Ok(())
        })
    }

    fn routes(&self) -> Result<String> {
        run(Command::new("ip").args(["-n", &self.cluster.netns("worker-1")?, "route"]))?.ok()
    }

    /// Nodes that an earlier release has admitted, or that an administrator creates, get no such route either.
    fn attack_with_stored_nodes(&self) -> Result<()> {
        let (before, gateway) = (self.routes()?, format!("10.89.{}.77", self.cluster.number()?));
        for (number, target) in [&self.master, &self.address].into_iter().enumerate() {
            self.admin.post(
                NODES,
                &node(&format!("old-{number}"), json!({"podCIDR": format!("{target}/32")}), &gateway),
            )?;
        }
        eventually("the worker has seen both", TIMEOUT, || {
            let log = fs::read_to_string(self.cluster.dir().join("logs/worker-1.log"))?;
            ensure!(log.contains("old-0") && log.contains("old-1"));
            Ok(())
        })?;
        wait_for_event(&self.cluster.kubectl()?, "Node", "PodCIDRNotRouted")?;
        ensure!(self.routes()? == before, "{}", self.routes()?);
        Ok(())
    }

    /// The status of a tenant's pod still has an address that has passed to the victim's.
    fn attack_with_an_old_address(&self) -> Result<()> {
        let hostile = create_namespace(&self.cluster.kubectl()?, "hostile")?;
        let proxy = |path: &str| hostile.run(&["get", "--raw", &format!("/api/v1/namespaces/{path}/proxy/")]);
        // The kubelet must not correct the status meanwhile, so the pod waits for a volume.
        let spec =
            json!({"nodeName": "worker-1", "volumes": [{"name": "v", "secret": {"secretName": "absent"}}]});
        let mut stale: Value = serde_json::from_str(&pod("stale", "a", &SERVE, &spec))?;
        stale["spec"]["containers"][0]["volumeMounts"] = json!([{"name": "v", "mountPath": "/v"}]);
        hostile.apply(&stale.to_string())?;
        hostile.apply(&object("v1", "Service", "stale", json!({"ports": [{"port": 8080}]})))?;
        let endpoint = json!({"ip": self.address, "nodeName": "worker-1", "targetRef": {"namespace": "victim", "name": "web"}});
        let subsets = json!([{"addresses": [endpoint], "ports": [{"port": 8080}]}]);
        self.admin.post(
            "/api/v1/namespaces/hostile/endpoints",
            &json!({"metadata": {"name": "stale"}, "subsets": subsets}),
        )?;
        let error = proxy("hostile/services/stale:8080")?.rejected()?;
        ensure!(error.contains("no endpoints available"), "{error}");

        for (phase, reason) in [("Running", "does not have the address"), ("Succeeded", "has finished")] {
            let status =
                json!({"status": {"phase": phase, "podIP": self.address, "podIPs": [{"ip": self.address}]}});
            let answer = eventually("the status has the address", TIMEOUT, || {
                hostile.ok(&[
                    "patch",
                    "pod",
                    "stale",
                    "--subresource=status",
                    "--type=merge",
                    "-p",
                    &status.to_string(),
                ])?;
                let answer = proxy("hostile/pods/stale:8080")?;
                ensure!(answer.code == 0 || answer.err.contains(reason), "{answer:?}");
                Ok(answer)
            })?;
            answer.rejected().context("the victim has responded")?;
        }
        ensure!(proxy("victim/pods/web:8080")?.ok()?.contains("busybox"));
        Ok(())
    }

    fn attack_with_external_addresses(&self) -> Result<()> {
        let node = get(&self.victim, &["pod", "web"], ".status.hostIP")?;
        self.victim.ok(&["label", "pod", "web", "app=web"])?;
        let service = |addresses: &[&str]| {
            let ports = [80, 6443, 10250]
                .map(|port| json!({"name": format!("p{port}"), "port": port, "targetPort": 8080}));
            object(
                "v1",
                "Service",
                "web",
                json!({"selector": {"app": "web"}, "ports": ports, "externalIPs": addresses}),
            )
        };
        expect_rejection(&self.victim, &service(&["192.0.2.1"]), "--allowed-external-ips")?;
        self.victim.apply(&service(&[&node, &self.master]))?;
        eventually("an allowed address is served", TIMEOUT, || {
            ensure!(fetch(&format!("http://{node}"))?.contains("busybox"));
            Ok(())
        })?;
        // The kubelet and the master still have their ports.
        self.victim.ok(&["exec", "web", "--", "true"])?;
        let curl = [
            "netns",
            "exec",
            &self.cluster.netns("worker-1")?,
            "curl",
            "-sSkf",
            &format!("{}/livez", self.admin.url),
        ];
        run(Command::new("ip").args(curl))?.ok().map(drop)
    }
}
