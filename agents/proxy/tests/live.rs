//! Runs the proxy in a network namespace on the real kernel, against a fake API server. Skipped without root.

#[path = "live/forgery.rs"]
mod forgery;
#[path = "live/policy.rs"]
mod policy;
mod support;

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use client::k8s_openapi::api::core::v1::Service;
use client::k8s_openapi::api::discovery::v1::EndpointSlice;
use hickory_proto::op::{Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::{Name, RecordType};
use libtest_mimic::{Arguments, Completion, Trial};
use network::{Links, sysctl};
use proxy::nft::Table;
use proxy::plan::{NodeContext, plan};
use proxy::ruleset::{Ruleset, diff};
use serde_json::{Value, json};
use support::api::FakeApi;
use support::cluster::{Cluster, HOST, NODE_1, Outcome, config};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, UdpSocket};

const SERVICES: &str = "/api/v1/services";
const SLICES: &str = "/apis/discovery.k8s.io/v1/endpointslices";
const PODS: &str = "/api/v1/pods";
const CLUSTER_IP: Ipv4Addr = Ipv4Addr::new(10, 96, 1, 1);
const A: Ipv4Addr = Ipv4Addr::new(10, 244, 1, 2);
const B: Ipv4Addr = Ipv4Addr::new(10, 244, 1, 3);
const C: Ipv4Addr = Ipv4Addr::new(10, 244, 2, 2);

fn main() -> std::process::ExitCode {
    // The proxy starts its responder from the running executable.
    if std::env::args().next().is_some_and(|program| program == "xebec-responder") {
        proxy::responder::run().expect("the responder");
        return std::process::ExitCode::SUCCESS;
    }
    let tests = vec![
        trial(
            "cluster_dns_outlives_the_proxy_and_leaves_port_53_free",
            cluster_dns_outlives_the_proxy_and_leaves_port_53_free,
        ),
        trial(
            "services_reach_their_endpoints_from_everywhere",
            services_reach_their_endpoints_from_everywhere,
        ),
        trial(
            "flushed_rules_are_restored_and_stale_udp_flows_are_reset",
            flushed_rules_are_restored_and_stale_udp_flows_are_reset,
        ),
        trial(
            "local_pods_reach_each_other_without_br_netfilter",
            local_pods_reach_each_other_without_br_netfilter,
        ),
        trial(
            "many_services_are_installed_at_once_and_changed_one_by_one",
            many_services_are_installed_at_once_and_changed_one_by_one,
        ),
        trial("ingress_policies_select_peers_and_ports", policy::ingress_policies_select_peers_and_ports),
        trial(
            "egress_policies_cover_services_and_the_node",
            policy::egress_policies_cover_services_and_the_node,
        ),
        trial(
            "isolation_precedes_a_pod_and_outlives_the_proxy",
            policy::isolation_precedes_a_pod_and_outlives_the_proxy,
        ),
        trial("forged_frames_do_not_leave_a_pod", forgery::forged_frames_do_not_leave_a_pod),
        trial("pods_cannot_reach_an_overlay_port", forgery::pods_cannot_reach_an_overlay_port),
        trial("masquerading_avoids_the_overlay_port", forgery::masquerading_avoids_the_overlay_port),
        trial("endpoints_get_equal_shares", endpoints_get_equal_shares),
        trial("session_affinity_survives_a_full_sync", session_affinity_survives_a_full_sync),
        trial("host_ports_reach_their_pod", host_ports_reach_their_pod),
        trial("cluster_dns_responds_over_udp_and_tcp", cluster_dns_responds_over_udp_and_tcp),
    ];
    libtest_mimic::run(&Arguments::from_args(), tests).exit_code()
}

fn trial(name: &str, test: impl AsyncFnOnce() -> Outcome + Send + 'static) -> Trial {
    Trial::ignorable_test(name, || {
        if !nix::unistd::geteuid().is_root() {
            return Ok(Completion::ignored_with("skipped: requires root"));
        }
        tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(test())?;
        Ok(Completion::Completed)
    })
}

fn service(extra: Value) -> Value {
    let mut service = json!({
        "metadata": { "namespace": "default", "name": "web" },
        "spec": {
            "clusterIP": CLUSTER_IP, "clusterIPs": [CLUSTER_IP], "type": "NodePort",
            "ports": [{ "name": "http", "port": 80, "nodePort": 30080, "protocol": "TCP" }],
        },
    });
    if let (Some(spec), Some(extra)) = (service["spec"].as_object_mut(), extra.as_object()) {
        spec.extend(extra.clone());
    }
    service
}

fn slice(endpoints: &[(Ipv4Addr, &str)]) -> Value {
    let endpoints: Vec<Value> =
        endpoints.iter().map(|(ip, node)| json!({ "addresses": [ip], "nodeName": node })).collect();
    json!({
        "metadata": {
            "namespace": "default", "name": "web-1", "labels": { "kubernetes.io/service-name": "web" },
        },
        "addressType": "IPv4",
        "ports": [{ "name": "http", "port": 8080, "protocol": "TCP" }],
        "endpoints": endpoints,
    })
}

async fn cluster(name: &str, api: &FakeApi, upstream: Vec<SocketAddr>) -> Outcome<Cluster> {
    let mut cluster = Cluster::new(name).await?;
    for pod in ["a", "b", "c"] {
        cluster.serve(pod, 8080).await?;
    }
    cluster.serve("host", 8080).await?;
    let api = api.clone();
    cluster.start_proxy(move || api.client(), upstream)?;
    Ok(cluster)
}

async fn services_reach_their_endpoints_from_everywhere() -> Outcome {
    let api = FakeApi::new();
    api.put(SERVICES, service(json!({})));
    api.put(SLICES, slice(&[(B, "node1")]));
    let mut cluster = cluster("services", &api, Vec::new()).await?;
    let (vip, node_port): (SocketAddr, SocketAddr) = ((CLUSTER_IP, 80).into(), (NODE_1, 30080).into());

    // A client on the same bridge is not masqueraded, and replies still pass through conntrack.
    cluster.expect("a", vip, &format!("b {A}")).await?;
    cluster.expect("node1", vip, "b 10.244.1.1").await?;
    cluster.expect("host", vip, "b 10.244.1.1").await?;
    cluster.expect("host", node_port, "b 10.244.1.1").await?;
    cluster.expect("a", (HOST, 8080).into(), &format!("host {NODE_1}")).await?;

    // Hairpin traffic is masqueraded.
    cluster.expect("b", vip, "b 10.244.1.1").await?;

    // With a remote endpoint, external clients are masqueraded so that replies return through this node.
    api.put(SLICES, slice(&[(C, "node2")]));
    cluster.expect("a", vip, &format!("c {A}")).await?;
    cluster.expect("host", vip, &format!("c {NODE_1}")).await?;
    cluster.expect("host", node_port, &format!("c {NODE_1}")).await?;

    // Traffic is balanced across both endpoints.
    api.put(SLICES, slice(&[(B, "node1"), (C, "node2")]));
    cluster.expect("a", vip, &format!("b {A}")).await?;
    cluster.expect("a", vip, &format!("c {A}")).await?;

    // A load balancer's address admits only the clients in its source ranges.
    let mut balanced = service(json!({ "loadBalancerSourceRanges": ["203.0.113.0/24", format!("{A}/32")] }));
    balanced["status"] = json!({ "loadBalancer": { "ingress": [{ "ip": "192.0.2.7" }] } });
    api.put(SERVICES, balanced);
    cluster.expect("a", ([192, 0, 2, 7], 80).into(), &format!("c {NODE_1}")).await?;
    cluster.expect_dropped("b", ([192, 0, 2, 7], 80).into()).await?;

    // Session affinity pins a client to one endpoint.
    api.put(SERVICES, service(json!({ "sessionAffinity": "ClientIP" })));
    let mut set = String::new();
    for _ in 0..1000 {
        set = cluster.nft()?;
        if set.contains("set affinity/") {
            break;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert!(set.contains("set affinity/"), "{set}");
    let first = cluster.request_with_retry("a", vip).await?;
    for _ in 0..10 {
        assert_eq!(cluster.request_with_retry("a", vip).await?, first);
    }
    api.put(SERVICES, service(json!({ "sessionAffinity": "ClientIP", "externalTrafficPolicy": "Local" })));
    // `externalTrafficPolicy: Local` uses only local endpoints and preserves the client IP.
    cluster.expect("host", node_port, &format!("b {HOST}")).await?;

    // The rules survive a proxy restart.
    cluster.stop_proxies()?;
    cluster.request_with_retry("a", vip).await?;
    let again = api.clone();
    cluster.start_proxy(move || again.client(), Vec::new())?;
    api.put(SERVICES, service(json!({})));
    api.put(SLICES, slice(&[]));
    cluster.expect("a", vip, "ConnectionRefused").await?;
    cluster.expect("node1", vip, "ConnectionRefused").await?;
    cluster.expect("host", node_port, "ConnectionRefused").await?;
    cluster.expect("a", (CLUSTER_IP, 81).into(), "ConnectionRefused").await?;

    cluster.stop_proxies()?;
    let node = cluster.ns("node1").clone();
    std::thread::spawn(move || {
        node.enter()?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(proxy::teardown(Ipv4Addr::new(169, 254, 20, 10)))?;
        Ok::<(), Box<dyn std::error::Error + Send + Sync>>(())
    })
    .join()
    .map_err(|_| "teardown panicked")??;
    assert_eq!(cluster.nft()?, "");
    let addresses = Links::open(Some(cluster.ns("node1")))?.addresses().await?;
    assert!(!addresses.iter().any(|known| known.subnet.address().is_link_local()), "{addresses:?}");
    Ok(())
}

async fn flushed_rules_are_restored_and_stale_udp_flows_are_reset() -> Outcome {
    let udp = |object: Value| -> Outcome<Value> {
        Ok(serde_json::from_str(&object.to_string().replace("TCP", "UDP"))?)
    };
    let api = FakeApi::new();
    api.put(SERVICES, udp(service(json!({})))?);
    api.put(SLICES, udp(slice(&[(B, "node1")]))?);
    let cluster = cluster("stale", &api, Vec::new()).await?;
    for (name, port) in [("b", 8080), ("c", 8080)] {
        cluster.serve_udp(name, port).await?;
    }
    let client = cluster.udp("a")?;
    let vip: SocketAddr = (CLUSTER_IP, 80).into();
    expect_udp_reply(&client, vip, "b").await?;
    // The conntrack entry of this socket must not stay pinned to the deleted endpoint.
    api.put(SLICES, udp(slice(&[(C, "node2")]))?);
    expect_udp_reply(&client, vip, "c").await?;

    cluster.flush_nft()?;
    expect_udp_reply(&client, vip, "c").await?;
    api.put(SLICES, udp(slice(&[(B, "node1")]))?);
    expect_udp_reply(&client, vip, "b").await
}

async fn expect_udp_reply(client: &UdpSocket, to: SocketAddr, wanted: &str) -> Outcome {
    let mut last = String::new();
    for _ in 0..600 {
        client.send_to(b"who?", to).await?;
        let mut buffer = [0; 64];
        let received = tokio::time::timeout(Duration::from_millis(50), client.recv_from(&mut buffer));
        if let Ok(Ok((length, from))) = received.await {
            last = String::from_utf8_lossy(&buffer[..length]).into_owned();
            if last == wanted && from == to {
                return Ok(());
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
    Err(format!("{to}: expected {wanted}, got {last:?}").into())
}

async fn local_pods_reach_each_other_without_br_netfilter() -> Outcome {
    let mut cluster = Cluster::new("bridge").await?;
    cluster.serve("b", 8080).await?;
    let node = cluster.ns("node1").clone();
    if sysctl::set(Some(&node), "net.bridge.bridge-nf-call-iptables", "0").is_err() {
        eprintln!("this kernel has no br_netfilter, which is the condition under test");
    }
    let context =
        NodeContext { bridged_pods: Some("10.244.1.0/24".parse()?), ..NodeContext::new(config(Vec::new())?) };
    let service: Service = serde_json::from_value(service(json!({})))?;
    let slice: EndpointSlice = serde_json::from_value(slice(&[(B, "node1")]))?;
    let ruleset = plan([&service], &[&slice], [], &context);
    node.run(|| Table::open()?.replace(&ruleset))??;
    cluster.expect("a", (CLUSTER_IP, 80).into(), "b 10.244.1.1").await?;
    cluster.stop_proxies()
}

async fn many_services_are_installed_at_once_and_changed_one_by_one() -> Outcome {
    const SERVICES: u8 = 200;
    const ENDPOINTS: u8 = 10;
    let cluster = Cluster::new("many").await?;
    let context = NodeContext::new(config(Vec::new())?);
    let planned = |endpoints_of_first: u8| -> Outcome<Ruleset> {
        let (mut services, mut slices): (Vec<Service>, Vec<EndpointSlice>) = (Vec::new(), Vec::new());
        for number in 0..SERVICES {
            let count = if number == 0 { endpoints_of_first } else { ENDPOINTS };
            let endpoints: Vec<(Ipv4Addr, &str)> =
                (0..count).map(|last| (Ipv4Addr::new(10, 244, number, last), "node1")).collect();
            let (mut service, mut slice) = (service(json!({})), slice(&endpoints));
            service["metadata"]["name"] = json!(format!("web-{number}"));
            service["spec"]["clusterIP"] = json!(Ipv4Addr::new(10, 96, 2, number));
            service["spec"]["clusterIPs"] = json!([Ipv4Addr::new(10, 96, 2, number)]);
            service["spec"]["ports"][0]["nodePort"] = json!(30_000 + u32::from(number));
            slice["metadata"]["labels"]["kubernetes.io/service-name"] = json!(format!("web-{number}"));
            services.push(serde_json::from_value(service)?);
            slices.push(serde_json::from_value(slice)?);
        }
        let slices: Vec<&EndpointSlice> = slices.iter().collect();
        Ok(plan(&services, &slices, [], &context))
    };
    let (old, new) = (planned(ENDPOINTS)?, planned(ENDPOINTS - 1)?);
    let changes = diff(&old, &new);
    assert!(changes.len() < 20, "{changes:#?}");
    cluster.ns("node1").run(|| {
        let table = Table::open()?;
        table.replace(&old)?;
        table.apply(&changes)
    })??;
    let listed = cluster.nft()?;
    // Each Service has a cluster IP and a node port. The DNS server has the remaining TCP frontend.
    let endpoints = listed.matches(" : 10.244.").count();
    assert_eq!(endpoints, 2 * (usize::from(SERVICES) * usize::from(ENDPOINTS) - 1));
    assert_eq!(listed.matches(". tcp . ").count(), endpoints + 2 * usize::from(SERVICES) + 1, "{listed}");
    Ok(())
}

/// A Service grows beyond what the shared maps hold, and shrinks again. Its endpoints are addresses of the node.
async fn endpoints_get_equal_shares() -> Outcome {
    /// Half of this is ten standard deviations.
    const SHARE: usize = 400;
    let cluster = Cluster::new("shares").await?;
    let node = cluster.ns("node1");
    let context = NodeContext::new(config(Vec::new())?);
    let service: Service = serde_json::from_value(service(json!({})))?;
    let endpoints: Vec<_> = (1..=17).map(|last| (Ipv4Addr::new(198, 18, 0, last), "node1")).collect();
    Links::open(Some(node))?.add_address("lo", "198.18.0.1/24".parse()?).await?;
    let listener = node.run(|| std::net::TcpListener::bind("0.0.0.0:8080"))??;
    let table = node.run(Table::open)??;
    let mut installed = Ruleset::default();
    table.replace(&installed)?;
    for count in [16, 17, 3] {
        let slice: EndpointSlice = serde_json::from_value(slice(&endpoints[..count]))?;
        let wanted = plan([&service], &[&slice], [], &context);
        table.apply(&diff(&installed, &wanted))?;
        installed = wanted;
        cluster.nft()?;
        let mut shares: BTreeMap<SocketAddr, usize> = BTreeMap::new();
        node.run(|| {
            for _ in 0..count * SHARE {
                let client = std::net::TcpStream::connect((CLUSTER_IP, 80))?;
                // A reset frees the client's port at once.
                socket2::SockRef::from(&client).set_linger(Some(Duration::ZERO))?;
                let (server, _) = listener.accept()?;
                *shares.entry(server.local_addr()?).or_default() += 1;
                drop(client);
            }
            Ok::<(), std::io::Error>(())
        })??;
        assert_eq!(shares.len(), count, "{shares:?}");
        assert!(shares.values().all(|share| share.abs_diff(SHARE) < SHARE / 2), "{shares:?}");
    }
    Ok(())
}

/// A worker replaces its table at every start.
async fn session_affinity_survives_a_full_sync() -> Outcome {
    let cluster = Cluster::new("affinity").await?;
    cluster.serve("b", 8080).await?;
    cluster.serve("c", 8080).await?;
    let service: Service = serde_json::from_value(service(json!({ "sessionAffinity": "ClientIP" })))?;
    let slice: EndpointSlice = serde_json::from_value(slice(&[(B, "node1"), (C, "node2")]))?;
    let ruleset = plan([&service], &[&slice], [], &NodeContext::new(config(Vec::new())?));
    let table = cluster.ns("node1").run(Table::open)??;
    let mut replies = Vec::new();
    for _ in 0..12 {
        table.replace(&ruleset)?;
        replies.push(cluster.request_with_retry("host", (CLUSTER_IP, 80).into()).await?);
    }
    assert!(replies.iter().all(|reply| *reply == replies[0]), "{replies:?}");
    table.replace(&ruleset)?;
    assert!(cluster.nft()?.contains(&format!("{HOST} expires")), "{}", cluster.nft()?);
    Ok(())
}

async fn host_ports_reach_their_pod() -> Outcome {
    let api = FakeApi::new();
    api.put(
        PODS,
        json!({
            "metadata": { "namespace": "default", "name": "b" },
            "spec": {
                "nodeName": "node1",
                "containers": [{ "name": "c", "ports": [
                    { "containerPort": 8080, "hostPort": 9000 },
                    { "containerPort": 8080, "hostPort": 9000, "hostIP": "127.0.0.1" },
                ] }],
            },
            "status": { "phase": "Running", "podIP": B },
        }),
    );
    let cluster = cluster("hostports", &api, Vec::new()).await?;
    cluster.expect("host", (NODE_1, 9000).into(), &format!("b {HOST}")).await?;
    cluster.expect("a", (NODE_1, 9000).into(), &format!("b {A}")).await?;

    let socket = cluster.ns("node1").run(TcpSocket::new_v4)??;
    socket.bind((NODE_1, 0).into())?;
    let connecting = socket.connect((Ipv4Addr::LOCALHOST, 9000).into());
    let mut reply = String::new();
    tokio::time::timeout(Duration::from_secs(30), connecting).await??.read_to_string(&mut reply).await?;
    assert_eq!(reply, format!("b {NODE_1}"));
    Ok(())
}

async fn cluster_dns_responds_over_udp_and_tcp() -> Outcome {
    let api = FakeApi::new();
    api.put(SERVICES, service(json!({})));
    let cluster = cluster("dns", &api, Vec::new()).await?;
    let dns: SocketAddr = (Ipv4Addr::new(10, 96, 0, 10), 53).into();
    let mut question = Message::new(7, MessageType::Query, OpCode::Query);
    question.add_query(Query::query(Name::from_ascii("web.default.svc.cluster.local.")?, RecordType::A));
    let question = question.to_vec()?;

    // Query the cluster DNS address from a pod, from the node and from an external host.
    for from in ["a", "node1", "host"] {
        let socket = cluster.udp(from)?;
        let mut response = None;
        for _ in 0..300 {
            socket.send_to(&question, dns).await?;
            let mut buffer = vec![0; 512];
            let received = tokio::time::timeout(Duration::from_millis(100), socket.recv_from(&mut buffer));
            if let Ok(Ok((length, _))) = received.await {
                let message = Message::from_vec(&buffer[..length])?;
                if message.metadata.response_code == ResponseCode::NoError {
                    response = Some(message);
                    break;
                }
            }
        }
        let response = response.ok_or_else(|| format!("no UDP response for {from}\n"))?;
        assert_eq!(response.answers.len(), 1, "{response:?}");
        assert_eq!(response.answers[0].data.ip_addr(), Some(CLUSTER_IP.into()));
    }

    let mut stream = cluster.ns("a").connect(dns).await?;
    let length = u16::try_from(question.len())?;
    stream.write_all(&[&length.to_be_bytes(), question.as_slice()].concat()).await?;
    let length = stream.read_u16().await?;
    let mut response = vec![0; usize::from(length)];
    stream.read_exact(&mut response).await?;
    assert_eq!(Message::from_vec(&response)?.answers.len(), 1);
    Ok(())
}

/// Sends one query for the Service `web` from a pod, and returns the code of the response.
async fn look_up(cluster: &Cluster, wait: Duration) -> Outcome<ResponseCode> {
    let mut question = Message::new(7, MessageType::Query, OpCode::Query);
    question.add_query(Query::query(Name::from_ascii("web.default.svc.cluster.local.")?, RecordType::A));
    let (socket, mut buffer) = (cluster.udp("a")?, vec![0; 512]);
    socket.send_to(&question.to_vec()?, (Ipv4Addr::new(10, 96, 0, 10), 53)).await?;
    let length = tokio::time::timeout(wait, socket.recv(&mut buffer)).await??;
    Ok(Message::from_vec(&buffer[..length])?.metadata.response_code)
}

async fn wait_for_code(cluster: &Cluster, expected: ResponseCode) -> Outcome {
    let polling = async {
        while look_up(cluster, Duration::from_millis(500)).await.ok() != Some(expected) {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    Ok(tokio::time::timeout(Duration::from_secs(60), polling).await?)
}

async fn cluster_dns_outlives_the_proxy_and_leaves_port_53_free() -> Outcome {
    let api = FakeApi::new();
    api.put(SERVICES, service(json!({})));
    let mut cluster = cluster("responder", &api, Vec::new()).await?;
    wait_for_code(&cluster, ResponseCode::NoError).await?;
    let _udp = cluster.ns("node1").run(|| std::net::UdpSocket::bind("0.0.0.0:53"))??;
    let _tcp = cluster.ns("node1").run(|| std::net::TcpListener::bind("0.0.0.0:53"))??;

    // A responder that crashes is replaced, and gets all records again.
    cluster.kill_responders()?;
    wait_for_code(&cluster, ResponseCode::NoError).await?;

    cluster.stop_proxies()?;
    api.delete(SERVICES, "web");
    assert_eq!(look_up(&cluster, Duration::from_secs(60)).await?, ResponseCode::NoError);

    // The kernel spreads queries over all responders, so a long run of new answers shows that the old one has retired.
    cluster.start_proxy(move || api.client(), Vec::new())?;
    let retired = async {
        let mut run = 0;
        while run < 50 {
            let code = look_up(&cluster, Duration::from_millis(500)).await.ok();
            assert_ne!(code, Some(ResponseCode::ServFail), "a responder served before it had the records");
            run = if code == Some(ResponseCode::NXDomain) { run + 1 } else { 0 };
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    Ok(tokio::time::timeout(Duration::from_secs(60), retired).await?)
}
