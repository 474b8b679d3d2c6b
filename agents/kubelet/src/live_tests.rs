//! Harness for integration tests that run a complete kubelet against a real containerd and an in-memory API
//! server, in a separate network namespace.
//!
//! The tests require root, containerd, runc and busybox. Without them, each test reports that it was skipped.

mod fake_api;
mod lifecycle;
mod memory_pressure;
mod offline;
mod pod_features;
mod pods;
mod port_forward_client;
mod reboot;
mod volumes;

use std::error::Error;
use std::future::Future;
use std::net::Ipv4Addr;
use std::panic::AssertUnwindSafe;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures::{FutureExt, SinkExt, StreamExt};
use network::{Links, Namespace};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::client::IntoClientRequest;
use tokio_util::sync::CancellationToken;

use crate::config::{Containerd, KubeletConfig, ManagedContainerd, ServerConfig};
use crate::containerd::{import, pause};
use crate::live_tests::fake_api::Api;
use crate::remote_runtime::RemoteRuntime;
use crate::test_support::report_skipped;

type Failure = Box<dyn Error + Send + Sync>;
type Outcome = Result<(), Failure>;

const NODE_IP: Ipv4Addr = Ipv4Addr::new(10, 99, 9, 1);
const IMAGE: &str = "test.invalid/busybox:1";
const POD: &str = "/api/v1/namespaces/default/pods/a";
const WAIT: Duration = Duration::from_secs(180);

fn can_run() -> bool {
    let root = nix::unistd::geteuid().is_root();
    let installed = ["/usr/bin/containerd", "/usr/sbin/runc", "/bin/busybox"];
    let installed = installed.iter().all(|program| Path::new(program).exists());
    if !(root && installed) {
        report_skipped("root, containerd, runc and busybox-static");
    }
    root && installed
}

/// A test CA with a serving certificate for the kubelet and a client certificate for the API server.
struct Certificates {
    ca: String,
    server: (String, String),
    client: (String, String),
}

impl Certificates {
    fn make() -> Result<Certificates, rcgen::Error> {
        let key = KeyPair::generate()?;
        let mut params = CertificateParams::new(Vec::<String>::new())?;
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let ca = params.self_signed(&key)?.pem();
        let issuer = Issuer::new(params, key);
        let leaf = |name: &str, addresses: Vec<String>| -> Result<(String, String), rcgen::Error> {
            let key = KeyPair::generate()?;
            let mut params = CertificateParams::new(addresses)?;
            params.distinguished_name.push(DnType::CommonName, name);
            Ok((params.signed_by(&key, &issuer)?.pem(), key.serialize_pem()))
        };
        Ok(Certificates {
            server: leaf("system:node:worker-1", vec![NODE_IP.to_string()])?,
            client: leaf("system:kube-apiserver", Vec::new())?,
            ca,
        })
    }

    async fn dial(&self) -> Result<tokio_rustls::client::TlsStream<TcpStream>, Failure> {
        let mut roots = rustls::RootCertStore::empty();
        roots.add(CertificateDer::from_pem_slice(self.ca.as_bytes())?)?;
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let config = rustls::ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_client_auth_cert(
                vec![CertificateDer::from_pem_slice(self.client.0.as_bytes())?],
                PrivateKeyDer::from_pem_slice(self.client.1.as_bytes())?,
            )?;
        let stream = TcpStream::connect((NODE_IP, 10250)).await?;
        let name = ServerName::try_from(NODE_IP.to_string())?;
        Ok(tokio_rustls::TlsConnector::from(Arc::new(config)).connect(name, stream).await?)
    }

    async fn get(&self, path: &str) -> Result<String, Failure> {
        let mut stream = self.dial().await?;
        let request = format!("GET {path} HTTP/1.1\r\nHost: kubelet\r\nConnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await?;
        let mut response = Vec::new();
        stream.read_to_end(&mut response).await?;
        Ok(String::from_utf8_lossy(&response).into_owned())
    }

    /// Runs a command, writes `stdin` to it, closes stdin, and returns the output and the exit status.
    async fn exec(&self, query: &str, stdin: &[u8]) -> Result<(String, Value), Failure> {
        self.session("exec", query, &[&[&[0], stdin].concat(), &[255, 0]], usize::MAX).await
    }

    /// Opens a WebSocket with the given subprotocol and reads it to the end.
    async fn read_websocket(&self, target: &str, protocol: &str) -> Result<String, Failure> {
        let mut request = format!("ws://kubelet/{target}").into_client_request()?;
        request.headers_mut().insert("Sec-WebSocket-Protocol", protocol.parse()?);
        let (mut socket, _) = tokio_tungstenite::client_async(request, self.dial().await?).await?;
        let mut received = Vec::new();
        while let Some(Message::Binary(data)) = socket.next().await.transpose()? {
            received.extend_from_slice(&data);
        }
        Ok(String::from_utf8_lossy(&received).into_owned())
    }

    /// Opens an exec or attach session, sends `messages`, and reads until it closes or `enough` bytes have
    /// arrived.
    async fn session(
        &self,
        verb: &str,
        query: &str,
        messages: &[&[u8]],
        enough: usize,
    ) -> Result<(String, Value), Failure> {
        let url = format!("ws://kubelet/{verb}/default/a/c?{query}");
        let mut request = url.into_client_request()?;
        request.headers_mut().insert("Sec-WebSocket-Protocol", "v5.channel.k8s.io".parse()?);
        let (mut socket, _) = tokio_tungstenite::client_async(request, self.dial().await?).await?;
        for message in messages {
            socket.send(Message::Binary(message.to_vec().into())).await?;
        }
        let mut output = Vec::new();
        let mut status = Value::Null;
        while output.len() < enough
            && let Some(message) = socket.next().await
        {
            match message? {
                Message::Binary(data) if data[0] == 1 => output.extend_from_slice(&data[1..]),
                Message::Binary(data) if data[0] == 3 => status = serde_json::from_slice(&data[1..])?,
                Message::Close(_) => break,
                _ => {}
            }
        }
        Ok((String::from_utf8_lossy(&output).into_owned(), status))
    }
}

fn config(dir: &Path, certificates: &Certificates, name: &str) -> KubeletConfig {
    let managed = ManagedContainerd::debian(dir.join("run"));
    let server = ServerConfig {
        port: 10250,
        certificate_pem: watch::channel([&*certificates.server.0, &certificates.server.1].concat()).1,
        client_ca_pem: tokio::sync::watch::channel(certificates.ca.clone()).1,
    };
    let root = dir.join("root");
    let mut config = KubeletConfig::new("worker-1", NODE_IP, root, Containerd::Managed(managed), server);
    config.cgroup_root = format!("/xebec-test-{}-{name}", std::process::id());
    // Keep the tests independent of the host's disk usage.
    config.eviction_hard = "memory.available<1Mi".to_owned();
    config.image_gc_high_percent = 100;
    config
}

/// Runs `work` in a new network namespace, on a dedicated thread whose children inherit the namespace.
fn in_namespace<F: Future<Output = Outcome>>(dir: &Path, work: impl FnOnce() -> F + Send) -> Outcome {
    let namespace = Namespace::create(&dir.join("netns"), "worker")?;
    let result = std::thread::scope(|scope| {
        let inside = || -> Outcome {
            namespace.enter()?;
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            runtime.block_on(async {
                let links = Links::open(None)?;
                links.up("lo").await?;
                links.add_address("lo", format!("{NODE_IP}/32").parse()?).await?;
                work().await
            })
        };
        // The thread inherits the test's name for skip reports and panic messages.
        let name = std::thread::current().name().unwrap_or_default().to_owned();
        let thread = std::thread::Builder::new().name(name).spawn_scoped(scope, inside)?;
        thread.join().expect("test thread does not panic")
    });
    namespace.delete()?;
    result
}

async fn eventually(what: &str, mut check: impl AsyncFnMut() -> bool) -> Outcome {
    let deadline = tokio::time::Instant::now() + WAIT;
    while !check().await {
        if tokio::time::Instant::now() > deadline {
            return Err(format!("timed out after {WAIT:?} waiting until {what}").into());
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    Ok(())
}

/// Runs `work` with a node configuration, then tears the node down and checks for leaks.
fn with_a_node(
    name: &str,
    work: impl AsyncFnOnce(&KubeletConfig, &Certificates, &CancellationToken) -> Outcome + Send,
) -> Outcome {
    if !can_run() {
        return Ok(());
    }
    let dir = tempfile::Builder::new().prefix("xk").tempdir()?;
    let certificates = Certificates::make()?;
    let mut config = config(dir.path(), &certificates, name);
    config.static_pods_dir = Some(dir.path().join("static"));
    in_namespace(dir.path(), || async {
        let stop = CancellationToken::new();
        // Catch panics so that a failed assertion does not skip the teardown.
        let outcome = AssertUnwindSafe(work(&config, &certificates, &stop)).catch_unwind().await;
        let result = outcome.unwrap_or_else(|_| Err("an assertion failed".into()));
        stop.cancel();
        // Let the kubelet's tasks stop before tearing down their resources.
        tokio::time::sleep(Duration::from_millis(if result.is_err() { 2000 } else { 0 })).await;
        if result.is_err() {
            let log = std::fs::read_to_string(config.containerd_root().join("containerd.log"))?;
            eprintln!("{log}");
        }
        crate::teardown(&config).await?;
        result
    })?;
    let mounts = std::fs::read_to_string("/proc/self/mountinfo")?;
    assert!(!mounts.contains(&*dir.path().to_string_lossy()), "leaked mounts: {mounts}");
    let cgroup = Path::new("/sys/fs/cgroup/memory").join(config.cgroup_root.trim_start_matches('/'));
    assert!(!cgroup.exists(), "leaked cgroups");
    Ok(())
}

/// Returns the Node's condition of the given type, or `Null` if it has none.
fn node_condition(api: &Api, kind: &str) -> Value {
    let node = api.get("/api/v1/nodes/worker-1").unwrap_or_default();
    let conditions = node["status"]["conditions"].as_array().cloned().unwrap_or_default();
    conditions.into_iter().find(|condition| condition["type"] == kind).unwrap_or_default()
}

/// Starts a kubelet, waits until its Node is ready, and imports the test image.
async fn ready_kubelet(
    config: &KubeletConfig,
    api: &Api,
    stop: CancellationToken,
) -> Result<(tokio::task::JoinHandle<Result<(), crate::KubeletError>>, RemoteRuntime), Failure> {
    let kubelet = tokio::spawn(crate::run(config.clone(), api.informers(), stop.clone()));
    let ready = async || node_condition(api, "Ready")["status"] == "True";
    if let Err(error) = eventually("the Node is ready", ready).await {
        stop.cancel();
        kubelet.await??;
        return Err(error);
    }
    let cri = RemoteRuntime::connect(&ManagedContainerd::debian(config_state(config)).socket()).await?;
    let busybox = std::fs::read("/bin/busybox")?;
    import::import(&cri, IMAGE, &pause::image_of("bin/busybox", &busybox, "amd64", "0")).await?;
    Ok((kubelet, cri))
}

fn config_state(config: &KubeletConfig) -> std::path::PathBuf {
    match &config.containerd {
        Containerd::Managed(managed) => managed.state_dir.clone(),
        Containerd::Endpoint(socket) => socket.clone(),
    }
}
