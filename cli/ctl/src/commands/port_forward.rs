//! `xebec port-forward`: forwards local ports to a pod. Each connection has a WebSocket of its own, so that a slow one
//! does not hold up the others, and the loss of a master ends only those that were open.

use std::cell::Cell;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use apimachinery::json::{items, text};
use clap::Args;
use futures::future::try_join_all;
use futures::stream::FuturesUnordered;
use futures::{SinkExt, StreamExt};
use rest::Api;
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio_tungstenite::tungstenite::Message;

use super::creation::int_or_string;
use crate::error::{self, status};
use crate::kubeconfig::ConnectionArgs;
use crate::point_in_time::parse_duration;
use crate::remote_command::{CLOSE, connect, message};
use crate::selection::{Target, pods_of};
use crate::session::Session;
use crate::terminal;

// The first byte of each message.
const DATA: u8 = 0;
const ERROR: u8 = 1;
/// Each takes two of a process's usual 1,024 file descriptors. Further ones wait in the listener's backlog.
const CONNECTIONS_MAX: usize = 200;
/// Keeps a load balancer, whose idle timeout is commonly a minute, from ending a quiet connection.
const PING_PERIOD: Duration = Duration::from_secs(20);
/// How many of those periods a pod may stay silent once the local side has ended its half. Other kubelets than Xebec's
/// do not pass that end on, so the connection would never close.
const LINGER_PERIODS: u32 = 3;

/// Forward local ports to a pod.
#[derive(Args, Clone, Debug)]
pub struct PortForward {
    /// POD, or TYPE/NAME for one of the pods of a workload or a Service.
    pod: String,
    /// Ports; an empty local one is chosen freely, and the remote one may be a name.
    #[arg(value_name = "[LOCAL:]REMOTE", required = true)]
    ports: Vec<String>,
    /// Addresses to listen on.
    #[arg(long, value_delimiter = ',', default_value = "localhost")]
    address: Vec<String>,
    /// Time to wait for a workload's first pod.
    #[arg(long, value_parser = parse_duration, default_value = "1m")]
    pod_running_timeout: Duration,
    #[command(flatten)]
    connection: ConnectionArgs,
}

impl PortForward {
    pub(super) async fn run(&self) -> Result<()> {
        let session = Session::open(&self.connection).await?;
        let pod = &pods_of(&session, &self.pod, self.pod_running_timeout).await?[0];
        let phase = text(&pod["status"]["phase"]);
        ensure!(
            phase == "Running",
            "unable to forward port because pod is not running. Current status={phase}"
        );
        let named = session.api.get(&Target::parse(&session, &self.pod, "pods")?.path()).await?;
        let path = session.discovery.find("pods")?.path_of(pod);
        let mut servers = Vec::new();
        for pair in &self.ports {
            let (local, remote) = resolve(pair, &named, pod)?;
            for listener in self.listen(local).await? {
                terminal::line(format_args!("Forwarding from {} -> {remote}", listener.local_addr()?))?;
                servers.push(serve(&session.api, format!("{path}/portforward?ports={remote}"), listener));
            }
        }
        tokio::select! {
            served = try_join_all(servers) => served.map(drop),
            interrupted = tokio::signal::ctrl_c() => Ok(interrupted?),
        }
    }

    async fn listen(&self, mut port: u16) -> Result<Vec<TcpListener>> {
        let mut listeners = Vec::new();
        for address in &self.address {
            let ip: IpAddr = match address.as_str() {
                "localhost" => Ipv4Addr::LOCALHOST.into(),
                address => address.parse().ok().with_context(|| format!("{address} is not a valid IP"))?,
            };
            let listener = TcpListener::bind((ip, port))
                .await
                .with_context(|| format!("unable to listen on port {port} of {ip}"))?;
            port = listener.local_addr()?.port();
            listeners.push(listener);
            // A host need not have IPv6.
            if address == "localhost"
                && let Ok(listener) = TcpListener::bind((Ipv6Addr::LOCALHOST, port)).await
            {
                listeners.push(listener);
            }
        }
        Ok(listeners)
    }
}

/// Returns the local port, or 0 for any, and the pod's port. If `named` is a Service, the remote port is one of its own.
fn resolve(pair: &str, named: &Value, pod: &Value) -> Result<(u16, u16)> {
    let wanted = pair.split_once(':').map_or(pair, |(_, remote)| remote);
    let mut remote = int_or_string(wanted);
    let mut service_port = None;
    if named["kind"] == "Service" {
        let port =
            items(&named["spec"]["ports"]).iter().find(|it| it["port"] == remote || it["name"] == remote);
        let name = text(&named["metadata"]["name"]);
        let port = port.with_context(|| format!("Service {name} does not have a service port {wanted}"))?;
        service_port = Some(port["port"].clone());
        remote = port[if named["spec"]["clusterIP"] == "None" { "port" } else { "targetPort" }].clone();
    }
    if let Some(name) = remote.as_str() {
        let mut ports =
            items(&pod["spec"]["containers"]).iter().flat_map(|container| items(&container["ports"]));
        let pod = text(&pod["metadata"]["name"]);
        let port = ports.find(|port| port["name"] == name);
        remote = port.with_context(|| format!("Pod '{pod}' does not have a named port '{name}'"))?["containerPort"].clone();
    }
    let local = match pair.split_once(':') {
        Some(("", _)) => 0.into(),
        Some((local, _)) => int_or_string(local),
        None => service_port.unwrap_or_else(|| remote.clone()),
    };
    match [local, remote].map(serde_json::from_value::<u16>) {
        [Ok(local), Ok(remote @ 1..)] => Ok((local, remote)),
        _ => bail!("invalid ports {pair:?}; expected [LOCAL:]REMOTE, each up to 65535"),
    }
}

/// Forwards connections until the pod is gone or access to it is denied.
async fn serve(api: &Api, path: String, listener: TcpListener) -> Result<()> {
    let port = listener.local_addr()?.port();
    let mut connections = FuturesUnordered::new();
    loop {
        tokio::select! {
            accepted = listener.accept(), if connections.len() < CONNECTIONS_MAX => {
                connections.push(forward(api, &path, accepted?.0));
                // A script may have stopped reading after the first line.
                let _ = terminal::line(format_args!("Handling connection for {port}"));
            }
            Some(ended) = connections.next() => match ended {
                Ok(()) => {}
                Err(error) if matches!(status(&error)["code"].as_u64(), Some(400..=404)) => {
                    bail!("lost connection to pod: {error}")
                }
                Err(error) => error::report(&error.context(format!("failed to forward port {port}"))),
            },
        }
    }
}

async fn forward(api: &Api, path: &str, mut local: TcpStream) -> Result<()> {
    local.set_nodelay(true)?;
    let (mut sink, mut stream) = connect(api, path, "v4.channel.k8s.io").await?.split();
    let (mut from, mut to) = local.split();
    let silent_periods = Cell::new(0);
    let upload = async {
        let mut buffer = vec![0; 32 << 10];
        let mut is_open = true;
        while silent_periods.get() < LINGER_PERIODS {
            let next = tokio::select! {
                () = tokio::time::sleep(PING_PERIOD) => {
                    if !is_open {
                        silent_periods.update(|count| count + 1);
                    }
                    Message::Ping(Default::default())
                }
                read = from.read(&mut buffer), if is_open => match read {
                    Ok(0) => {
                        is_open = false;
                        message(CLOSE, &[DATA])
                    }
                    Ok(length) => message(DATA, &buffer[..length]),
                    Err(_) => return,
                },
            };
            if sink.send(next).await.is_err() {
                // The end of the response may still be unread.
                std::future::pending::<()>().await;
            }
        }
    };
    let download = async {
        // The first message of each channel only repeats the port.
        let mut greeted = [false; 2];
        while let Some(Ok(message)) = stream.next().await {
            let Message::Binary(bytes) = message else { continue };
            silent_periods.set(0);
            match bytes.split_first() {
                Some((&channel @ (DATA | ERROR), _)) if !greeted[usize::from(channel)] => {
                    greeted[usize::from(channel)] = true
                }
                Some((&DATA, payload)) => to.write_all(payload).await?,
                Some((&ERROR, reason)) => bail!("{}", String::from_utf8_lossy(reason)),
                _ => {}
            }
        }
        Ok(())
    };
    tokio::select! {
        () = upload => Ok(()),
        downloaded = download => downloaded,
    }
}
