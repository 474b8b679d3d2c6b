//! The listener, the server, the connector and the client against each other, and through a proxy.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use http::Request;
use http_body_util::BodyExt;
use parking_lot::Mutex;
use rustls::pki_types::PrivateKeyDer;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_util::task::AbortOnDropHandle;

use crate::listener::{self, ConnectionLimits, Connections, Listener, Shutdown};
use crate::proxy::Proxies;
use crate::server::{Executor, HttpServer, UnreadResponses};
use crate::tls::{ClientTls, Trust};
use crate::{Body, BoxError, Client, Connector, Error, Route, Stream};

type TestResult<T = ()> = Result<T, BoxError>;

/// A name that only the proxies of these tests resolve.
const NAME: &str = "outside.invalid";
/// `user:p@ss`
const CREDENTIALS: &str = "Basic dXNlcjpwQHNz";

struct Running {
    address: SocketAddr,
    task: AbortOnDropHandle<()>,
}

async fn start(
    listener: Listener,
    shutdown: Shutdown,
    handler: impl Fn(Stream) -> futures::future::BoxFuture<'static, ()> + Send + Sync + 'static,
) -> TestResult<Running> {
    let (socket, address) = listener::bind("127.0.0.1:0".parse()?).await?;
    let serving = listener.serve(socket, shutdown, move |connection| handler(connection.stream));
    Ok(Running { address, task: AbortOnDropHandle::new(tokio::spawn(serving)) })
}

fn plaintext() -> Listener {
    Listener::new(None, Connections::new(ConnectionLimits::new(16)))
}

/// Returns a listener with a certificate for [`NAME`], and a client configuration that trusts it.
fn with_tls() -> TestResult<(Listener, ClientTls)> {
    let made = rcgen::generate_simple_self_signed([NAME.to_owned()])?;
    let key = PrivateKeyDer::Pkcs8(made.signing_key.serialize_der().into());
    let config =
        rustls::ServerConfig::builder_with_provider(rustls::crypto::aws_lc_rs::default_provider().into())
            .with_safe_default_protocol_versions()?
            .with_no_client_auth()
            .with_single_cert(vec![made.cert.der().clone()], key)?;
    let config = Arc::new(config);
    let listener = Listener { tls: Some(Arc::new(move || Arc::clone(&config))), ..plaintext() };
    Ok((listener, ClientTls { trust: Trust::Ca(made.cert.pem()), identity: None }))
}

/// Responds with the request's target and its `Proxy-Authorization`.
async fn echo_server(listener: Listener) -> TestResult<Running> {
    let serve = |stream: Stream| {
        HttpServer::http1().serve(stream, |request| {
            let text = format!("{} {:?}", request.uri(), request.headers().get("proxy-authorization"));
            std::future::ready(http::Response::new(Body::full(text))).boxed()
        })
    };
    start(listener, Shutdown::default(), serve).await
}

/// Starts a `CONNECT` proxy that requires [`CREDENTIALS`] and leads to `server`. Also returns its request lines.
async fn connect_proxy(server: SocketAddr) -> TestResult<(Running, Arc<Mutex<Vec<String>>>)> {
    let seen = Arc::new(Mutex::new(Vec::new()));
    let log = Arc::clone(&seen);
    let relay = move |mut client: Stream| {
        let log = Arc::clone(&log);
        let relayed = async move {
            let mut head = String::new();
            while !head.ends_with("\r\n\r\n") {
                head.push(client.read_u8().await?.into());
            }
            log.lock().extend(head.lines().next().map(str::to_owned));
            if !head.contains(CREDENTIALS) {
                return client.write_all(b"HTTP/1.1 407 Proxy Authentication Required\r\n\r\n").await;
            }
            client.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await?;
            tokio::io::copy_bidirectional(&mut client, &mut TcpStream::connect(server).await?).await.map(drop)
        };
        relayed.map(drop).boxed()
    };
    Ok((start(plaintext(), Shutdown::default(), relay).await?, seen))
}

fn proxies(variables: &[(&str, &str)]) -> Proxies {
    Proxies::from_variables(&|name| Some(variables.iter().find(|(own, _)| *own == name)?.1.to_owned()))
}

fn external(variable: &str, url: &str) -> Connector {
    Connector::new(Route::External(Arc::new(proxies(&[(variable, url)]))))
}

async fn get(connector: Connector, url: &str) -> Result<String, Error> {
    let request = Request::get(url).body(Body::default()).expect("a request");
    let response = Client::new(connector, &Client::options()).request(request).await?;
    let body = response.into_body().collect().await.expect("a body").to_bytes();
    Ok(String::from_utf8_lossy(&body).into_owned())
}

#[tokio::test]
async fn https_is_tunneled_and_the_server_never_sees_the_proxy_credentials() -> TestResult {
    let (listener, tls) = with_tls()?;
    let server = echo_server(listener).await?;
    let (proxy, seen) = connect_proxy(server.address).await?;
    let (url, tls) = (format!("https://{NAME}/a"), tls.http1_config()?);
    let through = |user: &str| external("HTTPS_PROXY", &format!("http://{user}@{}", proxy.address));
    assert_eq!(get(through("user:p%40ss").with_tls(tls.clone()), &url).await?, "/a None");
    assert_eq!(*seen.lock(), [format!("CONNECT {NAME}:443 HTTP/1.1")]);

    let rejected =
        get(through("user:wrong").with_tls(tls.clone()), &url).await.expect_err("a 407").to_string();
    assert!(rejected.contains("proxy authorization required") && !rejected.contains("wrong"), "{rejected}");
    let other_name = get(through("user:p%40ss").with_tls(tls.clone()), "https://other.invalid/").await;
    assert!(matches!(other_name, Err(Error::Tls(_))), "{other_name:?}");

    seen.lock().clear();
    let direct = format!("https://{}/b", server.address);
    assert_eq!(get(through("user:p%40ss").with_tls(tls).with_server_name(NAME), &direct).await?, "/b None");
    assert!(seen.lock().is_empty());
    Ok(())
}

#[tokio::test]
async fn http_is_sent_to_the_proxy_with_the_whole_url() -> TestResult {
    let proxy = echo_server(plaintext()).await?;
    let connector = external("http_proxy", &format!("user:p%40ss@{}", proxy.address));
    let url = format!("http://{NAME}:9000/bucket?list");
    assert_eq!(get(connector, &url).await?, format!("{url} Some({CREDENTIALS:?})"));
    Ok(())
}

#[tokio::test]
async fn socks_proxy_resolves_the_name() -> TestResult {
    let server = echo_server(plaintext()).await?;
    let relay = move |mut client: Stream| {
        let relayed = async move {
            client.read_exact(&mut [0; 3]).await?;
            client.write_all(&[5, 0]).await?;
            let mut request = [0; 5 + NAME.len() + 2];
            client.read_exact(&mut request).await?;
            assert!(request.ends_with(&[NAME.as_bytes(), &[0, 80]].concat()));
            client.write_all(&[5, 0, 0, 1, 0, 0, 0, 0, 0, 0]).await?;
            tokio::io::copy_bidirectional(&mut client, &mut TcpStream::connect(server.address).await?).await
        };
        relayed.map(drop).boxed()
    };
    let proxy = start(plaintext(), Shutdown::default(), relay).await?;
    let route = Route::External(Arc::new(Proxies::from_proxy_url(&format!("socks5://{}", proxy.address))));
    assert_eq!(get(Connector::new(route), &format!("http://{NAME}/a")).await?, "/a None");
    Ok(())
}

#[test]
fn no_proxy_is_matched_as_in_go() -> TestResult {
    for (no_proxy, url, is_proxied) in [
        ("", "https://a.example", true),
        ("", "https://localhost:6443", false),
        ("", "https://127.3.0.1", false),
        ("", "https://[::1]", false),
        ("*", "https://10.0.0.1", false),
        ("example", "https://example", false),
        ("b.test, EXAMPLE", "https://A.example", false),
        ("example", "https://anexample", true),
        (".example", "https://example", true),
        (".example", "https://a.example", false),
        ("*.example", "https://a.b.example", false),
        ("example:443", "https://a.example", false),
        ("example:443", "https://a.example:8443", true),
        ("10.0.0.0/8", "https://10.1.2.3", false),
        ("10.0.0.0/8", "https://11.1.2.3", true),
        ("10.0.0.1:6443", "https://10.0.0.1:6443", false),
        ("10.0.0.1:6443", "https://10.0.0.1", true),
        ("0.1", "https://10.0.0.1", true),
        ("fd00::/8", "https://[fd00::1]", false),
        ("fd00::1", "https://[fd00::1]:6443", false),
        ("[fd00::1]:443", "https://[fd00::1]:6443", true),
        ("", "http://a.example", false),
    ] {
        let variables = [("HTTPS_PROXY", ""), ("https_proxy", "proxy.test:3128"), ("no_proxy", no_proxy)];
        let selected = proxies(&variables).select(&url.parse()?)?;
        assert_eq!(selected.is_some(), is_proxied, "{url} with NO_PROXY={no_proxy}");
    }
    Ok(())
}

#[tokio::test]
async fn misconfiguration_fails_before_anything_is_sent() -> TestResult {
    let invalid = get(external("HTTPS_PROXY", "ftp://proxy.test"), "https://a.invalid").await;
    assert_eq!(invalid, Err(Error::ProxySetting("HTTPS_PROXY")));
    let secure = Connector::new(Route::Cluster).with_tls(with_tls()?.1.config()?);
    assert!(matches!(get(secure, "http://a.invalid").await, Err(Error::Url { .. })));
    Ok(())
}

#[tokio::test]
async fn silent_clients_are_closed() -> TestResult {
    let soon = Duration::from_millis(10);
    let http = HttpServer { first_request_timeout: Some(soon), ..HttpServer::new(Executor::Runtime) };
    for listener in [Listener { handshake_timeout: soon, ..with_tls()?.0 }, plaintext()] {
        let http = http.clone();
        let serve = move |stream: Stream| http.serve(stream, |_| std::future::pending().boxed());
        let server = start(listener, Shutdown::default(), serve).await?;
        assert_eq!(TcpStream::connect(server.address).await?.read(&mut [0]).await?, 0);
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_request_in_progress_survives_the_first_request_timeout_and_a_drain() -> TestResult {
    let (http, (near, far)) = (HttpServer::http1(), tokio::io::duplex(1024));
    let drain = http.drain.clone();
    let serving = http.serve(Box::new(far), move |_| {
        let drain = drain.clone();
        Box::pin(async move {
            tokio::time::sleep(Duration::from_secs(3600)).await;
            drain.cancel();
            tokio::time::sleep(Duration::from_secs(3600)).await;
            http::Response::new(Body::default())
        })
    });
    let ((), response) = tokio::join!(serving, crate::client::send_over(Box::new(near), Request::default()));
    assert!(response?.status().is_success());
    Ok(())
}

#[tokio::test]
async fn handlers_run_after_stop_and_until_abort() -> TestResult {
    let shutdown = Shutdown::default();
    let echo = |mut stream: Stream| {
        async move {
            while let Ok(byte) = stream.read_u8().await {
                stream.write_u8(byte).await.expect("a write");
            }
        }
        .boxed()
    };
    let server = start(plaintext(), shutdown.clone(), echo).await?;
    let mut client = TcpStream::connect(server.address).await?;
    for byte in [1, 2] {
        client.write_u8(byte).await?;
        assert_eq!(client.read_u8().await?, byte);
        shutdown.stop.cancel();
    }
    shutdown.abort.cancel();
    server.task.await?;
    assert_eq!(client.read(&mut [0]).await?, 0);
    Ok(())
}

#[tokio::test]
async fn only_the_connection_with_the_most_unread_responses_is_closed() -> TestResult {
    let http =
        HttpServer { unread: Some(UnreadResponses::new(1 << 20)), ..HttpServer::new(Executor::Runtime) };
    let serve = move |stream| {
        http.serve(stream, |_| std::future::ready(http::Response::new(Body::full(vec![0; 50_000]))).boxed())
    };
    let server = start(plaintext(), Shutdown::default(), serve).await?;
    let [slow, deaf] = [(); 2].map(|()| {
        let mut options = Client::options();
        options.http2_only(true).http2_initial_stream_window_size(8192);
        Client::new(Connector::new(Route::Cluster), &options)
    });
    let get = async |client: &Client| -> TestResult<Body> {
        let request = Request::get(format!("http://{}/", server.address)).body(Body::default())?;
        Ok(Body::new(client.request(request).await?.into_body()))
    };
    // In total, the slow client reads more than the limit.
    for _ in 0..5 {
        let (mut late, mut unread) = (Vec::new(), Vec::new());
        for _ in 0..6 {
            late.push(get(&slow).await?);
        }
        for _ in 0..20 {
            unread.extend(get(&deaf).await);
        }
        assert!(unread.remove(0).read(usize::MAX).await.is_err());
        for body in late {
            assert_eq!(body.read(50_000).await?.len(), 50_000);
        }
    }
    assert!(get(&slow).await?.read(49_999).await.is_err());
    Ok(())
}
