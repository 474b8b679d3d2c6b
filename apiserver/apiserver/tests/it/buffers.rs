//! What a client leaves unread is charged to its tenant, or stops the server from reading.

use std::sync::Arc;
use std::time::Duration;

use apiserver::{AuditPolicy, AuditSink};
use async_trait::async_trait;
use futures::{SinkExt, StreamExt};
use http::Method;
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt;
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::protocol::Role;
use transport::BoxError;

use crate::api::{Api, call, eventually, send_as};
use crate::node_proxy::{send_request, with_token};
use crate::overload::{small_share, tenant, with_limits};

const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";

async fn authorized_token(api: &Api) -> String {
    let token = with_token(api).await;
    eventually("the role has effect", async || {
        send_request(api, &token, CONFIG_MAPS, false).await.status() == 200
    })
    .await;
    token
}

#[tokio::test]
async fn a_websocket_watch_answers_pings_only_while_the_client_reads() -> Result<(), BoxError> {
    let api = Api::start().await;
    let token = authorized_token(&api).await;
    let response = send_request(&api, &token, &format!("{CONFIG_MAPS}?watch=1"), true).await;
    let connection = TokioIo::new(hyper::upgrade::on(response).await?);
    let mut socket = WebSocketStream::from_raw_socket(connection, Role::Client, None).await;
    for bytes in [1, 500_000] {
        socket.send(Message::Ping("ping".into())).await?;
        assert_eq!(socket.next().await.transpose()?, Some(Message::Pong("ping".into())));
        let map = json!({"metadata": {"generateName": "a"}, "data": {"a": "x".repeat(bytes)}});
        let created = api.post(CONFIG_MAPS, &map).await.expect(201);
        let Some(Message::Text(event)) = socket.next().await.transpose()? else { panic!("no event") };
        assert!(serde_json::from_str::<Value>(&event)?["object"] == created);
    }

    let pings = [&[0x89, 0xfd][..], &[0; 4 + 125]].concat().repeat(100);
    let mut sent = 0;
    while let Ok(written) = timeout(Duration::from_secs(1), socket.get_mut().write_all(&pings)).await {
        written?;
        sent += pings.len();
        // The kernel's buffers take several megabytes in each direction.
        assert!(sent < 100 << 20, "the server goes on reading");
    }
    Ok(())
}

#[tokio::test]
async fn an_upgraded_connection_is_charged_until_it_closes() -> Result<(), BoxError> {
    let api = Api::configured(|config| small_share(&mut config.limits)).await;
    let token = authorized_token(&api).await;
    let path = format!("{CONFIG_MAPS}?watch=1&padding={}", "x".repeat(50_000));
    let mut open = Vec::new();
    for _ in 0..6 {
        open.push(hyper::upgrade::on(send_request(&api, &token, &path, true).await).await?);
    }
    let mut further = Box::pin(async {
        let first = send_request(&api, &token, &path, true).await;
        (first, send_request(&api, &token, &path, true).await)
    });
    assert!(timeout(Duration::from_millis(500), &mut further).await.is_err());
    open.clear();
    assert_eq!(further.await.1.status(), 101);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn responses_are_compressed_only_while_their_tenant_has_memory_to_spare() {
    let api = with_limits(1, 150_000, small_share).await;
    let path = format!("{CONFIG_MAPS}/c0");
    let get = async |client| call(&client, Method::GET, &path, &[("accept-encoding", "gzip")], "").await;
    let mut unread = Vec::new();
    for _ in 0..40 {
        unread.push(get(tenant(&api, 0)).await);
    }
    assert!(unread.iter().all(|response| response.status() == 200));
    let compressed =
        unread.iter().filter(|response| response.headers().contains_key("content-encoding")).count();
    assert!((5..20).contains(&compressed), "{compressed}");
    assert_eq!(get(api.user("other")).await.headers()["content-encoding"], "gzip");
}

/// An audit log whose disk hangs until it is released.
struct SlowLog {
    policy: AuditPolicy,
    bodies: watch::Sender<usize>,
    is_released: watch::Sender<bool>,
}

#[async_trait]
impl AuditSink for SlowLog {
    async fn record(&self, event: Value) {
        self.bodies.send_modify(|count| *count += usize::from(event["requestObject"].is_object()));
        let _ = self.is_released.subscribe().wait_for(|is_released| *is_released).await;
    }

    fn policy(&self) -> Option<&AuditPolicy> {
        Some(&self.policy)
    }
}

#[tokio::test(start_paused = true)]
async fn bodies_that_wait_for_the_audit_log_hold_back_their_tenant() -> Result<(), BoxError> {
    let policy = "{apiVersion: audit.k8s.io/v1, kind: Policy, omitStages: [RequestReceived], rules: [{level: Request, users: [a]}]}";
    let log = Arc::new(SlowLog {
        policy: AuditPolicy::parse(policy)?,
        bodies: watch::Sender::new(0),
        is_released: watch::Sender::new(false),
    });
    let api = Api::configured(|config| {
        small_share(&mut config.limits);
        config.audit = Some(log.clone());
    })
    .await;
    let (user, body) = (api.user("a"), format!("{{{}}}", " ".repeat(500_000)));
    let path = "/apis/authentication.k8s.io/v1/selfsubjectreviews";
    let review = async |number: u64| {
        tokio::time::sleep(Duration::from_millis(1000 + 100 * number)).await;
        send_as(&user, Method::POST, path, &[("content-type", "application/json")], &body).await.code
    };
    let mut reviews = futures::future::join_all((0..40).map(review));
    assert!(timeout(Duration::from_secs(6), &mut reviews).await.is_err());
    let waiting = *log.bodies.borrow();
    assert!((10..30).contains(&waiting), "{waiting}");
    log.is_released.send_replace(true);
    assert_eq!(reviews.await, [201; 40]);
    assert_eq!(*log.bodies.borrow(), 40);
    Ok(())
}
