//! Handlers for probes and lifecycle hooks: exec, HTTP GET, TCP, gRPC health check and sleep. The upstream
//! counterparts are `pkg/probe` and `pkg/kubelet/lifecycle`.

use std::sync::Arc;
use std::time::Duration;

use client::k8s_openapi::api::core::v1::{Container, HTTPGetAction, LifecycleHandler, Probe};
use client::k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use transport::tls::{ClientTls, Trust};
use transport::{Body, BoxError, Connector, Route};

use crate::context::NodeContext;
use crate::cri::Cri;
use crate::host::PodHost;
use crate::pod::action::HandlerError::{Failed, Unknown};
use crate::pod::action::{Action, HandlerError};
use crate::pod::budget::Budget;
use crate::pod::env::expand_all;

/// Limit on the response body that is read and on the command output that is reported.
const BODY_BYTES_MAX: usize = 10 * 1024;
/// What a container may send to a gRPC probe before that reads it: the default of HTTP/2.
const GRPC_WINDOW_BYTES: u32 = 65_535;
/// Limit on what variables add to a probe command, which is kept while its container runs.
const EXPANSION_BYTES_MAX: usize = 64 << 10;
/// Maximum number of HTTP redirects, as upstream.
const REDIRECTS_MAX: usize = 10;

/// The ways into a container: commands run through the runtime, and requests are sent from the host.
#[derive(Clone)]
pub(crate) struct Access {
    pub(crate) cri: Arc<dyn Cri>,
    pub(crate) host: Arc<dyn PodHost>,
}

impl Access {
    pub(crate) fn of(node: &NodeContext) -> Access {
        Access { cri: node.cri.clone(), host: node.host.clone() }
    }

    /// Runs a lifecycle hook of the container `id`, in a pod that has the addresses `ips`.
    pub(crate) async fn run_hook(
        &self,
        hook: &LifecycleHandler,
        container: &Container,
        ips: &[String],
        id: &str,
        limit: Duration,
    ) -> Result<(), HandlerError> {
        let ip = ips.first().map(String::as_str).unwrap_or_default();
        Action::from_hook(hook, container, ip)?.run(self, id, limit).await
    }
}

impl Action {
    /// Resolves the handler of a container's probe. `ip` is the pod IP.
    pub(crate) fn from_probe(probe: &Probe, container: &Container, ip: &str) -> Result<Action, HandlerError> {
        if let Some(exec) = &probe.exec {
            // As upstream, only literal values from the pod spec are expanded.
            let declared = container.env.iter().flatten();
            let variables =
                declared.map(|one| (one.name.as_str(), one.value.as_deref().unwrap_or_default())).collect();
            let literal_bytes: usize = exec.command.iter().flatten().map(String::len).sum();
            let mut budget = Budget::new("the probe's command", literal_bytes + EXPANSION_BYTES_MAX);
            let command = expand_all(exec.command.as_deref(), &variables, &mut budget);
            Ok(Action::Exec { command: command.map_err(|error| Unknown(error.to_string()))? })
        } else if let Some(get) = &probe.http_get {
            http(get, container, ip, "kube-probe")
        } else if let Some(tcp) = &probe.tcp_socket {
            let host = tcp.host.clone().filter(|host| !host.is_empty()).unwrap_or_else(|| ip.to_owned());
            Ok(Action::Tcp { host, port: port(&tcp.port, container)? })
        } else if let Some(grpc) = &probe.grpc {
            let port =
                u16::try_from(grpc.port).map_err(|_| Unknown(format!("invalid port {}", grpc.port)))?;
            Ok(Action::Grpc { host: ip.to_owned(), port, service: grpc.service.clone().unwrap_or_default() })
        } else {
            Err(Unknown("missing probe handler".to_owned()))
        }
    }

    /// Resolves the handler of a container's lifecycle hook. `ip` is the pod IP.
    fn from_hook(hook: &LifecycleHandler, container: &Container, ip: &str) -> Result<Action, HandlerError> {
        if let Some(exec) = &hook.exec {
            Ok(Action::Exec { command: exec.command.clone().unwrap_or_default() })
        } else if let Some(get) = &hook.http_get {
            http(get, container, ip, "kube-lifecycle")
        } else if let Some(sleep) = &hook.sleep {
            Ok(Action::Sleep(Duration::from_secs(u64::try_from(sleep.seconds).unwrap_or(0))))
        } else {
            Err(Unknown("invalid handler".to_owned()))
        }
    }

    /// Runs the handler as a lifecycle hook, for which any HTTP status is a success. Errors match upstream's.
    async fn run(&self, access: &Access, container_id: &str, limit: Duration) -> Result<(), HandlerError> {
        self.attempt(access, container_id, limit, true).await
    }

    /// Runs the handler as a probe.
    pub(crate) async fn probe(
        &self,
        access: &Access,
        container_id: &str,
        limit: Duration,
    ) -> Result<(), HandlerError> {
        self.attempt(access, container_id, limit, false).await
    }

    async fn attempt(
        &self,
        access: &Access,
        container_id: &str,
        limit: Duration,
        is_hook: bool,
    ) -> Result<(), HandlerError> {
        if let Action::Exec { command } = self {
            return match access.cri.exec(container_id, command.clone(), limit).await {
                Ok(output) if output.exit_code == 0 => Ok(()),
                Ok(output) => {
                    let text: String = output.output.trim_end().chars().take(BODY_BYTES_MAX).collect();
                    Err(Failed(if is_hook {
                        format!("command '{}' exited with {}: {text}", command.join(" "), output.exit_code)
                    } else {
                        text
                    }))
                }
                Err(error) if error.code == tonic::Code::DeadlineExceeded => Err(Failed(format!(
                    "command timed out: {command:?} timed out after {}s",
                    limit.as_secs()
                ))),
                Err(error) => Err(Unknown(error.to_string())),
            };
        }
        if let Action::Sleep(time) = self {
            // A sleep that is cut short by the timeout is not a failure.
            tokio::time::sleep(limit.min(*time)).await;
            return Ok(());
        }
        match tokio::time::timeout(limit, access.host.send_probe(self, container_id, is_hook)).await {
            Ok(result) => result,
            Err(_) => Err(Failed(match self {
                Action::Http { .. } => format!(
                    "Get {:?}: context deadline exceeded (Client.Timeout exceeded while awaiting headers)",
                    self.url()
                ),
                Action::Grpc { host, port, .. } => {
                    format!(
                        "timeout: failed to connect service \"{host}:{port}\" within {}s",
                        limit.as_secs()
                    )
                }
                _ => format!("dial tcp {}: i/o timeout", self.address()),
            })),
        }
    }

    /// Sends the request of an HTTP, TCP or gRPC handler.
    pub(crate) async fn over_network(&self, any_status: bool) -> Result<(), HandlerError> {
        match self {
            Action::Exec { .. } | Action::Sleep(_) => Ok(()),
            Action::Tcp { .. } => transport::connector::dial(&self.address())
                .await
                .map(drop)
                .map_err(|error| Failed(error.to_string())),
            Action::Http { .. } => self.get_following_redirects(any_status).await,
            Action::Grpc { service, .. } => {
                health(&self.address(), service).await.map_err(|error| Failed(format!("error: {error}")))
            }
        }
    }

    /// Sends the HTTP request and follows redirects to the same host.
    async fn get_following_redirects(&self, any_status: bool) -> Result<(), HandlerError> {
        let mut at = self.clone();
        for _ in 0..REDIRECTS_MAX {
            let Action::Http { path, tls, headers, .. } = &at else { break };
            let response = get(&at.address(), *tls, path, headers).await;
            let Reply { status, location, body } =
                response.map_err(|error| Failed(format!("Get {:?}: {error}", at.url())))?;
            match location.and_then(|location| at.redirected(&location)) {
                Some(next) if (300..400).contains(&status) => at = next,
                _ if any_status || (200..300).contains(&status) => return Ok(()),
                _ if (300..400).contains(&status) => return Err(HandlerError::Redirected(body)),
                _ => return Err(Failed(format!("HTTP probe failed with statuscode: {status}"))),
            }
        }
        Err(Failed(format!("Get {:?}: stopped after {REDIRECTS_MAX} redirects", self.url())))
    }

    /// Returns the request for a redirect target, or `None` if it is invalid or on another host.
    fn redirected(&self, location: &str) -> Option<Action> {
        let Action::Http { host, path, headers, .. } = self else { return None };
        let url = self.url();
        let is_path = location.starts_with('/') && !location.starts_with("//");
        let origin = if is_path { url.strip_suffix(path.as_str())? } else { "" };
        let to: http::Uri = format!("{origin}{location}").parse().ok()?;
        let tls = to.scheme_str()? == "https";
        let port = to.port_u16().unwrap_or(if tls { 443 } else { 80 });
        let path = to.path_and_query()?.to_string();
        let headers = headers.clone();
        (to.host()? == host).then(|| Action::Http { host: host.clone(), port, path, tls, headers })
    }

    fn address(&self) -> String {
        match self {
            Action::Http { host, port, .. }
            | Action::Tcp { host, port }
            | Action::Grpc { host, port, .. } => {
                format!("{host}:{port}")
            }
            Action::Exec { .. } | Action::Sleep(_) => String::new(),
        }
    }

    fn url(&self) -> String {
        match self {
            Action::Http { path, tls, .. } => {
                format!("{}://{}{path}", if *tls { "https" } else { "http" }, self.address())
            }
            _ => String::new(),
        }
    }
}

fn http(get: &HTTPGetAction, container: &Container, ip: &str, agent: &str) -> Result<Action, HandlerError> {
    let path = get.path.clone().filter(|path| !path.is_empty()).unwrap_or_else(|| "/".to_owned());
    let mut headers: Vec<(String, String)> =
        get.http_headers.iter().flatten().map(|header| (header.name.clone(), header.value.clone())).collect();
    if !headers.iter().any(|(name, _)| name.eq_ignore_ascii_case("user-agent")) {
        headers.push(("User-Agent".to_owned(), format!("{agent}/1.{}", client::version::KUBERNETES_MINOR)));
    }
    Ok(Action::Http {
        host: get.host.clone().filter(|host| !host.is_empty()).unwrap_or_else(|| ip.to_owned()),
        port: port(&get.port, container)?,
        path: if path.starts_with('/') { path } else { format!("/{path}") },
        tls: get.scheme.as_deref() == Some("HTTPS"),
        headers,
    })
}

/// Resolves a port number or a named container port.
fn port(port: &IntOrString, container: &Container) -> Result<u16, HandlerError> {
    let number = match port {
        IntOrString::Int(number) => *number,
        IntOrString::String(name) => {
            match container.ports.iter().flatten().find(|p| p.name.as_ref() == Some(name)) {
                Some(port) => port.container_port,
                None => name.parse().map_err(|_| {
                    Unknown(format!("couldn't find port: {name} in container {}", container.name))
                })?,
            }
        }
    };
    u16::try_from(number)
        .ok()
        .filter(|port| *port > 0)
        .ok_or_else(|| Unknown(format!("invalid port number: {number}")))
}

struct Reply {
    status: u16,
    location: Option<String>,
    /// Empty if it is too long.
    body: String,
}

async fn get(
    address: &str,
    is_https: bool,
    path: &str,
    headers: &[(String, String)],
) -> Result<Reply, BoxError> {
    let stream = if is_https {
        // As upstream, probes check availability, not identity.
        let tls = ClientTls { trust: Trust::Insecure, identity: None }.http1_config()?;
        Connector::new(Route::Cluster).with_tls(tls).connect(&format!("https://{address}").parse()?).await?
    } else {
        transport::connector::dial(address).await?
    };
    let mut request = http::Request::get(path).header("Accept", "*/*").header("Connection", "close");
    if !headers.iter().any(|(name, _)| name.eq_ignore_ascii_case("host")) {
        request = request.header("Host", address);
    }
    for (name, value) in headers {
        // Only a value given as bytes may contain characters outside ASCII.
        request = request.header(name, value.as_bytes());
    }
    let (head, body) =
        transport::client::send_over(stream, request.body(Body::default())?).await?.into_parts();
    let location = head.headers.get(http::header::LOCATION).and_then(|value| value.to_str().ok());
    // Drain the body so that the server does not see a reset. Exceeding the limit is not an error.
    let body = Body::new(body).read(BODY_BYTES_MAX).await.unwrap_or_default();
    let body = String::from_utf8_lossy(&body).into_owned();
    Ok(Reply { status: head.status.as_u16(), location: location.map(str::to_owned), body })
}

/// Calls `grpc.health.v1.Health/Check`. The request is a string and the response an enum, each in field 1,
/// which matches prost's encoding of a bare `String` and `u32`.
async fn health(address: &str, service: &str) -> Result<(), BoxError> {
    let endpoint = tonic::transport::Endpoint::from_shared(format!("http://{address}"))?;
    let channel = endpoint.initial_connection_window_size(GRPC_WINDOW_BYTES).connect().await?;
    let mut client = tonic::client::Grpc::new(channel).max_decoding_message_size(BODY_BYTES_MAX);
    client.ready().await?;
    let codec = tonic_prost::ProstCodec::<String, u32>::default();
    let path = http::uri::PathAndQuery::from_static("/grpc.health.v1.Health/Check");
    let response = client
        .unary(tonic::Request::new(service.to_owned()), path, codec)
        .await
        .map_err(|status| format!("health rpc probe failed: {}", status.message()))?;
    match response.into_inner() {
        1 => Ok(()),
        2 => Err("service unhealthy (responded with \"NOT_SERVING\")".into()),
        other => Err(format!("service unhealthy (responded with status {other})").into()),
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;
    use crate::test_support::without_runtime;

    const LIMIT: Duration = Duration::from_secs(10);

    #[test]
    fn exec_probe_expands_variables() -> serde_json::Result<()> {
        let container = serde_json::from_str(r#"{"name": "c", "env": [{"name": "PORT", "value": "80"}]}"#)?;
        let probe = serde_json::from_str(r#"{"exec": {"command": ["$(PORT)", "$(date)"]}}"#)?;
        let command = vec!["80".to_owned(), "$(date)".to_owned()];
        assert_eq!(Action::from_probe(&probe, &container, ""), Ok(Action::Exec { command }));
        let large = serde_json::json!({"name": "c", "env": [{"name": "PORT", "value": "8".repeat(100_000)}]});
        assert!(Action::from_probe(&probe, &serde_json::from_value(large)?, "").is_err());
        Ok(())
    }

    #[tokio::test]
    async fn hook_accepts_any_http_status() -> std::io::Result<()> {
        let server = TcpListener::bind("127.0.0.1:0").await?;
        let port = server.local_addr()?.port();
        let (host, path) = ("127.0.0.1".to_owned(), "/".to_owned());
        let headers = vec![("City".to_owned(), "Zürich".to_owned())];
        let get = Action::Http { host, port, path, tls: false, headers };
        let access = without_runtime();
        let respond_not_found = async || {
            let (mut stream, _) = server.accept().await?;
            let mut request = [0; 1024];
            let count = stream.read(&mut request).await?;
            assert!(request[..count].starts_with(b"GET / HTTP/1.1"));
            assert!(String::from_utf8_lossy(&request).contains(": Zürich\r\n"));
            stream.write_all(b"HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n").await
        };
        let (served, probed) = tokio::join!(respond_not_found(), get.probe(&access, "c", LIMIT));
        served?;
        assert_eq!(probed, Err(Failed("HTTP probe failed with statuscode: 404".to_owned())));
        let (served, hooked) = tokio::join!(respond_not_found(), get.run(&access, "c", LIMIT));
        served?;
        assert_eq!(hooked, Ok(()));
        let long = Action::Sleep(Duration::from_secs(3600));
        assert_eq!(long.run(&access, "c", Duration::from_millis(1)).await, Ok(()));
        Ok(())
    }

    #[tokio::test]
    async fn unreachable_runtime_is_a_probe_error_not_a_failure() {
        let exec = Action::Exec { command: vec!["true".to_owned()] };
        assert!(matches!(exec.probe(&without_runtime(), "c", LIMIT).await, Err(Unknown(_))));
    }

    #[test]
    fn redirects_are_followed_on_the_same_host() {
        let get = |port, path: &str, tls| Action::Http {
            host: "10.0.0.1".to_owned(),
            port,
            path: path.to_owned(),
            tls,
            headers: Vec::new(),
        };
        let check = |location: &str, expected: Option<Action>| {
            assert_eq!(get(8080, "/a?b=c", false).redirected(location), expected, "{location}");
        };
        check("/login?to=a", Some(get(8080, "/login?to=a", false)));
        check("http://10.0.0.1", Some(get(80, "/", false)));
        check("https://10.0.0.1:8443/a", Some(get(8443, "/a", true)));
        check("http://10.0.0.2:8080/a", None);
        check("//10.0.0.2/a", None);
        check("", None);
    }
}
