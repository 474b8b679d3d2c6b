//! What an entry of the log says, as bytes.
//!
//! The first byte tells blank entries, proposals and memberships apart. The bytes of a proposal are
//! the proposal's own, so that the log and the calls between members carry them as they are. Whoever
//! leads writes the time in front of them, and puts several into one entry, once every member understands
//! that.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use store_api::{Author, Command, LogIndex, Term, WrittenAt};

use crate::codec::{self, CodecError};
use crate::lead::GATHERED_MAX;
use crate::types::{Payload, Proposal};
use crate::wire::MembershipWire;

/// What this version understands; entries of a higher level than the first wait until every member reports
/// it: see [`crate::levels`].
pub(crate) const FEATURE_LEVEL: u32 = GATHERED_LEVEL;
/// The level of an envelope itself.
pub(crate) const ENVELOPE_LEVEL: u32 = 1;
/// From this level on, the leader writes the time in front of a proposal.
pub(crate) const STAMPED_LEVEL: u32 = 2;
/// From this level on, an entry may carry several proposals, and their ids are remembered for fewer entries.
pub(crate) const GATHERED_LEVEL: u32 = 3;
/// What the time in front adds to a proposal.
pub(crate) const STAMP_BYTES: usize = 9;
/// What each of several proposals adds to its own bytes: their number.
pub(crate) const LENGTH_BYTES: usize = 4;

const BLANK: u8 = 0;
const PROPOSAL: u8 = 1;
const MEMBERSHIP: u8 = 2;
/// A proposal behind the time at which it was led.
const STAMPED: u8 = 3;
/// Proposals behind the time at which they were led, each behind its length.
const GATHERED: u8 = 4;

/// Names one proposal for ever.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(crate) struct ProposalId {
    /// Random, of one run of one member.
    pub(crate) boot: u64,
    /// Counted up in that run.
    pub(crate) sequence: u64,
}

/// A proposal: the command and what travels with it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Envelope {
    /// The feature level it needs.
    pub(crate) feature_level: u32,
    /// Its id: the same each time that its proposer tries again.
    pub(crate) id: ProposalId,
    /// The last index at which it may take effect: as long as that, the window remembers its id.
    pub(crate) not_after: LogIndex,
    /// The fence: apply refuses it unless this is the term of its entry.
    pub(crate) fence: Option<Term>,
    /// Who writes.
    pub(crate) author: Author,
    /// What is proposed.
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
                "the proposal needs feature level {}, this version has {FEATURE_LEVEL}",
                envelope.feature_level
            )));
        }
        Ok(envelope)
    }
}

impl Proposal {
    /// The same proposal with the time at which its leader appended it.
    pub(crate) fn stamped(&self, at: WrittenAt) -> Proposal {
        let mut bytes = stamp(STAMPED, at, self.bytes.len());
        bytes.extend_from_slice(&self.bytes);
        Proposal { bytes: Bytes::from(bytes) }
    }

    /// Several proposals as one, with the time at which their leader appended them.
    pub(crate) fn gathered<'a>(
        proposals: impl Iterator<Item = &'a Proposal> + Clone,
        at: WrittenAt,
    ) -> Proposal {
        let length = proposals.clone().map(|proposal| LENGTH_BYTES + proposal.bytes.len()).sum();
        let mut bytes = stamp(GATHERED, at, length);
        for proposal in proposals {
            let length = u32::try_from(proposal.bytes.len());
            let length = length.expect("invariant: a proposal is smaller than a segment of the log");
            bytes.extend_from_slice(&length.to_le_bytes());
            bytes.extend_from_slice(&proposal.bytes);
        }
        Proposal { bytes: Bytes::from(bytes) }
    }

    /// The feature level that its form needs.
    pub(crate) fn level(&self) -> u32 {
        match self.bytes.first() {
            Some(&GATHERED) => GATHERED_LEVEL,
            Some(&STAMPED) => STAMPED_LEVEL,
            _ => ENVELOPE_LEVEL,
        }
    }

    /// The time at which it was led, if it is in front, and the envelopes.
    pub(crate) fn open(&self) -> Result<(Option<WrittenAt>, Vec<Envelope>), CodecError> {
        match self.bytes.split_first_chunk::<STAMP_BYTES>() {
            Some(([STAMPED, at @ ..], envelope)) => {
                Ok((Some(WrittenAt(u64::from_le_bytes(*at))), vec![Envelope::decode(envelope)?]))
            }
            Some(([GATHERED, at @ ..], mut rest)) => {
                // They are of about one size, and large enough to be worth not moving.
                let first = rest.first_chunk().map_or(0, |length| u32::from_le_bytes(*length) as usize);
                let mut envelopes = Vec::with_capacity((rest.len() / first.max(1) + 1).min(GATHERED_MAX));
                while let Some((length, behind)) = rest.split_first_chunk::<LENGTH_BYTES>() {
                    let cut = behind.split_at_checked(u32::from_le_bytes(*length) as usize);
                    let (envelope, behind) = cut.ok_or_else(cut_off)?;
                    envelopes.push(Envelope::decode(envelope)?);
                    rest = behind;
                }
                if !rest.is_empty() {
                    return Err(cut_off());
                }
                Ok((Some(WrittenAt(u64::from_le_bytes(*at))), envelopes))
            }
            _ => Ok((None, vec![Envelope::decode(&self.bytes)?])),
        }
    }
}

/// The beginning of a proposal that has the time in front, with room for what follows.
fn stamp(form: u8, at: WrittenAt, length: usize) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(STAMP_BYTES + length);
    bytes.push(form);
    bytes.extend_from_slice(&at.0.to_le_bytes());
    bytes
}

fn cut_off() -> CodecError {
    CodecError::Malformed("several proposals, and the last is cut off".to_owned())
}

/// The bytes of an entry's payload.
pub(crate) fn payload_to_bytes(payload: &Payload) -> Bytes {
    match payload {
        Payload::Blank => Bytes::from_static(&[BLANK]),
        Payload::Normal(proposal) => proposal.bytes.clone(),
        Payload::Membership(membership) => codec::encode(MEMBERSHIP, &MembershipWire::of(membership)),
    }
}

/// Reads what [`payload_to_bytes`] wrote. A proposal is not looked into.
pub(crate) fn payload_of_bytes(bytes: Bytes) -> Result<Payload, CodecError> {
    match bytes.first() {
        Some(&BLANK) if bytes.len() == 1 => Ok(Payload::Blank),
        Some(&PROPOSAL | &STAMPED | &GATHERED) => Ok(Payload::Normal(Proposal { bytes })),
        Some(&MEMBERSHIP) => {
            let wire: MembershipWire = codec::decode(MEMBERSHIP, &bytes)?;
            Ok(Payload::Membership(wire.into_membership()?))
        }
        Some(&found) => Err(CodecError::Format { found, known: GATHERED }),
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

    /// Bytes as the first release wrote them: a later version must read them for ever.
    #[test]
    fn the_first_format_stays_readable() {
        let written: &[u8] = &[1, 1, 7, 1, 251, 44, 1, 1, 5, 1, b'u', 3, b'p', b'u', b't', 0, 0, 0, 0, 0, 0];
        let proposal = Proposal { bytes: Bytes::from_static(written) };
        assert_eq!(proposal.open(), Ok((None, vec![envelope()])));
        assert_eq!(envelope().encode(), proposal);
    }

    #[test]
    fn a_stamp_goes_in_front_and_changes_nothing_else() {
        let stamped = envelope().encode().stamped(WrittenAt(0x0102));
        assert_eq!(stamped.bytes[..STAMP_BYTES], [3, 2, 1, 0, 0, 0, 0, 0, 0]);
        assert_eq!(stamped.open(), Ok((Some(WrittenAt(0x0102)), vec![envelope()])));
        assert!(stamped.stamped(WrittenAt(1)).open().is_err(), "stamped twice");
    }

    #[test]
    fn gathered_proposals_come_out_as_they_went_in_and_in_order() {
        let second = Envelope { id: ProposalId { boot: 7, sequence: 2 }, ..envelope() };
        let proposals = [envelope().encode(), second.encode()];
        let gathered = Proposal::gathered(proposals.iter(), WrittenAt(0x0102));
        let length = proposals[0].bytes.len() as u8;
        assert_eq!(
            gathered.bytes[..STAMP_BYTES + LENGTH_BYTES],
            [4, 2, 1, 0, 0, 0, 0, 0, 0, length, 0, 0, 0]
        );
        assert_eq!(gathered.open(), Ok((Some(WrittenAt(0x0102)), vec![envelope(), second])));
        for end in [1, LENGTH_BYTES, length as usize] {
            let cut = gathered.bytes.slice(..gathered.bytes.len() - end);
            assert!(Proposal { bytes: cut }.open().is_err(), "{end} bytes are missing");
        }
    }

    #[test]
    fn payloads_read_as_written_and_damage_is_refused() {
        let proposal = envelope().encode();
        let stamped = Payload::Normal(proposal.stamped(WrittenAt(7)));
        let gathered = Payload::Normal(Proposal::gathered([&proposal, &proposal].into_iter(), WrittenAt(7)));
        for payload in [Payload::Blank, Payload::Normal(proposal), stamped, gathered] {
            assert_eq!(payload_of_bytes(payload_to_bytes(&payload)).as_ref(), Ok(&payload));
        }
        assert!(payload_of_bytes(Bytes::new()).is_err());
        assert!(payload_of_bytes(Bytes::from_static(&[9, 1])).is_err());
        assert!(payload_of_bytes(Bytes::from_static(&[2, 255, 255])).is_err());
    }
}
