//! Tests for the cluster DNS zone and the forwarder.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use client::ObjectKey;
use client::k8s_openapi::api::core::v1::Service;
use client::k8s_openapi::api::discovery::v1::EndpointSlice;
use hickory_proto::op::{Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::rdata::A;
use hickory_proto::rr::{Name, RData, Record, RecordType};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio_util::sync::CancellationToken;

use super::forward::{Forwarder, Origin, Transport, upstreams};
use super::records::{SRV_RECORDS_MAX, service_records};
use super::server::{Dns, TCP_CONNECTIONS_MAX};
use super::zone::{Lookup, RECORDS_MAX, Zone};

fn zone() -> Zone {
    let domain = Name::from_ascii("cluster.local.").expect("a name");
    let mut zone = Zone::new(domain, Ipv4Addr::new(10, 96, 0, 10));
    put(
        &mut zone,
        "web",
        json!({ "clusterIP": "10.96.1.1", "ports": [{ "name": "http", "port": 80 }] }),
        json!([]),
    );
    put(
        &mut zone,
        "db",
        json!({ "clusterIP": "None", "ports": [{ "name": "sql", "port": 5432 }] }),
        json!([
            { "addresses": ["10.244.1.2"], "hostname": "db-0" },
            { "addresses": ["10.244.1.3"] },
            { "addresses": ["10.244.1.4"], "conditions": { "ready": false } },
        ]),
    );
    put(&mut zone, "empty", json!({ "clusterIP": "None" }), json!([]));
    put(&mut zone, "far", json!({ "type": "ExternalName", "externalName": "example.org" }), json!([]));
    zone.set_complete();
    zone
}

fn put(zone: &mut Zone, name: &str, spec: Value, endpoints: Value) {
    let service: Service =
        serde_json::from_value(json!({ "metadata": { "name": name }, "spec": spec })).expect("a Service");
    let slice: EndpointSlice = serde_json::from_value(json!({
        "addressType": "IPv4", "endpoints": endpoints, "ports": [{ "name": "sql", "port": 15432 }],
    }))
    .expect("an EndpointSlice");
    zone.set(&ObjectKey::new("default", name), Some(service_records(&service, &[&slice])));
}

/// Returns the record data of a lookup, or one word that describes a negative result.
fn look_up(zone: &Zone, name: &str, kind: RecordType) -> Vec<String> {
    match zone.look_up(&Name::from_ascii(name).expect("a name"), kind) {
        Lookup::Records(records, _) => records.iter().map(|record| record.data.to_string()).collect(),
        Lookup::Alias(record, _) => vec![record.data.to_string()],
        Lookup::Empty => vec!["empty".to_owned()],
        Lookup::Missing => vec!["missing".to_owned()],
        Lookup::Unknown => vec!["unknown".to_owned()],
        Lookup::Outside => vec!["outside".to_owned()],
    }
}

#[test]
fn names_follow_the_service_discovery_specification() {
    let zone = zone();
    use RecordType::{A, AAAA, CNAME, PTR, SRV, TXT};
    for (name, kind, wanted) in [
        ("web.default.svc.cluster.local.", A, &["10.96.1.1"][..]),
        ("WEB.Default.svc.cluster.local.", A, &["10.96.1.1"]),
        ("web.default.svc.cluster.local.", AAAA, &["empty"]),
        ("default.svc.cluster.local.", A, &["empty"]),
        ("other.svc.cluster.local.", A, &["missing"]),
        ("nobody.default.svc.cluster.local.", A, &["missing"]),
        ("_http._tcp.web.default.svc.cluster.local.", SRV, &["0 100 80 web.default.svc.cluster.local."]),
        ("_http._udp.web.default.svc.cluster.local.", SRV, &["missing"]),
        ("db.default.svc.cluster.local.", A, &["10.244.1.2", "10.244.1.3"]),
        ("db-0.db.default.svc.cluster.local.", A, &["10.244.1.2"]),
        ("10-244-1-3.db.default.svc.cluster.local.", A, &["10.244.1.3"]),
        (
            "_sql._tcp.db.default.svc.cluster.local.",
            SRV,
            &[
                "0 50 15432 10-244-1-3.db.default.svc.cluster.local.",
                "0 50 15432 db-0.db.default.svc.cluster.local.",
            ],
        ),
        ("empty.default.svc.cluster.local.", A, &["missing"]),
        ("far.default.svc.cluster.local.", A, &["example.org."]),
        ("far.default.svc.cluster.local.", CNAME, &["example.org."]),
        ("1-2-3-4.default.pod.cluster.local.", A, &["1.2.3.4"]),
        ("x.default.pod.cluster.local.", A, &["missing"]),
        ("1.1.96.10.in-addr.arpa.", PTR, &["web.default.svc.cluster.local."]),
        ("2.1.244.10.in-addr.arpa.", PTR, &["db-0.db.default.svc.cluster.local."]),
        ("9.9.9.9.in-addr.arpa.", PTR, &["outside"]),
        ("dns-version.cluster.local.", TXT, &["1.1.0"]),
        ("example.org.", A, &["outside"]),
        ("a.b.c.cluster.local.", A, &["missing"]),
    ] {
        let mut found = look_up(&zone, name, kind);
        found.sort();
        assert_eq!(found, wanted, "{name} {kind}");
    }
}

#[test]
fn no_nxdomain_before_sync() {
    let zone = Zone::new(Name::from_ascii("cluster.local.").expect("a name"), Ipv4Addr::LOCALHOST);
    assert_eq!(look_up(&zone, "web.default.svc.cluster.local.", RecordType::A), ["unknown"]);
    assert_eq!(look_up(&zone, "example.org.", RecordType::A), ["outside"]);
}

#[test]
fn deleted_service_has_no_records() {
    let mut zone = zone();
    zone.set(&ObjectKey::new("default", "web"), None);
    assert_eq!(look_up(&zone, "web.default.svc.cluster.local.", RecordType::A), ["missing"]);
    assert_eq!(look_up(&zone, "1.1.96.10.in-addr.arpa.", RecordType::PTR), ["outside"]);
}

/// Starts an upstream that resolves every name to the same address.
async fn upstream() -> SocketAddr {
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.expect("a socket");
    let address = socket.local_addr().expect("an address");
    tokio::spawn(async move {
        let mut buffer = [0; 512];
        while let Ok((length, from)) = socket.recv_from(&mut buffer).await {
            let question = Message::from_vec(&buffer[..length]).expect("a question");
            let mut response = question.into_response();
            let name = response.queries[0].name().clone();
            response.add_answer(Record::from_rdata(name, 60, RData::A(A::new(192, 0, 2, 1))));
            let _ = socket.send_to(&response.to_vec().expect("a response"), from).await;
        }
    });
    address
}

async fn resolve(dns: &Dns, name: &Name, kind: RecordType) -> (ResponseCode, Vec<String>) {
    let mut question = Message::new(7, MessageType::Query, OpCode::Query);
    question.add_query(Query::query(name.clone(), kind));
    let raw = dns
        .respond(&question.to_vec().expect("a question"), local(Transport::Udp))
        .await
        .expect("a response");
    let response = Message::from_vec(&raw).expect("a message");
    assert_eq!(response.metadata.id, 7);
    let data = response.answers.iter().map(|record| record.data.to_string()).collect();
    (response.metadata.response_code, data)
}

#[tokio::test]
async fn external_names_are_forwarded() {
    let dns = Dns::new(zone(), Forwarder::new(vec![upstream().await]));
    let name = |text: &str| Name::from_ascii(text).expect("a name");
    let kind = RecordType::A;
    for (qname, code, data) in [
        ("example.org.", ResponseCode::NoError, &["192.0.2.1"][..]),
        ("far.default.svc.cluster.local.", ResponseCode::NoError, &["example.org.", "192.0.2.1"]),
        ("nobody.default.svc.cluster.local.", ResponseCode::NXDomain, &[]),
    ] {
        let data = data.iter().map(|text| (*text).to_owned()).collect();
        assert_eq!(resolve(&dns, &name(qname), kind).await, (code, data), "{qname}");
    }
}

#[tokio::test]
async fn host_entries_and_stub_domains_take_precedence() {
    let name = |text: &str| Name::from_ascii(text).expect("a name");
    let parse = |config| {
        super::overrides::Overrides::new(&config, &name("cluster.local."), &[[10, 96, 0, 10].into()])
    };
    let (stub, closed) = (upstream().await, SocketAddr::from(([127, 0, 0, 1], 1)));
    let config = crate::DnsOverrides {
        hosts: vec![("nas.corp.example".to_owned(), [192, 0, 2, 9].into())],
        stub_domains: vec![
            ("corp.example".to_owned(), stub),
            ("down.corp.example".to_owned(), closed),
            ("local".to_owned(), stub),
        ],
    };
    let dns = Dns::new(zone(), Forwarder::new(Vec::new())).with_overrides(parse(config).expect("valid"));
    for (qname, kind, code, data) in [
        ("NAS.corp.example.", RecordType::A, ResponseCode::NoError, &["192.0.2.9"][..]),
        ("nas.corp.example.", RecordType::AAAA, ResponseCode::NoError, &[]),
        ("git.corp.example.", RecordType::A, ResponseCode::NoError, &["192.0.2.1"]),
        ("git.down.corp.example.", RecordType::A, ResponseCode::ServFail, &[]),
        ("notcorp.example.", RecordType::A, ResponseCode::Refused, &[]),
        ("web.default.svc.cluster.local.", RecordType::A, ResponseCode::NoError, &["10.96.1.1"]),
    ] {
        let data = data.iter().map(|text| (*text).to_owned()).collect();
        assert_eq!(resolve(&dns, &name(qname), kind).await, (code, data), "{qname}");
    }
    for (domain, server) in [("svc.cluster.local", stub), ("corp.example", ([10, 96, 0, 10], 53).into())] {
        assert!(
            parse(crate::DnsOverrides { stub_domains: vec![(domain.to_owned(), server)], hosts: Vec::new() })
                .is_err()
        );
    }
}

fn local(transport: Transport) -> Origin {
    Origin { address: [127, 0, 0, 1].into(), transport }
}

#[tokio::test]
async fn busy_upstreams_do_not_block_cluster_names() {
    let forwarder = Forwarder::new(vec![upstream().await]);
    std::iter::from_fn(|| forwarder.take_slot(local(Transport::Udp).address)).for_each(std::mem::forget);
    assert!(forwarder.take_slot([127, 0, 0, 2].into()).is_some(), "another client is not affected");
    let dns = Dns::new(zone(), forwarder);
    let name = |text: &str| Name::from_ascii(text).expect("a name");
    let kind = RecordType::A;
    assert_eq!(resolve(&dns, &name("example.org."), kind).await.0, ResponseCode::ServFail);
    let own = resolve(&dns, &name("web.default.svc.cluster.local."), kind).await;
    assert_eq!(own, (ResponseCode::NoError, vec!["10.96.1.1".to_owned()]));
}

#[tokio::test]
async fn oversized_udp_response_is_truncated() {
    let mut zone = zone();
    let endpoints = (0..100).map(|last| json!({ "addresses": [format!("10.244.2.{last}")] }));
    put(&mut zone, "many", json!({ "clusterIP": "None" }), endpoints.collect());
    let dns = Dns::new(zone, Forwarder::new(Vec::new()));
    let name = Name::from_ascii("many.default.svc.cluster.local.").expect("a name");
    for (kind, over, least, cut) in [
        (RecordType::A, Transport::Udp, 25, true),
        (RecordType::SRV, Transport::Udp, 5, true),
        (RecordType::A, Transport::Tcp, 100, false),
    ] {
        let mut question = Message::new(7, MessageType::Query, OpCode::Query);
        question.add_query(Query::query(name.clone(), kind));
        let raw =
            dns.respond(&question.to_vec().expect("a question"), local(over)).await.expect("a response");
        let response = Message::from_vec(&raw).expect("a message");
        assert!(over == Transport::Tcp || raw.len() <= 512, "{} bytes", raw.len());
        assert!(response.answers.len() >= least, "{kind}: {} records", response.answers.len());
        assert_eq!(response.metadata.truncation, cut, "{kind}");
    }
}

#[tokio::test]
async fn looping_upstream_is_disabled() {
    let forwarder = Forwarder::new(vec![upstream().await]);
    let probe = forwarder.probes().pop().expect("a probe");
    let dns = Dns::new(zone(), forwarder);
    let outside = Name::from_ascii("example.org.").expect("a name");
    assert_eq!(resolve(&dns, &probe, RecordType::HINFO).await.0, ResponseCode::Refused);
    assert_eq!(resolve(&dns, &outside, RecordType::A).await.0, ResponseCode::Refused);
}

#[tokio::test]
async fn name_servers_may_arrive_late() {
    let dns = Dns::new(zone(), Forwarder::new(Vec::new()));
    let outside = Name::from_ascii("example.org.").expect("a name");
    assert_eq!(resolve(&dns, &outside, RecordType::A).await.0, ResponseCode::Refused);
    dns.forwarder.set_upstreams(vec![upstream().await]).await;
    assert_eq!(resolve(&dns, &outside, RecordType::A).await.0, ResponseCode::NoError);
}

#[test]
fn own_address_is_not_an_upstream() {
    let own = Ipv4Addr::new(169, 254, 20, 10);
    let other: SocketAddr = "192.0.2.1:53".parse().expect("an address");
    assert_eq!(upstreams(&[(own, 53).into(), other], None, &[own]), [other]);
}

#[test]
fn unnamed_port_has_an_srv_record() {
    let mut zone = zone();
    put(&mut zone, "one", json!({ "clusterIP": "10.96.1.2", "ports": [{ "port": 80 }] }), json!([]));
    let found = look_up(&zone, "one.default.svc.cluster.local.", RecordType::SRV);
    assert_eq!(found, ["0 100 80 one.default.svc.cluster.local."]);
}

#[tokio::test]
async fn unresponsive_upstream_is_tried_last() -> std::io::Result<()> {
    let silent = std::net::UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?;
    silent.set_nonblocking(true)?;
    let dns = Dns::new(zone(), Forwarder::new(vec![silent.local_addr()?, upstream().await]));
    let outside = Name::from_ascii("example.org.").expect("a name");
    for is_queried in [true, false] {
        assert_eq!(resolve(&dns, &outside, RecordType::A).await.0, ResponseCode::NoError);
        assert_eq!(silent.recv(&mut [0; 512]).is_ok(), is_queried);
    }
    Ok(())
}

#[tokio::test]
async fn new_tcp_connection_displaces_the_oldest() -> std::io::Result<()> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
    let address = listener.local_addr()?;
    let dns = Arc::new(Dns::new(zone(), Forwarder::new(Vec::new())));
    tokio::spawn(dns.serve_tcp(listener, CancellationToken::new()));
    let query = async |stream: &mut TcpStream| {
        stream.write_all(&[0, 2, 0, 7]).await?;
        let mut response = vec![0; stream.read_u16().await?.into()];
        stream.read_exact(&mut response).await
    };
    let mut open = Vec::new();
    for _ in 0..=TCP_CONNECTIONS_MAX {
        let mut stream = TcpStream::connect(address).await?;
        query(&mut stream).await?;
        open.push(stream);
    }
    assert!(query(&mut open[0]).await.is_err());
    query(&mut open[1]).await.map(drop)
}

#[tokio::test]
async fn oversized_query_is_rejected() {
    let dns = Dns::new(zone(), Forwarder::new(Vec::new()));
    for (padding, expected) in [(1400, ResponseCode::NXDomain), (60_000, ResponseCode::FormErr)] {
        let header = b"\0\x01\0\0\0\x01\0\0\0\0\0\x01";
        let question = b"\x06absent\x07cluster\x05local\0\0\x01\0\x01";
        let null_record = b"\0\0\x0a\0\x01\0\0\0\0";
        let query =
            [&header[..], question, null_record, &u16::to_be_bytes(padding), &vec![0; padding.into()]]
                .concat();
        let response = dns.respond(&query, local(Transport::Tcp)).await.expect("a response");
        assert_eq!(Message::from_vec(&response).expect("a message").metadata.response_code, expected);
    }
}

#[test]
fn name_server_may_have_a_comment_or_a_link() {
    let found = super::nameservers("nameserver 192.0.2.1 # router\nnameserver fe80::1%lo\n");
    let found: Vec<String> = found.iter().map(ToString::to_string).collect();
    assert_eq!(found, ["192.0.2.1:53", "[fe80::1%1]:53"]);
}

/// Returns the number of SRV records of a headless Service, and the sizes of the sections of an SRV lookup of its name.
fn headless_record_counts(endpoints: u32, ports: u16) -> [usize; 3] {
    let service = serde_json::from_value(json!({ "spec": { "clusterIP": "None" } })).expect("a Service");
    let endpoint = |number: u32| json!({ "addresses": [Ipv4Addr::from(0x0a00_0001 + number)] });
    let port = |number: u16| json!({ "name": format!("p{number}"), "port": number });
    let slice: EndpointSlice = serde_json::from_value(json!({
        "addressType": "IPv4",
        "endpoints": Value::from_iter((0..endpoints).map(endpoint)),
        "ports": Value::from_iter((1..=ports).map(port)),
    }))
    .expect("an EndpointSlice");
    // Each endpoint is listed twice, as while it moves between slices.
    let records = service_records(&service, &[&slice, &slice]);
    let stored = records.ports.values().map(Vec::len).sum();
    let mut zone = zone();
    zone.set(&ObjectKey::new("default", "wide"), Some(records));
    let name = Name::from_ascii("wide.default.svc.cluster.local.").expect("a name");
    let Lookup::Records(answers, additionals) = zone.look_up(&name, RecordType::SRV) else {
        panic!("no records")
    };
    [stored, answers.len(), additionals.len()]
}

#[test]
fn srv_records_are_bounded_but_complete_for_a_large_application() {
    assert_eq!(headless_record_counts(1000, 4), [4000, 4000, 1000]);
    assert_eq!(headless_record_counts(1000, 256), [SRV_RECORDS_MAX, RECORDS_MAX, SRV_RECORDS_MAX / 256]);
}
