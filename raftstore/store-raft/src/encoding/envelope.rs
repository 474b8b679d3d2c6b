//! The encoding of log entry payloads.
//!
//! The first byte distinguishes blank entries, proposals and membership changes. A proposal is encoded once
//! by its proposer, and the log and the peer RPCs carry those bytes unchanged. Once every member supports it,
//! the leader prefixes proposals with a timestamp and batches several into one entry.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use store_api::{Author, Command, LogIndex, Term, WrittenAt};

use crate::encoding::codec::{self, CodecError};
use crate::encoding::raft_types::{Payload, Proposal};
use crate::encoding::raft_values::{Incarnations, MembershipWire, incarnations};

/// The highest feature level of this release. Entries above level 1 are written only after every member
/// reports support for them; see [`crate::membership::feature_negotiation`].
pub(crate) const FEATURE_LEVEL: u32 = BATCHED_LEVEL;
/// The base level: one proposal per entry.
pub(crate) const ENVELOPE_LEVEL: u32 = 1;
/// From this level on, the leader prefixes proposals with a timestamp.
pub(crate) const STAMPED_LEVEL: u32 = 2;
/// From this level on, an entry may hold a batch of proposals, and the deduplication window is shorter.
pub(crate) const BATCHED_LEVEL: u32 = 3;
/// Size of the timestamp prefix, including the tag byte.
pub(crate) const STAMP_BYTES: usize = 9;
/// Size of the length prefix of each proposal in a batch.
pub(crate) const LENGTH_BYTES: usize = 4;

/// Maximum number of proposals per entry. Applying a full entry blocks readers for less than a millisecond.
pub(crate) const BATCH_PROPOSALS_MAX: usize = 64;
/// The tracing target of the spans that follow a proposal through to apply.
pub(crate) const PROPOSAL_TARGET: &str = "store_raft::proposal";

const BLANK: u8 = 0;
const PROPOSAL: u8 = 1;
// Tag 2 belonged to a format that is no longer read, and must not be reused.
/// Tag of a timestamp followed by one proposal.
const STAMPED: u8 = 3;
/// Tag of a timestamp followed by length-prefixed proposals.
const BATCHED: u8 = 4;
/// Tag of a membership followed by its incarnations.
const MEMBERSHIP: u8 = 5;

/// The globally unique ID of a proposal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(crate) struct ProposalId {
    /// A random number chosen at each start of the proposing member.
    pub(crate) boot: u64,
    /// A counter within that run.
    pub(crate) sequence: u64,
}

/// A command and its metadata.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Envelope {
    /// The feature level required to apply it.
    pub(crate) feature_level: u32,
    /// The proposal ID, which stays the same across retries.
    pub(crate) id: ProposalId,
    /// The last log index at which the proposal may take effect. The deduplication window remembers its ID at
    /// least until then.
    pub(crate) not_after: LogIndex,
    /// The fencing token. If set, apply rejects the command unless its entry has this term.
    pub(crate) fence: Option<Term>,
    /// The author of the write.
    pub(crate) author: Author,
    /// The command to apply.
    pub(crate) command: Command,
}

impl Envelope {
    pub(crate) fn encode(&self) -> Proposal {
        Proposal { bytes: codec::encode(PROPOSAL, self) }
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Envelope, CodecError> {
        let envelope: Envelope = codec::decode(PROPOSAL, bytes)?;
        if envelope.feature_level > FEATURE_LEVEL {
            return Err(CodecError::Malformed(format!(
                "proposal requires feature level {}, but this release supports {FEATURE_LEVEL}",
                envelope.feature_level
            )));
        }
        Ok(envelope)
    }
}

impl Proposal {
    /// Returns the ID of a single proposal without a timestamp, and does not decode its command.
    pub(crate) fn id(&self) -> Option<ProposalId> {
        let (_feature_level, id): (u32, ProposalId) = codec::decode_prefix(PROPOSAL, &self.bytes)?;
        Some(id)
    }

    /// Returns this proposal prefixed with the time at which the leader appended it.
    pub(crate) fn stamped(&self, at: WrittenAt) -> Proposal {
        let mut bytes = stamp(STAMPED, at, self.bytes.len());
        bytes.extend_from_slice(&self.bytes);
        Proposal { bytes: Bytes::from(bytes) }
    }

    /// Combines `proposals` into one batch, prefixed with the time at which the leader appended them.
    pub(crate) fn batched<'a>(
        proposals: impl Iterator<Item = &'a Proposal> + Clone,
        at: WrittenAt,
    ) -> Proposal {
        let length = proposals.clone().map(|proposal| LENGTH_BYTES + proposal.bytes.len()).sum();
        let mut bytes = stamp(BATCHED, at, length);
        for proposal in proposals {
            let length = u32::try_from(proposal.bytes.len());
            let length = length.expect("invariant: a proposal is smaller than a log segment");
            bytes.extend_from_slice(&length.to_le_bytes());
            bytes.extend_from_slice(&proposal.bytes);
        }
        Proposal { bytes: Bytes::from(bytes) }
    }

    /// Returns the feature level required by this encoding.
    pub(crate) fn level(&self) -> u32 {
        match self.bytes.first() {
            Some(&BATCHED) => BATCHED_LEVEL,
            Some(&STAMPED) => STAMPED_LEVEL,
            _ => ENVELOPE_LEVEL,
        }
    }

    /// Decodes the timestamp, if present, and the envelopes.
    pub(crate) fn open(&self) -> Result<(Option<WrittenAt>, Vec<Envelope>), CodecError> {
        match self.bytes.split_first_chunk::<STAMP_BYTES>() {
            Some(([STAMPED, at @ ..], envelope)) => {
                Ok((Some(WrittenAt(u64::from_le_bytes(*at))), vec![Envelope::decode(envelope)?]))
            }
            Some(([BATCHED, at @ ..], mut rest)) => {
                // Preallocate from the size of the first: envelopes are similar in size and expensive to
                // move.
                let first = rest.first_chunk().map_or(0, |length| u32::from_le_bytes(*length) as usize);
                let mut envelopes =
                    Vec::with_capacity((rest.len() / first.max(1) + 1).min(BATCH_PROPOSALS_MAX));
                while let Some((length, tail)) = rest.split_first_chunk::<LENGTH_BYTES>() {
                    let cut = tail.split_at_checked(u32::from_le_bytes(*length) as usize);
                    let (envelope, tail) = cut.ok_or_else(truncated)?;
                    envelopes.push(Envelope::decode(envelope)?);
                    rest = tail;
                }
                if !rest.is_empty() {
                    return Err(truncated());
                }
                Ok((Some(WrittenAt(u64::from_le_bytes(*at))), envelopes))
            }
            _ => Ok((None, vec![Envelope::decode(&self.bytes)?])),
        }
    }
}

/// Returns a buffer holding the tag and timestamp, with capacity for `length` more bytes.
fn stamp(form: u8, at: WrittenAt, length: usize) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(STAMP_BYTES + length);
    bytes.push(form);
    bytes.extend_from_slice(&at.0.to_le_bytes());
    bytes
}

fn truncated() -> CodecError {
    CodecError::Malformed("truncated proposal batch".to_owned())
}

/// Encodes the payload of an entry.
pub(crate) fn payload_to_bytes(payload: &Payload) -> Bytes {
    match payload {
        Payload::Blank => Bytes::from_static(&[BLANK]),
        Payload::Normal(proposal) => proposal.bytes.clone(),
        Payload::Membership(membership) => {
            codec::encode(MEMBERSHIP, &(MembershipWire::of(membership), incarnations(membership)))
        }
    }
}

/// Decodes the output of [`payload_to_bytes`]. Proposals are left encoded.
pub(crate) fn payload_from_bytes(bytes: Bytes) -> Result<Payload, CodecError> {
    match bytes.first() {
        Some(&BLANK) if bytes.len() == 1 => Ok(Payload::Blank),
        Some(&PROPOSAL | &STAMPED | &BATCHED) => Ok(Payload::Normal(Proposal { bytes })),
        Some(&MEMBERSHIP) => {
            let (wire, incarnations): (MembershipWire, Incarnations) = codec::decode(MEMBERSHIP, &bytes)?;
            Ok(Payload::Membership(wire.into_membership(&incarnations)?))
        }
        Some(&found) => Err(CodecError::Format { found, known: MEMBERSHIP }),
        None => Err(CodecError::Empty),
    }
}

#[cfg(test)]
mod tests {
    use store_api::Txn;

    use super::*;

    fn envelope() -> Envelope {
        Envelope {
            feature_level: ENVELOPE_LEVEL,
            id: ProposalId { boot: 7, sequence: 1 },
            not_after: LogIndex(300),
            fence: Some(Term(5)),
            author: Author { user: "u".into(), verb: "put".into(), ..Author::default() },
            command: Command::Txn(Txn::default()),
        }
    }

    /// Existing logs contain these bytes, so they must stay readable.
    #[test]
    fn the_first_format_stays_readable() {
        let written: &[u8] = &[1, 1, 7, 1, 251, 44, 1, 1, 5, 1, b'u', 3, b'p', b'u', b't', 0, 0, 0, 0, 0, 0];
        let proposal = Proposal { bytes: Bytes::from_static(written) };
        assert_eq!(proposal.open(), Ok((None, vec![envelope()])));
        assert_eq!(envelope().encode(), proposal);
    }

    #[test]
    fn timestamp_prefix_preserves_the_envelope() {
        let stamped = envelope().encode().stamped(WrittenAt(0x0102));
        assert_eq!(stamped.bytes[..STAMP_BYTES], [3, 2, 1, 0, 0, 0, 0, 0, 0]);
        assert_eq!(stamped.open(), Ok((Some(WrittenAt(0x0102)), vec![envelope()])));
        assert!(stamped.stamped(WrittenAt(1)).open().is_err(), "stamped twice");
    }

    #[test]
    fn batch_round_trips_in_order() {
        let second = Envelope { id: ProposalId { boot: 7, sequence: 2 }, ..envelope() };
        let proposals = [envelope().encode(), second.encode()];
        let batched = Proposal::batched(proposals.iter(), WrittenAt(0x0102));
        let length = proposals[0].bytes.len() as u8;
        assert_eq!(batched.bytes[..STAMP_BYTES + LENGTH_BYTES], [4, 2, 1, 0, 0, 0, 0, 0, 0, length, 0, 0, 0]);
        assert_eq!(batched.open(), Ok((Some(WrittenAt(0x0102)), vec![envelope(), second])));
        for end in [1, LENGTH_BYTES, length as usize] {
            let cut = batched.bytes.slice(..batched.bytes.len() - end);
            assert!(Proposal { bytes: cut }.open().is_err(), "{end} bytes are missing");
        }
    }

    #[test]
    fn payloads_round_trip_and_corruption_is_rejected() {
        let proposal = envelope().encode();
        let stamped = Payload::Normal(proposal.stamped(WrittenAt(7)));
        let batched = Payload::Normal(Proposal::batched([&proposal, &proposal].into_iter(), WrittenAt(7)));
        for payload in [Payload::Blank, Payload::Normal(proposal), stamped, batched] {
            assert_eq!(payload_from_bytes(payload_to_bytes(&payload)).as_ref(), Ok(&payload));
        }
        assert!(payload_from_bytes(Bytes::new()).is_err());
        assert!(payload_from_bytes(Bytes::from_static(&[9, 1])).is_err());
        assert!(payload_from_bytes(Bytes::from_static(&[MEMBERSHIP, 255, 255])).is_err());
    }
}
