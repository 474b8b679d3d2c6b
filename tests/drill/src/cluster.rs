//! The cluster under test: a temporary one, or the user's own.

use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use base64::prelude::{BASE64_STANDARD, Engine};
use client::{ClientTls, Trust};
use endpoints::status::{STATUS_PATH, Status};
use futures::future::{join_all, select_ok};
use http::Method;
use parking_lot::Mutex;
use rcgen::{
    CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, Issuer, KeyPair,
    PKCS_ECDSA_P256_SHA256,
};
use serde_json::{Value, json};
use testbed::peer_links::PeerLinks;
use testbed::wait_until;

use crate::api::{Api, CONFIG_MAPS, LABEL, converged, holder};
use crate::live::{self, Action, Master};
use crate::nemesis::{Link, RESTART_WAIT, Target, separate};
use crate::place::{Nodes, Processes, Signal};

/// An identity whose writes must carry a fence.
const CONTROLLER_MANAGER: &str = "system:kube-controller-manager";
const ACTION_WAIT: Duration = Duration::from_secs(10);
const STATUS_WAIT: Duration = Duration::from_secs(2);
const HOLDER_WAIT: Duration = Duration::from_secs(30);

/// What faults have done to a cluster.
#[derive(Default)]
struct Damage {
    impaired: Vec<usize>,
    blocked: Vec<Link>,
}

/// A cluster with a client for each master.
pub(crate) struct Cluster {
    names: Vec<String>,
    pub(crate) apis: Vec<Arc<Api>>,
    /// `None` for the user's own cluster.
    nodes: Option<Rc<dyn Nodes>>,
    damage: Mutex<Damage>,
}

/// Returns the administrator's credentials.
pub(crate) fn admin_tls(nodes: &dyn Nodes) -> Result<ClientTls> {
    Ok(ClientTls {
        trust: Trust::Ca(nodes.pem("ca.crt")?),
        identity: Some((nodes.pem("admin.crt")?, nodes.pem("admin.key")?)),
    })
}

/// Returns whether a master reports that it is a voter.
async fn votes(api: &Api) -> bool {
    let Some((_, body)) = api.request(Method::GET, STATUS_PATH, None, STATUS_WAIT).await else {
        return false;
    };
    let Ok(status) = serde_json::from_str::<Status>(&body) else { return false };
    status.members.iter().any(|member| member.id == status.member_id && member.voter)
}

impl Cluster {
    /// Connects to the masters among `nodes`.
    pub(crate) async fn open(nodes: Rc<dyn Nodes>) -> Result<Cluster> {
        let mut apis = Vec::new();
        for url in nodes.urls()? {
            apis.push(Arc::new(Api::connect(&url, &admin_tls(&*nodes)?).await?));
        }
        let names = nodes.names()[..apis.len()].to_vec();
        Ok(Cluster { names, apis, nodes: Some(nodes), damage: Mutex::default() })
    }

    /// Connects to the user's own cluster.
    pub(crate) fn live(masters: &[Master]) -> Result<Cluster> {
        let apis = masters.iter().map(|master| Api::with_config(master.config.clone()).map(Arc::new));
        let names = masters.iter().map(|master| master.name.clone()).collect();
        Ok(Cluster { names, apis: apis.collect::<Result<_>>()?, nodes: None, damage: Mutex::default() })
    }

    /// Returns the nodes, which a drill may break unless they are the user's own.
    pub(crate) fn nodes(&self) -> Result<&dyn Nodes> {
        self.nodes.as_deref().context("this fault is not possible on a live cluster")
    }

    /// Reads from whichever master has a quorum.
    pub(crate) async fn get(&self, path: &str) -> Result<Value> {
        Ok(select_ok(self.apis.iter().map(|api| Box::pin(api.get(path)))).await?.0)
    }

    /// Deletes the ConfigMaps that drills have created.
    pub(crate) async fn remove_objects(&self) {
        let path = format!("{CONFIG_MAPS}?labelSelector={LABEL}");
        self.apis[0].request(Method::DELETE, &path, None, ACTION_WAIT).await;
    }

    /// Notes the nodes that have a fault, or have yet to recover from one.
    pub(crate) fn set_impaired(&self, nodes: Vec<usize>) {
        self.damage.lock().impaired = nodes;
    }

    /// Returns the worker that the faults affect least.
    pub(crate) fn healthiest_worker(&self) -> Option<usize> {
        let damage = self.damage.lock();
        (self.apis.len()..self.node_names().len()).min_by_key(|worker| {
            let blocked = damage.blocked.iter().filter(|(from, to)| from == worker || to == worker);
            (damage.impaired.contains(worker), blocked.count())
        })
    }

    async fn ask(&self, master: usize, action: &Action) -> Result<()> {
        match self.apis[master].request(Method::POST, live::PATH, Some(&json!(action)), ACTION_WAIT).await {
            Some((200 | 201, _)) => Ok(()),
            Some((status, body)) => bail!("{} rejected {action:?}: {status} {body}", self.names[master]),
            None => bail!("{} did not respond to {action:?}", self.names[master]),
        }
    }

    /// Issues a controller manager certificate from the cluster CA. Only such identities may send a fence.
    pub(crate) fn controller_tls(&self) -> Result<ClientTls> {
        let issuer = Issuer::from_ca_cert_pem(
            &self.nodes()?.pem("ca.crt")?,
            KeyPair::from_pem(&self.nodes()?.pem("ca.key")?)?,
        )?;
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, CONTROLLER_MANAGER);
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        let cert = params.signed_by(&key, &issuer)?;
        Ok(ClientTls { identity: Some((cert.pem(), key.serialize_pem())), ..admin_tls(self.nodes()?)? })
    }
}

impl Target for Cluster {
    const STALLS_BOTH_WAYS: bool = true;
    /// The size limit of a ConfigMap, less room for the key.
    const VALUE_BYTES_MAX: usize = (1 << 20) - 16;

    fn names(&self) -> Vec<String> {
        self.names.clone()
    }

    fn node_names(&self) -> Vec<String> {
        self.nodes().map_or_else(|_| self.names(), Nodes::names)
    }

    fn processes(&self) -> Result<&dyn Processes> {
        Ok(self.nodes()?)
    }

    async fn stop(&self, node: usize, signal: Signal) -> Result<()> {
        self.nodes()?.stop(node, signal).await
    }

    fn release(&self, node: usize) {
        if let Some(nodes) = &self.nodes {
            nodes.release(node);
        }
    }

    async fn partition(&self, links: &[Link]) -> Result<()> {
        if let Some(nodes) = &self.nodes {
            self.damage.lock().blocked = links.to_vec();
            return nodes.partition(links);
        }
        let masters = 0..self.apis.len();
        if links.is_empty() {
            return join_all(masters.map(|master| self.ask(master, &Action::Heal)))
                .await
                .into_iter()
                .collect();
        }
        let victim = masters.clone().find(|master| links == separate(masters.len(), &[*master]));
        self.ask(victim.context("on a live cluster, only one master can be cut off")?, &Action::Isolate).await
    }

    fn links(&self) -> Result<&PeerLinks> {
        self.nodes()?.links()
    }

    async fn write_large(&self, member: usize, value: Vec<u8>) -> bool {
        // The drill's clients list and watch the namespace `default`, where this object would slow them down.
        const COLLECTION: &str = "/api/v1/namespaces/kube-system/configmaps";
        const NAME: &str = "xebec-drill-large";
        let data = json!({"value": BASE64_STANDARD.encode(value)});
        let body =
            json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": NAME}, "binaryData": data});
        let api = &self.apis[member];
        let mut response =
            api.request(Method::PUT, &format!("{COLLECTION}/{NAME}"), Some(&body), RESTART_WAIT).await;
        if matches!(response, Some((404, _))) {
            response = api.request(Method::POST, COLLECTION, Some(&body), RESTART_WAIT).await;
        }
        matches!(response, Some((200 | 201, _)))
    }

    async fn transfer(&self, from: usize, to: usize) -> Result<()> {
        self.ask(from, &Action::Transfer { to: self.names[to].clone() }).await?;
        holder(&self.apis, HOLDER_WAIT, Some(from)).await.map(drop)
    }

    async fn leader(&self) -> Result<usize> {
        Ok(holder(&self.apis, HOLDER_WAIT, None).await?.0)
    }

    async fn wipe(&self, member: usize) -> Result<()> {
        self.nodes()?.wipe(member).await
    }

    /// The supervisor of the nodes restarts the masters.
    async fn recover(&self, limit: Duration) -> Result<bool> {
        let started = Instant::now();
        // A replaced master serves while it is still a learner. A fault of another master would then take the quorum.
        let all_vote = async || !join_all(self.apis.iter().map(|api| votes(api))).await.contains(&false);
        if self.nodes.is_some() && !wait_until(limit, all_vote).await {
            return Ok(false);
        }
        Ok(converged(&self.apis, limit.saturating_sub(started.elapsed())).await.is_some())
    }
}
