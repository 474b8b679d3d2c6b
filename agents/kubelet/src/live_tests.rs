//! A whole kubelet against a real containerd, in a network namespace of its own, with an API server in
//! memory. Needs root and the containerd package; says so and passes without.

mod alone;
mod api;
mod forward;
mod kinds_of_pods;
mod pressure;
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
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::client::IntoClientRequest;
use tokio_util::sync::CancellationToken;

use crate::config::{Containerd, KubeletConfig, ManagedContainerd, ServerConfig};
use crate::containerd::{import, pause};
use crate::cri::Cri;
use crate::pods::cgroups::{self, Allowance};
use crate::pods::identity::cgroup_parent;
use api::Api;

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
        eprintln!("skipped: this needs root and the packages containerd and busybox-static");
    }
    root && installed
}

/// Certificates of one authority for the kubelet and for the API server.
struct Certificates {
    authority: String,
    server: (String, String),
    client: (String, String),
}

impl Certificates {
    fn make() -> Result<Certificates, rcgen::Error> {
        let key = KeyPair::generate()?;
        let mut params = CertificateParams::new(Vec::<String>::new())?;
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let authority = params.self_signed(&key)?.pem();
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
            authority,
        })
    }

    async fn dial(&self) -> Result<tokio_rustls::client::TlsStream<TcpStream>, Failure> {
        let mut roots = rustls::RootCertStore::empty();
        roots.add(CertificateDer::from_pem_slice(self.authority.as_bytes())?)?;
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
        let mut answer = Vec::new();
        stream.read_to_end(&mut answer).await?;
        Ok(String::from_utf8_lossy(&answer).into_owned())
    }

    /// Runs a command with `stdin`, closes stdin, and returns its output and how it ended.
    async fn exec(&self, query: &str, stdin: &[u8]) -> Result<(String, Value), Failure> {
        self.session("exec", query, &[&[&[0], stdin].concat(), &[255, 0]], usize::MAX).await
    }

    /// Everything that a WebSocket with this protocol brings until its end.
    async fn hear(&self, target: &str, protocol: &str) -> Result<String, Failure> {
        let mut request = format!("ws://kubelet/{target}").into_client_request()?;
        request.headers_mut().insert("Sec-WebSocket-Protocol", protocol.parse()?);
        let (mut socket, _) = tokio_tungstenite::client_async(request, self.dial().await?).await?;
        let mut heard = Vec::new();
        while let Some(Message::Binary(data)) = socket.next().await.transpose()? {
            heard.extend_from_slice(&data);
        }
        Ok(String::from_utf8_lossy(&heard).into_owned())
    }

    /// Opens a session, sends `messages`, and reads to its end or until there is enough output.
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

fn config(folder: &Path, certificates: &Certificates, name: &str) -> KubeletConfig {
    let managed = ManagedContainerd::debian(folder.join("run"));
    let server = ServerConfig {
        port: 10250,
        certificate_pem: watch::channel([&*certificates.server.0, &certificates.server.1].concat()).1,
        client_ca_pem: certificates.authority.clone(),
    };
    let root = folder.join("root");
    let mut config = KubeletConfig::new("worker-1", NODE_IP, root, Containerd::Managed(managed), server);
    config.cgroup_root = format!("/xebec-test-{}-{name}", std::process::id());
    // The machine's own disk is nothing that a test should stand on.
    config.eviction_hard = "memory.available<1Mi".to_owned();
    config.image_gc_high_percent = 100;
    config
}

/// Runs `work` on a thread that is in a fresh network namespace with everything it starts.
fn in_namespace<F: Future<Output = Outcome>>(folder: &Path, work: impl FnOnce() -> F + Send) -> Outcome {
    let namespace = Namespace::create(&folder.join("netns"), "worker")?;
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
        scope.spawn(inside).join().expect("the test's thread ends without panic")
    });
    namespace.delete()?;
    result
}

async fn eventually(what: &str, mut check: impl AsyncFnMut() -> bool) -> Outcome {
    let deadline = tokio::time::Instant::now() + WAIT;
    while !check().await {
        if tokio::time::Instant::now() > deadline {
            return Err(format!("not within {WAIT:?}: {what}").into());
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    Ok(())
}

fn pod() -> Value {
    let script = "echo hello $GREETING; cat /etc/c/k; trap 'echo bye; exit 7' TERM; \
                  while :; do echo tick; /bin/busybox sleep 0.1; done";
    json!({
        "metadata": { "name": "a", "namespace": "default", "uid": "u-1", "labels": { "app": "web" } },
        "spec": {
            "nodeName": "worker-1",
            "terminationGracePeriodSeconds": 5,
            "volumes": [
                { "name": "c", "configMap": { "name": "m" } },
                { "name": "t", "projected": { "sources": [
                    { "serviceAccountToken": { "path": "token" } },
                    { "downwardAPI": { "items": [{ "path": "labels", "fieldRef": { "fieldPath": "metadata.labels" } }] } },
                ] } },
            ],
            "containers": [{
                "name": "c",
                "image": IMAGE,
                "imagePullPolicy": "Never",
                "command": ["/bin/busybox", "sh", "-c", script.replace("cat ", "/bin/busybox cat ")],
                "env": [{ "name": "GREETING", "valueFrom": { "fieldRef": { "fieldPath": "status.podIP" } } }],
                "volumeMounts": [{ "name": "c", "mountPath": "/etc/c" }, { "name": "t", "mountPath": "/t" }],
                "readinessProbe": {
                    "exec": { "command": ["/bin/busybox", "true"] }, "periodSeconds": 1, "timeoutSeconds": 60,
                },
            }],
        },
    })
}

/// Runs `work` with what a kubelet needs, takes everything down and checks that nothing is left.
fn with_a_node(
    name: &str,
    work: impl AsyncFnOnce(&KubeletConfig, &Certificates, &CancellationToken) -> Outcome + Send,
) -> Outcome {
    if !can_run() {
        return Ok(());
    }
    let folder = tempfile::Builder::new().prefix("xk").tempdir()?;
    let certificates = Certificates::make()?;
    let mut config = config(folder.path(), &certificates, name);
    config.static_pods_dir = Some(folder.path().join("static"));
    in_namespace(folder.path(), || async {
        let stop = CancellationToken::new();
        // A failed assertion must not keep the machine from being cleaned.
        let lives = AssertUnwindSafe(work(&config, &certificates, &stop)).catch_unwind().await;
        let result = lives.unwrap_or_else(|_| Err("an assertion failed".into()));
        stop.cancel();
        // The kubelet's tasks end before what they use is taken from under them.
        tokio::time::sleep(Duration::from_millis(if result.is_err() { 2000 } else { 0 })).await;
        if result.is_err() {
            let log = std::fs::read_to_string(config.containerd_root().join("containerd.log"))?;
            eprintln!("{log}");
        }
        crate::teardown(&config).await?;
        result
    })?;
    let mounts = std::fs::read_to_string("/proc/self/mountinfo")?;
    assert!(!mounts.contains(&*folder.path().to_string_lossy()), "mounts are left: {mounts}");
    let cgroup = Path::new("/sys/fs/cgroup/memory").join(config.cgroup_root.trim_start_matches('/'));
    assert!(!cgroup.exists(), "cgroups are left");
    Ok(())
}

#[test]
fn a_pod_runs_is_asked_adopted_and_ended_and_nothing_is_left() -> Outcome {
    with_a_node("life", pod_lives)
}

/// Starts a kubelet and waits until its Node is ready and the image is there.
async fn ready_kubelet(
    config: &KubeletConfig,
    api: &Api,
    stop: CancellationToken,
) -> Result<(tokio::task::JoinHandle<Result<(), crate::KubeletError>>, Cri), Failure> {
    let kubelet = tokio::spawn(crate::run(config.clone(), api.informers(), stop.clone()));
    let ready = async || {
        let node = api.get("/api/v1/nodes/worker-1").unwrap_or_default();
        let conditions = node["status"]["conditions"].as_array().cloned().unwrap_or_default();
        conditions.iter().any(|condition| condition["type"] == "Ready" && condition["status"] == "True")
    };
    if let Err(error) = eventually("the Node is ready", ready).await {
        stop.cancel();
        kubelet.await??;
        return Err(error);
    }
    let cri = Cri::connect(&ManagedContainerd::debian(config_state(config)).socket()).await?;
    let busybox = std::fs::read("/bin/busybox")?;
    import::import(&cri, IMAGE, &pause::image_of("bin/busybox", &busybox, "amd64", "0")).await?;
    Ok((kubelet, cri))
}

async fn pod_lives(config: &KubeletConfig, certificates: &Certificates, end: &CancellationToken) -> Outcome {
    let api = Api::default();
    api.put(
        "/api/v1/namespaces/default/configmaps/m",
        json!({ "metadata": { "name": "m" }, "data": { "k": "one\n" } }),
    );
    let status = || api.get(POD).map(|pod| pod["status"].clone()).unwrap_or_default();
    let container = || status()["containerStatuses"][0].clone();

    // As a shim leaves it that outlived its pod.
    let abandoned = cgroup_parent(config, "BestEffort", "gone");
    cgroups::write(&format!("{abandoned}/container"), &Allowance::default())?;
    // As a kubelet leaves it that is killed before a pod has a sandbox.
    let folder = config.pod_folder("u-gone");
    std::fs::create_dir_all(folder.join("volumes"))?;
    let (kubelet, cri) = ready_kubelet(config, &api, end.child_token()).await?;
    eventually("no cgroup is abandoned", async || cgroups::folders(&abandoned).is_empty()).await?;
    eventually("no folder is abandoned", async || !folder.exists()).await?;

    api.put(POD, pod());
    eventually("the pod is ready", async || container()["ready"] == true).await?;
    assert_eq!(status()["phase"], "Running");
    let ip = status()["podIP"].as_str().unwrap_or_default().to_owned();
    assert!(ip.starts_with("10.98.8."), "{ip}");
    let id = container()["containerID"].clone();

    let greeting = format!("hello {ip}\none\n");
    let told = async || {
        let logs = certificates.get("/containerLogs/default/a/c").await;
        logs.is_ok_and(|logs| logs.contains(&greeting))
    };
    eventually("its log is told", told).await?;
    let busybox = "command=/bin/busybox&command=";
    let (output, ended) = certificates.exec(&format!("input=1&output=1&{busybox}cat"), b"piped").await?;
    assert_eq!((output.as_str(), &ended["status"]), ("piped", &json!("Success")), "{ended}");
    let (output, ended) = certificates
        .exec(&format!("output=1&{busybox}sh&command=-c&command=/bin/busybox+cat+/t/*;exit+3"), b"")
        .await?;
    assert_eq!(output, "app=\"web\"secret-token");
    assert_eq!(ended["details"]["causes"][0], json!({ "reason": "ExitCode", "message": "3" }));
    let echo = format!("exec/default/a/c?output=1&{busybox}echo&command=hi");
    assert_eq!(certificates.hear(&echo, "channel.k8s.io").await?, "\u{1}\u{1}hi\n");
    let log = certificates.hear("containerLogs/default/a/c?limitBytes=5", "binary.k8s.io").await?;
    assert_eq!(log, "hello");
    let (_, ended) = certificates.exec("output=1&command=nothing", b"").await?;
    assert_eq!(ended["reason"], "InternalError");

    // The size may come behind the command's start, and on a busy machine behind its end.
    let is_sized = async || {
        let size = "input=1&output=1&tty=1&command=/bin/busybox&command=sh&command=-c\
                    &command=/bin/busybox+sleep+0.3;/bin/busybox+stty+size";
        let told: &[&[u8]] = &[b"\x04{\"Width\":100,\"Height\":40}"];
        let shown = certificates.session("exec", size, told, 100).await;
        shown.is_ok_and(|(output, _)| output.trim() == "40 100")
    };
    eventually("a terminal has the size that it was given", is_sized).await?;
    let (output, _) = certificates.session("attach", "output=1", &[], 10).await?;
    assert!(output.contains("tick"), "{output}");

    // The kubelet dies. The next one finds containerd and the container running and lets them run.
    kubelet.abort();
    assert!(kubelet.await.is_err_and(|error| error.is_cancelled()));
    let stop = end.child_token();
    let kubelet = tokio::spawn(crate::run(config.clone(), api.informers(), stop.clone()));
    eventually("the kubelet answers again", async || certificates.get("/healthz").await.is_ok()).await?;
    api.put(
        "/api/v1/namespaces/default/configmaps/m",
        json!({ "metadata": { "name": "m" }, "data": { "k": "two\n" } }),
    );
    let changed = async || {
        let cat = format!("output=1&{busybox}cat&command=/etc/c/k");
        certificates.exec(&cat, b"").await.is_ok_and(|(output, _)| output == "two\n")
    };
    eventually("the volume follows its ConfigMap", changed).await?;
    assert_eq!((container()["containerID"].clone(), container()["ready"].clone()), (id, json!(true)));

    let mut ending = api.get(POD).unwrap_or_default();
    ending["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
    ending["metadata"]["deletionGracePeriodSeconds"] = json!(5);
    api.put(POD, ending);
    eventually("the pod is gone", async || api.get(POD).is_none()).await?;
    assert!(cri.sandboxes(&[]).await?.is_empty());
    assert!(!config.pod_folder("u-1").exists());
    for reason in ["Pulled", "Created", "Started", "Killing"] {
        eventually(reason, async || api.reasons().iter().any(|seen| seen == reason)).await?;
    }
    stop.cancel();
    kubelet.await??;
    Ok(())
}

fn config_state(config: &KubeletConfig) -> std::path::PathBuf {
    match &config.containerd {
        Containerd::Managed(managed) => managed.state_dir.clone(),
        Containerd::Endpoint(socket) => socket.clone(),
    }
}
