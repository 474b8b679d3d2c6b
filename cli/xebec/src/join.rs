//! How a worker enters a cluster: it shows a join token and a certificate request to any master and
//! gets a certificate for its Node, and what it must know of the cluster.
//!
//! `POST /xebec/v1/join` with the token as bearer token. The master signs for the name
//! `system:node:NAME` whatever the request's own subject says; a Node name that exists already is
//! signed again, since a worker that lost its disk comes back under its name. The worker itself looks
//! whether another host is at work under it.

use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use apimachinery::{ApiError, names};
use apiserver::ExtensionHandler;
use auth::JoinToken;
use bytes::Bytes;
use client::tls::{ClientTls, Trust};
use client::transport::{get, request_once};
use controllers::certificates::signers::is_api_server_name;
use http::{Request, StatusCode, Uri};
use registry::DNS_ADDRESS_NUMBER;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use store_api::StoreHandle;

use crate::api::is_ready;
use crate::master::MasterConfig;
use crate::pki::{self, Authority, Pair, Subject};
use crate::plan::Ranges;

/// The path of the endpoint.
pub(crate) const JOIN_PATH: &str = "/xebec/v1/join";
const ANSWER_BYTES_MAX: usize = 1 << 20;
const ASK_TIMEOUT: Duration = Duration::from_secs(5);

/// What the worker sends.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct JoinRequest {
    pub(crate) node_name: String,
    /// PEM.
    pub(crate) certificate_request: String,
}

/// What the master answers.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct JoinAnswer {
    /// The node's certificate: a client of masters, and a server to them. PEM.
    pub(crate) certificate: String,
    /// The cluster's CA. PEM.
    pub(crate) ca: String,
    /// The URLs of all masters.
    pub(crate) servers: Vec<String>,
    pub(crate) cluster_dns: IpAddr,
    pub(crate) cluster_domain: String,
    pub(crate) service_cidr: String,
    pub(crate) pod_cidr: String,
}

/// The master's side: signs for the node. The API server has authenticated and authorized the
/// request before it comes here.
pub(crate) struct JoinHandler {
    ca: Authority,
    store: StoreHandle,
    ranges: Ranges,
}

impl JoinHandler {
    /// With the cluster's authority, which every master holds, and the store, which knows them all.
    pub(crate) fn new(config: &MasterConfig, store: StoreHandle) -> Result<JoinHandler> {
        let ca = pki::read_pair(&config.pki.join("ca.crt"), &config.pki.join("ca.key"))?;
        Ok(JoinHandler { ca: Authority::from_pair(&ca)?, store, ranges: config.ranges.clone() })
    }

    fn answer(&self, body: &[u8]) -> Result<JoinAnswer, ApiError> {
        let bad = |why: String| ApiError::bad_request(format!("the join request is not valid: {why}"));
        let request: JoinRequest = serde_json::from_slice(body).map_err(|error| bad(error.to_string()))?;
        check_name(&request.node_name)
            .map_err(|why| bad(format!("nodeName {:?}: {why}", request.node_name)))?;
        let subject = Subject {
            common_name: format!("{}{}", auth::NODE_USER_PREFIX, request.node_name),
            organization: Some(auth::NODES.to_owned()),
            // By which masters dial it. An address could be somebody else's.
            dns_names: vec![request.node_name.clone()],
            ..Subject::default()
        };
        let now = time::OffsetDateTime::now_utc();
        let certificate = self
            .ca
            .sign_request(&request.certificate_request, &subject, now)
            .map_err(|error| bad(format!("{error:#}")))?;
        let cluster_dns = self.ranges.service_address(DNS_ADDRESS_NUMBER);
        let urls = self.store.status().members.into_iter().map(|(member, _)| member.client_url);
        Ok(JoinAnswer {
            certificate,
            ca: self.ca.cert.clone(),
            // One that still joins has none.
            servers: urls.filter(|url| !url.is_empty()).collect(),
            cluster_dns: cluster_dns.map_err(|error| ApiError::internal(format!("{error:#}")))?.into(),
            cluster_domain: self.ranges.cluster_domain.clone(),
            service_cidr: self.ranges.service_cidr.clone(),
            pod_cidr: self.ranges.pod_cidr.clone(),
        })
    }
}

/// A node answers to its name, so that it cannot have every name.
fn check_name(node_name: &str) -> Result<(), String> {
    let wrong = names::dns1123_subdomain(node_name);
    if !wrong.is_empty() {
        return Err(wrong.join(", "));
    }
    if is_api_server_name(node_name) {
        return Err("is a name of the API server".to_owned());
    }
    Ok(())
}

impl ExtensionHandler for JoinHandler {
    fn handle(&self, body: &[u8]) -> Result<serde_json::Value, ApiError> {
        let answer = self.answer(body)?;
        serde_json::to_value(answer).map_err(|error| ApiError::internal(error.to_string()))
    }
}

/// The worker's side: asks the servers in turn.
pub(crate) async fn join(servers: &[Uri], token: &JoinToken, node_name: &str) -> Result<(JoinAnswer, Pair)> {
    let subject = Subject { common_name: node_name.to_owned(), ..Subject::default() };
    let (key, certificate_request) = pki::certificate_request(&subject)?;
    let request = JoinRequest { node_name: node_name.to_owned(), certificate_request };
    let body = Bytes::from(serde_json::to_vec(&request)?);
    let tls = ClientTls { trust: Trust::PinnedCa(token.ca_sha256), identity: None };
    let mut last = anyhow!("no server given: say --server https://MASTER:6443");
    for server in servers {
        let uri = format!("{}{JOIN_PATH}", server.to_string().trim_end_matches('/'));
        let request = Request::post(uri).header("content-type", "application/json").body(body.clone())?;
        let bearer = token.token.to_string();
        let asked = request_once(&tls, Some(&bearer), request, ANSWER_BYTES_MAX);
        match tokio::time::timeout(ASK_TIMEOUT, asked).await {
            Ok(Ok((StatusCode::OK | StatusCode::CREATED, answer))) => {
                let answer: JoinAnswer = serde_json::from_slice(&answer)
                    .with_context(|| format!("{server} answered something else"))?;
                let pair = Pair { cert: answer.certificate.clone(), key };
                return Ok((answer, pair));
            }
            // A refusal is the cluster's word: the other masters would say the same.
            Ok(Ok((status @ (StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN), answer))) => {
                bail!(
                    "{server} refuses the join token ({status}): {}. The token of `xebec up` is in the file \
                     join-token of the cluster's folder",
                    message(&answer)
                );
            }
            Ok(Ok((status, answer))) => last = anyhow!("{server} answered {status}: {}", message(&answer)),
            Ok(Err(error)) => last = anyhow!("{server}: {error}"),
            Err(_) => last = anyhow!("{server} did not answer within {} s", ASK_TIMEOUT.as_secs()),
        }
    }
    Err(last.context("the cluster could not be joined"))
}

/// Refuses a name under which another host is at work: both would run the pods of the one node.
pub(crate) async fn ensure_free(
    servers: &[Uri],
    (answer, pair): &(JoinAnswer, Pair),
    name: &str,
    ip: Ipv4Addr,
) -> Result<()> {
    let identity = Some((pair.cert.clone(), pair.key.clone()));
    let tls = ClientTls { trust: Trust::Ca(answer.ca.clone()), identity };
    for server in servers {
        let request = get(server, &format!("/api/v1/nodes/{name}"))?;
        let asked = request_once(&tls, None, request, ANSWER_BYTES_MAX);
        let Ok(Ok((_, node))) = tokio::time::timeout(ASK_TIMEOUT, asked).await else { continue };
        // Mostly that there is no such node.
        let node: Value = serde_json::from_slice(&node).unwrap_or_default();
        if let Some(address) = at_work_elsewhere(&node, ip) {
            bail!(
                "there is a node {name} already, at {address}, and it is Ready: give this one another name with \
                 --name NAME, or delete that one if its host is gone (kubectl delete node {name})"
            );
        }
        return Ok(());
    }
    Ok(())
}

/// The address of a node that is ready, if it is another than this.
fn at_work_elsewhere(node: &Value, ip: Ipv4Addr) -> Option<&str> {
    let mut addresses = node["status"]["addresses"].as_array()?.iter();
    let address = addresses.find(|address| address["type"] == "InternalIP")?["address"].as_str()?;
    (is_ready(node) && address != ip.to_string()).then_some(address)
}

fn message(answer: &[u8]) -> String {
    let status: serde_json::Value = serde_json::from_slice(answer).unwrap_or_default();
    status["message"].as_str().map_or_else(|| String::from_utf8_lossy(answer).into_owned(), str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_taken_while_another_host_works_under_it() {
        let node = |ready: &str| {
            serde_json::json!({"status": {
                "conditions": [{"type": "Ready", "status": ready}],
                "addresses": [
                    {"type": "Hostname", "address": "debian"},
                    {"type": "InternalIP", "address": "10.0.0.5"},
                ],
            }})
        };
        let (own, other) = (Ipv4Addr::new(10, 0, 0, 5), Ipv4Addr::new(10, 0, 0, 6));
        assert_eq!(at_work_elsewhere(&node("True"), other), Some("10.0.0.5"));
        // It lost its disk, or is replaced by another host.
        assert_eq!(at_work_elsewhere(&node("True"), own), None);
        assert_eq!(at_work_elsewhere(&node("Unknown"), other), None);
        let missing = serde_json::json!({"kind": "Status", "status": "Failure", "code": 404});
        assert_eq!(at_work_elsewhere(&missing, other), None);
    }

    #[test]
    fn no_node_joins_under_a_name_of_the_api() {
        for name in ["worker-1", "kubernetes.example.com", "master-1"] {
            assert_eq!(check_name(name), Ok(()), "{name}");
        }
        for name in ["kubernetes", "kubernetes.default.svc", "kubernetes.default.svc.cluster.local"] {
            assert!(check_name(name).is_err(), "{name}");
        }
        assert!(check_name("Not_A_Name").is_err());
    }
}
