use std::net::SocketAddr;

use async_trait::async_trait;
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, ExtendedKeyUsagePurpose, IsCa, KeyPair,
    KeyUsagePurpose,
};
use tokio::io::AsyncWriteExt;
use tokio::sync::Notify;

use super::message::{Answer, PATH};
use super::*;

struct Ca(CertifiedIssuer<'static, KeyPair>);

impl Ca {
    fn new() -> Ca {
        let mut params = CertificateParams::new(Vec::new()).expect("parameters");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        let key = KeyPair::generate().expect("a key");
        Ca(CertifiedIssuer::self_signed(params, key).expect("a CA"))
    }

    fn tls(&self, trusted: &Ca, id: u64) -> PeerTls {
        let key = KeyPair::generate().expect("a key");
        let mut params = CertificateParams::new(vec![peer_name(MemberId(id))]).expect("parameters");
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        let certificate = params.signed_by(&key, &self.0).expect("a certificate");
        let pem = (trusted.0.pem(), certificate.pem(), key.serialize_pem());
        PeerTls::from_pem(pem.0.as_bytes(), pem.1.as_bytes(), pem.2.as_bytes()).expect("TLS")
    }
}

/// Answers with who called and what.
struct Echo;

#[async_trait]
impl PeerService for Echo {
    async fn handle(&self, from: MemberId, method: PeerMethod, body: Bytes) -> Result<Bytes, PeerCallError> {
        match method {
            PeerMethod::Status => Err(PeerCallError::Refused("no".into())),
            PeerMethod::Append => std::future::pending().await,
            _ => Ok(Bytes::from(format!("{from} {method:?} {}", body.len()))),
        }
    }
}

/// Never answers a message of Raft, and notices when that is given up.
struct Waiting(Arc<Notify>);

struct GivenUp(Arc<Notify>);

impl Drop for GivenUp {
    fn drop(&mut self) {
        self.0.notify_one();
    }
}

#[async_trait]
impl PeerService for Waiting {
    async fn handle(&self, _: MemberId, method: PeerMethod, body: Bytes) -> Result<Bytes, PeerCallError> {
        if method != PeerMethod::Append {
            return Ok(body);
        }
        let _given_up = GivenUp(self.0.clone());
        std::future::pending().await
    }
}

fn any_port() -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], 0))
}

fn at(id: u64, address: SocketAddr) -> Member {
    Member { peer_address: address.to_string(), ..crate::tests::member(id) }
}

const ANSWER_WAIT: Duration = Duration::from_secs(10);
/// So often a call is repeated that came to no connection in time.
const TRIES: u32 = 20;

/// Calls, and calls again as long as there is no connection in time: members have half a second for it, and the
/// machine may stand still for longer.
async fn answer_within(
    net: &TonicNet,
    to: &Member,
    method: PeerMethod,
    body: Bytes,
    wait: Duration,
) -> Result<Bytes, PeerCallError> {
    for _ in 1..TRIES {
        let answer = net.call(to, method, body.clone(), wait).await;
        if !matches!(&answer, Err(PeerCallError::Unreachable(why)) if why.contains("no connection ")) {
            return answer;
        }
    }
    net.call(to, method, body, wait).await
}

async fn call(
    net: &TonicNet,
    to: &Member,
    method: PeerMethod,
    bytes: usize,
) -> Result<String, PeerCallError> {
    let answer = answer_within(net, to, method, Bytes::from(vec![7; bytes]), ANSWER_WAIT).await?;
    Ok(String::from_utf8_lossy(&answer).into_owned())
}

#[tokio::test]
async fn members_call_each_other_and_a_lost_connection_is_made_anew() {
    let ca = Ca::new();
    let one = TonicNet::new(MemberId(1), ca.tls(&ca, 1));
    let two = TonicNet::new(MemberId(2), ca.tls(&ca, 2));
    let listener = two.listen(any_port()).await.expect("a listener");
    let to = at(2, listener.address());
    let starting = call(&one, &to, PeerMethod::Vote, 1).await;
    assert!(matches!(starting, Err(PeerCallError::Unreachable(_))), "{starting:?}");
    two.serve(Arc::new(Echo));
    assert_eq!(call(&one, &to, PeerMethod::Vote, 1).await.as_deref(), Ok("1 Vote 1"));
    assert_eq!(call(&one, &to, PeerMethod::Snapshot, 5 << 20).await.as_deref(), Ok("1 Snapshot 5242880"));
    assert_eq!(call(&one, &to, PeerMethod::Status, 0).await, Err(PeerCallError::Refused("no".into())));
    let slow = answer_within(&one, &to, PeerMethod::Append, Bytes::new(), Duration::from_millis(30)).await;
    assert_eq!(slow, Err(PeerCallError::Timeout));

    listener.shutdown().await;
    let gone = call(&one, &to, PeerMethod::Vote, 1).await;
    assert!(gone.is_err(), "{gone:?}");
    let gone = call(&one, &to, PeerMethod::Vote, 1).await;
    assert!(matches!(gone, Err(PeerCallError::Unreachable(_))), "{gone:?}");
    let listener = two.listen(listener.address()).await.expect("a listener");
    assert_eq!(call(&one, &to, PeerMethod::Vote, 1).await.as_deref(), Ok("1 Vote 1"));
    listener.shutdown().await;
}

#[tokio::test]
async fn a_connection_that_takes_no_more_calls_is_left_to_those_that_are_open() {
    let listener = tokio::net::TcpListener::bind(any_port()).await.expect("a listener");
    let to = at(2, listener.local_addr().expect("an address"));
    let one = TonicNet::new(MemberId(1), PeerAuth::Plain);
    let open = answer_within(&one, &to, PeerMethod::Append, Bytes::new(), ANSWER_WAIT);
    let says_goodbye = async {
        let (stream, _) = listener.accept().await.expect("a connection");
        let mut connection = h2::server::handshake(stream).await.expect("HTTP/2");
        let _unanswered = connection.accept().await.expect("a call").expect("a call");
        connection.graceful_shutdown();
        connection.accept().await.is_some()
    };
    let another = async {
        while one.connecting(&to, Lane::Small).0 == 0 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::select! {
        () = another => {}
        answer = open => panic!("nobody answers: {answer:?}"),
        another_call = says_goodbye => panic!("the connection ended: {another_call}"),
    }
}

#[tokio::test]
async fn what_its_caller_gives_up_ends() {
    let ca = Ca::new();
    let one = TonicNet::new(MemberId(1), ca.tls(&ca, 1));
    let two = TonicNet::new(MemberId(2), ca.tls(&ca, 2));
    let given_up = Arc::new(Notify::new());
    two.serve(Arc::new(Waiting(given_up.clone())));
    let listener = two.listen(any_port()).await.expect("a listener");
    let to = at(2, listener.address());
    assert!(call(&one, &to, PeerMethod::Vote, 1).await.is_ok(), "there is a connection");
    let unanswered = one.call(&to, PeerMethod::Append, Bytes::new(), Duration::from_millis(30)).await;
    assert_eq!(unanswered, Err(PeerCallError::Timeout));
    tokio::time::timeout(ANSWER_WAIT, given_up.notified()).await.expect("the call ends");
    listener.shutdown().await;
}

/// Members of earlier releases call through tonic's client.
#[tokio::test]
async fn what_speaks_grpc_is_answered() {
    let two = TonicNet::new(MemberId(2), PeerAuth::Plain);
    two.serve(Arc::new(Echo));
    let listener = two.listen(any_port()).await.expect("a listener");
    let endpoint = tonic::transport::Endpoint::from_shared(format!("http://{}", listener.address()));
    let channel = endpoint.expect("an address").connect().await.expect("a connection");
    let mut client = tonic::client::Grpc::new(channel);
    let mut answers = Vec::new();
    for path in [PATH, "/xebec.peer.v1.Peer/Other"] {
        client.ready().await.expect("a connection");
        let call = Call::new(MemberId(1), MemberId(2), PeerMethod::Vote, Bytes::from_static(b"x"));
        let path = http::uri::PathAndQuery::from_static(path);
        let codec = tonic_prost::ProstCodec::<Call, Answer>::default();
        let answer = client.unary(tonic::Request::new(call), path, codec).await;
        answers.push(answer.map(|answer| answer.into_inner().body).map_err(|status| status.code()));
    }
    assert_eq!(answers, [Ok(Bytes::from_static(b"1 Vote 1")), Err(tonic::Code::Unimplemented)]);
    listener.shutdown().await;
}

#[tokio::test]
async fn a_member_is_reached_at_whichever_of_its_addresses_answers() {
    let ca = Ca::new();
    let one = TonicNet::new(MemberId(1), ca.tls(&ca, 1));
    let two = TonicNet::new(MemberId(2), ca.tls(&ca, 2));
    two.serve(Arc::new(Echo));
    let listener = two.listen(any_port()).await.expect("a listener");
    let right = listener.address();
    for peer_address in [format!("127.0.0.1:1,{right}"), format!("{right},127.0.0.1:1")] {
        let to = Member { peer_address, ..at(2, right) };
        assert_eq!(call(&one, &to, PeerMethod::Vote, 1).await.as_deref(), Ok("1 Vote 1"));
    }
    listener.shutdown().await;
}

#[tokio::test]
async fn who_is_not_who_it_claims_is_refused() {
    let (ca, other) = (Ca::new(), Ca::new());
    let two = TonicNet::new(MemberId(2), ca.tls(&ca, 2));
    two.serve(Arc::new(Echo));
    let listener = two.listen(any_port()).await.expect("a listener");
    let to = at(2, listener.address());

    let stranger = TonicNet::new(MemberId(1), other.tls(&ca, 1));
    assert!(call(&stranger, &to, PeerMethod::Vote, 1).await.is_err(), "a certificate of another CA");
    let impostor = TonicNet::new(MemberId(1), ca.tls(&ca, 3));
    let refused = call(&impostor, &to, PeerMethod::Vote, 1).await;
    assert!(matches!(&refused, Err(PeerCallError::Refused(why)) if why.contains("member 3")), "{refused:?}");
    let one = TonicNet::new(MemberId(1), ca.tls(&ca, 1));
    let wrong = call(&one, &at(5, listener.address()), PeerMethod::Vote, 1).await;
    assert!(matches!(wrong, Err(PeerCallError::Unreachable(_))), "the server is not member 5: {wrong:?}");
    assert_eq!(call(&one, &to, PeerMethod::Vote, 1).await.as_deref(), Ok("1 Vote 1"));
    listener.shutdown().await;
}

#[tokio::test]
async fn a_member_of_another_cluster_is_refused_though_its_certificate_and_id_are_right() {
    let ca = Ca::new();
    let two = TonicNet::in_cluster("new", MemberId(2), ca.tls(&ca, 2));
    two.serve(Arc::new(Echo));
    let listener = two.listen(any_port()).await.expect("a listener");
    let to = at(2, listener.address());
    let left_behind = TonicNet::in_cluster("old", MemberId(1), ca.tls(&ca, 1));
    let refused = call(&left_behind, &to, PeerMethod::Vote, 1).await;
    assert!(
        matches!(&refused, Err(PeerCallError::Refused(why)) if why.contains("cluster new")),
        "{refused:?}"
    );
    let one = TonicNet::in_cluster("new", MemberId(1), ca.tls(&ca, 1));
    assert_eq!(call(&one, &to, PeerMethod::Vote, 1).await.as_deref(), Ok("1 Vote 1"));
    listener.shutdown().await;
}

#[tokio::test]
async fn garbage_at_the_door_harms_nobody() {
    let ca = Ca::new();
    let two = TonicNet::new(MemberId(2), ca.tls(&ca, 2));
    two.serve(Arc::new(Echo));
    let listener = two.listen(any_port()).await.expect("a listener");
    let mut stream = tokio::net::TcpStream::connect(listener.address()).await.expect("a connection");
    stream.write_all(&[0xff; 4096]).await.expect("a write");
    let one = TonicNet::new(MemberId(1), ca.tls(&ca, 1));
    assert_eq!(call(&one, &at(2, listener.address()), PeerMethod::Vote, 1).await.as_deref(), Ok("1 Vote 1"));
    listener.shutdown().await;
}
