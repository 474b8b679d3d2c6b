//! Tests for the cluster DNS zone and the forwarder.

use std::net::{Ipv4Addr, SocketAddr};

use client::ObjectKey;
use client::k8s_openapi::api::core::v1::Service;
use client::k8s_openapi::api::discovery::v1::EndpointSlice;
use hickory_proto::op::{Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::rdata::A;
use hickory_proto::rr::{Name, RData, Record, RecordType};
use serde_json::{Value, json};

use tokio::net::UdpSocket;

use super::forward::{Forwarder, Transport, upstreams};
use super::records::service_records;
use super::server::Dns;
use super::zone::{Found, Zone};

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
fn ask(zone: &Zone, name: &str, kind: RecordType) -> Vec<String> {
    match zone.look_up(&Name::from_ascii(name).expect("a name"), kind) {
        Found::Records(records, _) => records.iter().map(|record| record.data.to_string()).collect(),
        Found::Alias(record, _) => vec![record.data.to_string()],
        Found::Empty => vec!["empty".to_owned()],
        Found::Missing => vec!["missing".to_owned()],
        Found::Unknown => vec!["unknown".to_owned()],
        Found::Outside => vec!["outside".to_owned()],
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
        let mut found = ask(&zone, name, kind);
        found.sort();
        assert_eq!(found, wanted, "{name} {kind}");
    }
}

#[test]
fn before_everything_is_known_nothing_is_denied() {
    let zone = Zone::new(Name::from_ascii("cluster.local.").expect("a name"), Ipv4Addr::LOCALHOST);
    assert_eq!(ask(&zone, "web.default.svc.cluster.local.", RecordType::A), ["unknown"]);
    assert_eq!(ask(&zone, "example.org.", RecordType::A), ["outside"]);
}

#[test]
fn what_is_gone_has_no_name_left() {
    let mut zone = zone();
    zone.set(&ObjectKey::new("default", "web"), None);
    assert_eq!(ask(&zone, "web.default.svc.cluster.local.", RecordType::A), ["missing"]);
    assert_eq!(ask(&zone, "1.1.96.10.in-addr.arpa.", RecordType::PTR), ["outside"]);
}

/// Starts an upstream that resolves every name to the same address.
async fn upstream() -> SocketAddr {
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.expect("a socket");
    let address = socket.local_addr().expect("an address");
    tokio::spawn(async move {
        let mut buffer = [0; 512];
        while let Ok((length, from)) = socket.recv_from(&mut buffer).await {
            let question = Message::from_vec(&buffer[..length]).expect("a question");
            let mut answer = question.into_response();
            let name = answer.queries[0].name().clone();
            answer.add_answer(Record::from_rdata(name, 60, RData::A(A::new(192, 0, 2, 1))));
            let _ = socket.send_to(&answer.to_vec().expect("an answer"), from).await;
        }
    });
    address
}

async fn resolve(dns: &Dns, name: &Name, kind: RecordType) -> (ResponseCode, Vec<String>) {
    let mut question = Message::new(7, MessageType::Query, OpCode::Query);
    question.add_query(Query::query(name.clone(), kind));
    let raw = dns.answer(&question.to_vec().expect("a question"), Transport::Udp).await.expect("an answer");
    let answer = Message::from_vec(&raw).expect("a message");
    assert_eq!(answer.metadata.id, 7);
    let data = answer.answers.iter().map(|record| record.data.to_string()).collect();
    (answer.metadata.response_code, data)
}

#[tokio::test]
async fn other_names_are_asked_upstream() {
    let dns = Dns::new(zone(), Forwarder::new(vec![upstream().await]));
    let name = |text: &str| Name::from_ascii(text).expect("a name");
    let kind = RecordType::A;
    for (asked, code, data) in [
        ("example.org.", ResponseCode::NoError, &["192.0.2.1"][..]),
        ("far.default.svc.cluster.local.", ResponseCode::NoError, &["example.org.", "192.0.2.1"]),
        ("nobody.default.svc.cluster.local.", ResponseCode::NXDomain, &[]),
    ] {
        let data = data.iter().map(|text| (*text).to_owned()).collect();
        assert_eq!(resolve(&dns, &name(asked), kind).await, (code, data), "{asked}");
    }
}

#[tokio::test]
async fn busy_upstreams_hold_up_only_who_asks_for_them() {
    let forwarder = Forwarder::new(vec![upstream().await]);
    forwarder.take_all_places();
    let dns = Dns::new(zone(), forwarder);
    let name = |text: &str| Name::from_ascii(text).expect("a name");
    let kind = RecordType::A;
    assert_eq!(resolve(&dns, &name("example.org."), kind).await.0, ResponseCode::ServFail);
    let own = resolve(&dns, &name("web.default.svc.cluster.local."), kind).await;
    assert_eq!(own, (ResponseCode::NoError, vec!["10.96.1.1".to_owned()]));
}

#[tokio::test]
async fn what_does_not_fit_into_a_datagram_is_cut_and_not_left_out() {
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
        let raw = dns.answer(&question.to_vec().expect("a question"), over).await.expect("an answer");
        let answer = Message::from_vec(&raw).expect("a message");
        assert!(over == Transport::Tcp || raw.len() <= 512, "{} bytes", raw.len());
        assert!(answer.answers.len() >= least, "{kind}: {} records", answer.answers.len());
        assert_eq!(answer.metadata.truncation, cut, "{kind}");
    }
}

#[tokio::test]
async fn an_upstream_that_asks_us_is_left_out() {
    let forwarder = Forwarder::new(vec![upstream().await]);
    let probe = forwarder.probes().next().cloned().expect("a probe");
    let dns = Dns::new(zone(), forwarder);
    let outside = Name::from_ascii("example.org.").expect("a name");
    assert_eq!(resolve(&dns, &probe, RecordType::HINFO).await.0, ResponseCode::Refused);
    assert_eq!(resolve(&dns, &outside, RecordType::A).await.0, ResponseCode::Refused);
}

#[test]
fn we_are_never_our_own_upstream() {
    let own = Ipv4Addr::new(169, 254, 20, 10);
    let other: SocketAddr = "192.0.2.1:53".parse().expect("an address");
    assert_eq!(upstreams(&[(own, 53).into(), other], &[own]), [other]);
}

#[test]
fn a_port_without_a_name_is_found_under_its_service() {
    let mut zone = zone();
    put(&mut zone, "one", json!({ "clusterIP": "10.96.1.2", "ports": [{ "port": 80 }] }), json!([]));
    let found = ask(&zone, "one.default.svc.cluster.local.", RecordType::SRV);
    assert_eq!(found, ["0 100 80 one.default.svc.cluster.local."]);
}

#[tokio::test]
async fn an_upstream_that_is_silent_is_waited_for_once() -> std::io::Result<()> {
    let silent = std::net::UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?;
    silent.set_nonblocking(true)?;
    let dns = Dns::new(zone(), Forwarder::new(vec![silent.local_addr()?, upstream().await]));
    let outside = Name::from_ascii("example.org.").expect("a name");
    for is_asked in [true, false] {
        assert_eq!(resolve(&dns, &outside, RecordType::A).await.0, ResponseCode::NoError);
        assert_eq!(silent.recv(&mut [0; 512]).is_ok(), is_asked);
    }
    Ok(())
}
