//! The rules of a member's part in elections, as pure state machines. openraft counts the votes and compares the
//! logs; this crate decides whose votes count, and when one may be cast. ADR 21 has the design.
//!
//! - [`Voter`] is what safety depends on: bootstrap, incarnations and the leader lease. The `model` crate checks it.
//! - [`ReadRounds`] decides when a linearizable read is confirmed. The `model` crate checks it too.
//! - [`Timer`] is what liveness depends on: heartbeats, pre-votes and the election timeout. The simulator checks it,
//!   and the `model` crate its pre-votes.
//!
//! Nothing here reads a clock, draws a random number or does I/O.

mod quorum;
mod read_rounds;
mod timer;
mod voter;

pub use quorum::{Voters, founding_voters, is_quorum};
pub use read_rounds::{ReadRounds, Round};
pub use timer::{Action, Answer, InvalidTimeout, Situation, TimeoutOverride, Timer};
pub use voter::{Addressee, Ballot, DEFAULT_TIMEOUT, Incarnation, LEASE_NOTICE, Refusal, Voter};
