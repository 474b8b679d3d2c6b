//! What travels in a gRPC call: one method, whose message names the peer method and carries its bytes.

use bytes::{BufMut, Bytes, BytesMut};
use h2::RecvStream;
use prost::Message;
use store_api::MemberId;
use store_env::{PeerCallError, PeerMethod};

/// The only method of the service.
pub(crate) const PATH: &str = "/xebec.peer.v1.Peer/Call";
/// No message is larger: a snapshot's chunk, or the entries that one read of the log brings.
const MESSAGE_BYTES_MAX: usize = 64 << 20;
/// What stands before a message in gRPC: whether it is compressed, and its length.
const HEAD_BYTES: usize = 5;

/// A message as gRPC has it.
pub(crate) fn framed(message: &impl Message) -> Bytes {
    let length = message.encoded_len();
    let mut out = BytesMut::with_capacity(HEAD_BYTES + length);
    out.put_u8(0);
    out.put_u32(u32::try_from(length).expect("invariant: no message comes near 4 GiB"));
    message.encode(&mut out).expect("invariant: a growing buffer has room");
    out.freeze()
}

/// The message that comes in, if there is one, or what is wrong with it.
pub(crate) async fn received<M: Message + Default>(body: &mut RecvStream) -> Result<Option<M>, String> {
    let failed = |error: h2::Error| error.to_string();
    // Most come in one piece, which is not copied.
    let (mut before, mut last) = (BytesMut::new(), Bytes::new());
    while let Some(piece) = body.data().await {
        let piece = piece.map_err(failed)?;
        body.flow_control().release_capacity(piece.len()).map_err(failed)?;
        if before.len() + last.len() + piece.len() > MESSAGE_BYTES_MAX {
            return Err("the message is too long".to_owned());
        }
        before.put(std::mem::replace(&mut last, piece));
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
    let message = M::decode(bytes.slice(HEAD_BYTES..));
    message.map(Some).map_err(|error| format!("the message cannot be decoded: {error}"))
}

/// A call.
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
    /// The caller's cluster; empty from one that does not know it.
    #[prost(string, tag = "5")]
    pub(crate) cluster: String,
}

impl Call {
    pub(crate) fn new(from: MemberId, to: MemberId, method: PeerMethod, body: Bytes) -> Call {
        Call { from: from.0, to: to.0, method: number(method), body, cluster: String::new() }
    }
}

/// An answer. The failures are ours; gRPC's own status tells of the transport only.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Answer {
    #[prost(uint32, tag = "1")]
    pub(crate) failure: u32,
    #[prost(string, tag = "2")]
    pub(crate) why: String,
    #[prost(bytes = "bytes", tag = "3")]
    pub(crate) body: Bytes,
}

const UNREACHABLE: u32 = 1;
const TIMEOUT: u32 = 2;
const REFUSED: u32 = 3;

impl Answer {
    pub(crate) fn of(result: Result<Bytes, PeerCallError>) -> Answer {
        let failed = |failure, why| Answer { failure, why, body: Bytes::new() };
        match result {
            Ok(body) => Answer { failure: 0, why: String::new(), body },
            Err(PeerCallError::Unreachable(why)) => failed(UNREACHABLE, why),
            Err(PeerCallError::Timeout) => failed(TIMEOUT, String::new()),
            Err(PeerCallError::Refused(why)) => failed(REFUSED, why),
        }
    }

    pub(crate) fn into_result(self) -> Result<Bytes, PeerCallError> {
        match self.failure {
            0 => Ok(self.body),
            UNREACHABLE => Err(PeerCallError::Unreachable(self.why)),
            TIMEOUT => Err(PeerCallError::Timeout),
            _ => Err(PeerCallError::Refused(self.why)),
        }
    }
}

/// The methods by number. A number is never given to another method.
const METHODS: [(u32, PeerMethod); 13] = [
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
    (13, PeerMethod::Profile),
];

fn number(method: PeerMethod) -> u32 {
    let found = METHODS.iter().find(|(_, known)| *known == method);
    found.map(|(number, _)| *number).expect("invariant: every method has a number")
}

pub(crate) fn method(number: u32) -> Option<PeerMethod> {
    METHODS.iter().find(|(known, _)| *known == number).map(|(_, method)| *method)
}
