//! gRPC framing and protobuf messages. The service has a single method, whose request names the peer method
//! and carries its encoded body.

use bytes::{BufMut, Bytes, BytesMut};
use h2::RecvStream;
use prost::Message;
use store_api::MemberId;
use store_env::{PeerCallError, PeerMethod};

/// The path of the only gRPC method.
pub(crate) const PATH: &str = "/xebec.peer.v1.Peer/Call";
/// Message size limit. The largest messages are snapshot chunks and batches of log entries.
const MESSAGE_BYTES_MAX: usize = 64 << 20;
/// Size of the gRPC message prefix: a compression flag and a length.
const HEAD_BYTES: usize = 5;

/// Why a request or a reply could not be read.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ReceiveError {
    #[error(transparent)]
    Stream(#[from] h2::Error),
    #[error("message exceeds the size limit")]
    TooLarge,
    #[error("failed to decode message: {0}")]
    Malformed(#[from] prost::DecodeError),
    /// The call never reached the peer service.
    #[error("{:?}: {}", .0.code(), .0.message())]
    Grpc(tonic::Status),
    #[error("HTTP status {0}")]
    Http(http::StatusCode),
}

/// Encodes a length-prefixed gRPC message.
pub(crate) fn framed(message: &impl Message) -> Bytes {
    let length = message.encoded_len();
    let mut out = BytesMut::with_capacity(HEAD_BYTES + length);
    out.put_u8(0);
    out.put_u32(u32::try_from(length).expect("invariant: messages are far smaller than 4 GiB"));
    message.encode(&mut out).expect("invariant: BytesMut grows as needed");
    out.freeze()
}

/// Reads one gRPC message from `body`. Returns `None` if the body has no message.
pub(crate) async fn received<M: Message + Default>(body: &mut RecvStream) -> Result<Option<M>, ReceiveError> {
    // Most messages arrive in a single frame, which is not copied.
    let (mut before, mut last) = (BytesMut::new(), Bytes::new());
    while let Some(chunk) = body.data().await {
        let chunk = chunk?;
        body.flow_control().release_capacity(chunk.len())?;
        if before.len() + last.len() + chunk.len() > MESSAGE_BYTES_MAX {
            return Err(ReceiveError::TooLarge);
        }
        before.put(std::mem::replace(&mut last, chunk));
    }
    let bytes = if before.is_empty() {
        last
    } else {
        before.put(last);
        before.freeze()
    };
    if bytes.len() < HEAD_BYTES {
        return Ok(None);
    }
    Ok(Some(M::decode(bytes.slice(HEAD_BYTES..))?))
}

/// The request message.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Call {
    #[prost(uint64, tag = "1")]
    pub(crate) from: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) to: u64,
    #[prost(uint32, tag = "3")]
    pub(crate) method: u32,
    #[prost(bytes = "bytes", tag = "4")]
    pub(crate) body: Bytes,
    /// The caller's cluster ID, or empty if unknown.
    #[prost(string, tag = "5")]
    pub(crate) cluster: String,
}

impl Call {
    pub(crate) fn new(from: MemberId, to: MemberId, method: PeerMethod, body: Bytes) -> Call {
        Call { from: from.0, to: to.0, method: number(method), body, cluster: String::new() }
    }
}

/// The response message. It carries application errors; the gRPC status reports only transport errors.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Reply {
    #[prost(uint32, tag = "1")]
    pub(crate) failure: u32,
    #[prost(string, tag = "2")]
    pub(crate) reason: String,
    #[prost(bytes = "bytes", tag = "3")]
    pub(crate) body: Bytes,
}

const UNREACHABLE: u32 = 1;
const TIMEOUT: u32 = 2;
const REFUSED: u32 = 3;

impl Reply {
    pub(crate) fn of(result: Result<Bytes, PeerCallError>) -> Reply {
        let failed = |failure, reason| Reply { failure, reason, body: Bytes::new() };
        match result {
            Ok(body) => Reply { failure: 0, reason: String::new(), body },
            Err(PeerCallError::Unreachable(reason)) => failed(UNREACHABLE, reason),
            Err(PeerCallError::Timeout) => failed(TIMEOUT, String::new()),
            Err(PeerCallError::Refused(reason)) => failed(REFUSED, reason),
        }
    }

    pub(crate) fn into_result(self) -> Result<Bytes, PeerCallError> {
        match self.failure {
            0 => Ok(self.body),
            UNREACHABLE => Err(PeerCallError::Unreachable(self.reason)),
            TIMEOUT => Err(PeerCallError::Timeout),
            _ => Err(PeerCallError::Refused(self.reason)),
        }
    }
}

/// The wire number of each method. Numbers are never reused, and 13 to 15 are retired.
const METHODS: [(u32, PeerMethod); 15] = [
    (1, PeerMethod::Append),
    (2, PeerMethod::Vote),
    (3, PeerMethod::PreVote),
    (4, PeerMethod::Snapshot),
    (5, PeerMethod::TransferLeader),
    (6, PeerMethod::Forward),
    (7, PeerMethod::ReadIndex),
    (8, PeerMethod::Status),
    (9, PeerMethod::Membership),
    (10, PeerMethod::Introduce),
    (11, PeerMethod::DiskHealth),
    (12, PeerMethod::StateHash),
    (16, PeerMethod::Heartbeat),
    (17, PeerMethod::Identify),
    (18, PeerMethod::Stall),
];

fn number(method: PeerMethod) -> u32 {
    let found = METHODS.iter().find(|(_, known)| *known == method);
    found.map(|(number, _)| *number).expect("invariant: every method has a number")
}

pub(crate) fn method(number: u32) -> Option<PeerMethod> {
    METHODS.iter().find(|(known, _)| *known == number).map(|(_, method)| *method)
}
