//! Workloads on built-in kinds. Each deletes what it creates, so that it can be repeated.

use std::cell::Cell;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use e2e::rounds;
use futures::future::try_join_all;
use futures::{StreamExt, stream};
use http::Method;
use http_body_util::{BodyExt, StreamBody};
use hyper::body::{Frame, Incoming};
use serde_json::{Value, json};
use tokio::time::sleep;

use super::client::{Body, Client, JSON, config_map, in_parallel, whole};
use super::{CONFIG_MAPS, SECRETS};

const LARGE_BYTES: usize = 900_000;
const PROTOBUF: &str = "application/vnd.kubernetes.protobuf";
const METADATA: &str = "application/json;as=PartialObjectMetadataList;v=v1;g=meta.k8s.io";
const TABLE: &str = "application/json;as=Table;v=v1;g=meta.k8s.io";
/// The streams that kube-apiserver allows on one connection, beyond which client-go opens another.
const STREAMS_PER_CONNECTION: usize = 100;
/// The pace of a slow reader: a link of 2 Mbit/s.
const SLOW_BYTES_PER_SECOND: f64 = 250_000.0;

/// Returns the number of large ConfigMaps. Together they exceed what the kernel buffers for a connection.
fn large_count() -> usize {
    rounds(24, 58)
}

pub(super) async fn prepare(admin: &Client) -> Result<()> {
    for number in 0..large_count() {
        admin.post(CONFIG_MAPS, &config_map("large", number, LARGE_BYTES)).await?;
    }
    admin.post(CONFIG_MAPS, &config_map("small", 0, 100)).await.map(drop)
}

/// Reads a body, slowly while `is_slow`, until it ends or `bytes_max` have been read. Returns how many were.
async fn read(mut body: Incoming, bytes_max: usize, is_slow: &Cell<bool>) -> Result<usize> {
    let mut bytes = 0;
    while bytes < bytes_max
        && let Some(frame) = body.frame().await
    {
        let length = frame.with_context(|| format!("after {bytes} bytes"))?.data_ref().map_or(0, Bytes::len);
        bytes += length;
        if is_slow.get() {
            sleep(Duration::from_secs_f64(length as f64 / SLOW_BYTES_PER_SECOND)).await;
        }
    }
    Ok(bytes)
}

/// Lists the ConfigMaps, and expects all of them.
async fn list(client: &Client, accept: &str, is_slow: &Cell<bool>) -> Result<()> {
    let body = client.open(Method::GET, CONFIG_MAPS, accept, Body::default()).await?;
    let bytes = read(body, usize::MAX, is_slow).await?;
    let bytes_per_item = if [METADATA, TABLE].contains(&accept) { 100 } else { LARGE_BYTES };
    ensure!(bytes > large_count() * bytes_per_item, "a list as {accept} has only {bytes} bytes");
    Ok(())
}

/// The workers of a controller that reconciles many objects at once.
pub(super) async fn small_requests(operator: &Client) -> Result<()> {
    let clients = [operator.multiplexed().await?, operator.multiplexed().await?];
    in_parallel(rounds(100, 200), async |number| {
        let (client, path) = (&clients[number % 2], format!("{CONFIG_MAPS}/reconciled-{number}"));
        client.post(CONFIG_MAPS, &config_map("reconciled", number, 1000)).await?;
        client.get(&path).await?;
        client.delete(&path).await.map(drop)
    })
    .await
}

/// Informers and users that list at the same time, in every encoding.
pub(super) async fn large_lists(operator: &Client) -> Result<()> {
    let clients = [operator.clone(), operator.multiplexed().await?];
    let encodings = [JSON, PROTOBUF, JSON, METADATA, TABLE];
    in_parallel(rounds(10, 20), async |number| {
        list(&clients[number % 2], encodings[number % encodings.len()], &Cell::new(false)).await
    })
    .await
}

/// A GitOps controller that applies many large objects, such as dashboards.
pub(super) async fn large_writes(operator: &Client) -> Result<()> {
    let clients = [operator.clone(), operator.multiplexed().await?];
    in_parallel(rounds(12, 32), async |number| {
        let (client, path) = (&clients[number % 2], format!("{CONFIG_MAPS}/applied-{number}"));
        client.post(CONFIG_MAPS, &config_map("applied", number, 400_000)).await?;
        client.send(Method::PUT, &path, whole(&config_map("applied", number, 500_000))).await?;
        let patched = client.send(Method::PATCH, &path, whole(&json!({"data": {"b": "patched"}}))).await?;
        ensure!(patched["data"]["a"].as_str().map(str::len) == Some(500_000), "the update was lost");
        client.delete(&path).await.map(drop)
    })
    .await
}

/// Stores a release as Helm does, in a Secret of nearly the largest size.
async fn install_release(client: &Client, name: &str) -> Result<()> {
    let mut secret = json!({
        "metadata": {"name": name, "labels": {"name": name, "owner": "helm", "status": "pending-install"}},
        "type": "helm.sh/release.v1",
        "data": {"release": BASE64_STANDARD.encode("x".repeat(1_000_000))},
    });
    client.post(SECRETS, &secret).await?;
    secret["metadata"]["labels"]["status"] = json!("deployed");
    client.send(Method::PUT, &format!("{SECRETS}/{name}"), whole(&secret)).await?;
    let history = client.get(&format!("{SECRETS}?labelSelector=owner%3Dhelm,name%3D{name}")).await?;
    ensure!(history["items"][0]["data"] == secret["data"], "the release {name} is not listed");
    client.delete(&format!("{SECRETS}/{name}")).await.map(drop)
}

pub(super) async fn helm_releases(operator: &Client) -> Result<()> {
    let client = operator.multiplexed().await?;
    in_parallel(rounds(6, 20), async |number| install_release(&client, &format!("release-{number}")).await)
        .await
}

/// Creates an object with a body of unannounced length, whose four pieces are `pause` apart.
async fn create_in_pieces(client: &Client, object: &Value, pause: Duration) -> Result<()> {
    let text = object.to_string();
    let pieces: Vec<Bytes> =
        text.as_bytes().chunks(text.len().div_ceil(4)).map(Bytes::copy_from_slice).collect();
    let frames = stream::iter(pieces).then(move |piece| async move {
        sleep(pause).await;
        Ok(Frame::data(piece))
    });
    let path = format!("{CONFIG_MAPS}?dryRun=All");
    client.send(Method::POST, &path, StreamBody::new(frames).boxed_unsync()).await.map(drop)
}

/// Clients that stream their bodies, which are in transit together as on a real link.
pub(super) async fn chunked_bodies(operator: &Client) -> Result<()> {
    let clients = [operator.clone(), operator.multiplexed().await?];
    in_parallel(rounds(40, 100), async |number| {
        let object = config_map("chunked", number, if number % 9 == 0 { LARGE_BYTES } else { 10 });
        create_in_pieces(&clients[number % 2], &object, Duration::from_millis(200)).await
    })
    .await
}

/// Reads `count` events of a watch, none of which may be an error.
async fn expect_events(mut watch: Incoming, count: usize) -> Result<()> {
    let (mut text, mut seen) = (Vec::new(), 0);
    while seen < count {
        let frame = watch.frame().await.with_context(|| format!("a watch ended after {seen} events"))??;
        let data = frame.into_data().unwrap_or_default();
        seen += data.iter().filter(|byte| **byte == b'\n').count();
        text.extend_from_slice(&data);
    }
    let text = String::from_utf8_lossy(&text);
    ensure!(!text.contains(r#""type":"ERROR""#), "a watch failed: {text:.500}");
    Ok(())
}

/// An operator with an informer for each of many kinds and namespaces.
pub(super) async fn watches(operator: &Client) -> Result<()> {
    const WRITES: usize = 5;
    let selected = format!("{CONFIG_MAPS}?labelSelector=workload%3Dwatched");
    let list = operator.get(&selected).await?;
    let version = list["metadata"]["resourceVersion"].as_str().context("a resourceVersion")?;
    let path = format!("{selected}&watch=1&resourceVersion={version}");
    let mut clients = vec![operator.clone()];
    for _ in 0..rounds(3, 8) {
        clients.push(operator.multiplexed().await?);
    }
    let mut open = Vec::new();
    for client in &clients {
        let batch =
            (0..STREAMS_PER_CONNECTION).map(|_| client.open(Method::GET, &path, JSON, Body::default()));
        open.extend(try_join_all(batch).await.with_context(|| format!("with {} watches open", open.len()))?);
    }
    let write = async {
        for number in 0..WRITES {
            operator.post(CONFIG_MAPS, &config_map("watched", number, 2000)).await?;
        }
        operator.delete(&selected).await
    };
    let receive = try_join_all(open.into_iter().map(|watch| expect_events(watch, 2 * WRITES)));
    futures::try_join!(write, receive).map(drop)
}

/// One account is behind a slow link. It is served in full, and so are the other accounts of its namespace.
pub(super) async fn slow_account(slow: &Client, neighbors: &[Client]) -> Result<()> {
    let is_slow = Cell::new(true);
    let clients = [slow.clone(), slow.clone(), slow.multiplexed().await?];
    let lists = in_parallel(clients.len(), async |number| list(&clients[number], JSON, &is_slow).await);
    let watch = async {
        let path = format!("{CONFIG_MAPS}?watch=1&labelSelector=workload%3Dlarge");
        let watch = slow.open(Method::GET, &path, JSON, Body::default()).await?;
        let initial_bytes = large_count() * LARGE_BYTES;
        let bytes = read(watch, initial_bytes, &is_slow).await?;
        ensure!(bytes >= initial_bytes, "a watch ended after {bytes} bytes");
        Ok(())
    };
    let object = config_map("uploaded", 0, LARGE_BYTES);
    let upload = create_in_pieces(slow, &object, Duration::from_secs(1));
    let others = async {
        // The slow requests fill their buffers first.
        sleep(Duration::from_secs(1)).await;
        let outcome = in_parallel(neighbors.len(), async |number| {
            let (client, is_slow) = (&neighbors[number], Cell::new(false));
            client.get(&format!("{CONFIG_MAPS}/small-0")).await?;
            list(client, [METADATA, JSON][number % 2], &is_slow).await?;
            install_release(client, &format!("neighbor-{number}")).await
        });
        let outcome = outcome.await;
        is_slow.set(false);
        outcome
    };
    let (lists, watch, upload, others): (_, Result<()>, _, _) = futures::join!(lists, watch, upload, others);
    others.context("the neighbors")?;
    lists.and(watch).and(upload).context("the slow account")
}
