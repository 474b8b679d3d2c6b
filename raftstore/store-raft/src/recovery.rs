//! Disaster recovery after a permanent loss of quorum. The etcd counterpart is `--force-new-cluster`.
//!
//! [`inspect`] reads the data directory of a survivor, [`plan`] picks the best survivor or rejects the
//! recovery, and [`force_new_cluster`] writes that survivor's state into a new data directory.
//!
//! # Data loss
//! An entry is acknowledged once a quorum has it. If a majority of voters is lost, they may have acknowledged
//! entries that no survivor has, and there is no way to detect that. Recovery is therefore never automatic,
//! and it bumps the revision: a client that saw a lost revision gets a compaction error and relists. If a
//! majority survives, nothing is lost and no recovery is needed.

use std::collections::BTreeSet;
use std::io;

use serde::{Deserialize, Serialize};
use store_api::{LogIndex, Member, MemberId, Revision, Term};
use store_env::Env;
use store_mvcc::Mvcc;

use crate::backup::{self, DataDirContents};
use crate::error::StartError;
use crate::storage::data_dir;

/// Number of most recent revisions for which a survivor reports the chain hash.
const HASHES_NEWEST: u64 = 64;
/// Older revisions are sampled at multiples of this.
const HASHES_EVERY: u64 = 1024;
/// Maximum number of older revisions sampled.
const HASHES_OLD_MAX: usize = 256;

/// A summary of a surviving member's data directory. It is serializable so that summaries from several hosts
/// can be compared.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Survivor {
    /// The cluster ID.
    pub cluster_id: String,
    /// The member ID.
    pub member: MemberId,
    /// The highest term that the member has seen.
    pub term: Term,
    /// The index and term of the last log entry.
    pub last: (LogIndex, Term),
    /// The last entry that the member knew to be committed.
    pub committed: LogIndex,
    /// The revision after entry `committed`.
    pub committed_revision: Revision,
    /// The revision after the last log entry.
    pub revision: Revision,
    /// The state hash after the last log entry.
    pub state_hash: u64,
    /// The voters according to the log: one set, or two during joint consensus.
    pub voters: Vec<BTreeSet<MemberId>>,
    /// All members, including learners.
    pub members: Vec<Member>,
    /// The first index of each term in the log, starting at the last entry of the snapshot.
    pub terms: Vec<(LogIndex, Term)>,
    /// Chain hashes at a sample of revisions.
    pub hashes: Vec<(Revision, u64)>,
    /// Always false. A host that has not been upgraded yet rejects a summary that lacks this field.
    #[serde(default)]
    is_incomplete: bool,
}

impl Survivor {
    fn term_at(&self, index: LogIndex) -> Option<Term> {
        if index > self.last.0 {
            return None;
        }
        self.terms.iter().rev().find(|(first, _)| *first <= index).map(|(_, term)| *term)
    }

    /// Returns a member's name, or its hexadecimal ID if it has none.
    fn name_of(&self, id: MemberId) -> String {
        let found = self.members.iter().find(|member| member.id == id && !member.name.is_empty());
        found.map_or_else(|| format!("{:x}", id.0), |member| member.name.clone())
    }

    /// Returns the survivor's name.
    pub fn name(&self) -> String {
        self.name_of(self.member)
    }
}

/// Reads the data directory of a stopped member. The caller must hold the directory lock. Like a normal
/// start, this truncates a torn tail from the log.
pub async fn inspect<E: Env>(env: &E) -> Result<(Survivor, Mvcc), StartError> {
    let Some((cluster_id, member)) = data_dir::owner(env.disk()).await? else {
        return Err(StartError::Config("not a member's data directory".to_owned()));
    };
    data_dir::check_quarantine(env).await?;
    let failed = |source| StartError::Io { what: "failed to inspect the state", source };
    let DataDirContents { state, log, membership, terms, committed_revision, snapshot_at } =
        backup::read(env).await?;
    let committed = log.committed.map_or(snapshot_at, |committed| committed.index.max(snapshot_at));
    let view = state.view();
    let (last, last_term) = view.applied();
    if membership.voters.is_empty() {
        return Err(failed(io::Error::other("no voters are recorded")));
    }
    let newest = view.revision();
    let recent = (newest.0.saturating_sub(HASHES_NEWEST)..=newest.0).rev();
    let old = (0..newest.0 / HASHES_EVERY).rev().take(HASHES_OLD_MAX).map(|n| (n + 1) * HASHES_EVERY);
    let mut hashes: Vec<(Revision, u64)> = recent
        .chain(old)
        .filter_map(|revision| Some((Revision(revision), view.chain_hash_at(Revision(revision)).ok()?)))
        .collect();
    hashes.sort_unstable();
    hashes.dedup();
    let survivor = Survivor {
        cluster_id,
        member,
        term: log.vote.map_or(last_term, |vote| vote.term),
        last: (last, last_term),
        committed: committed.min(last),
        committed_revision,
        revision: newest,
        state_hash: view.state_hash(),
        voters: membership.voters.into_iter().map(BTreeSet::from_iter).collect(),
        members: membership.members.into_iter().map(|(_, member)| member).collect(),
        terms,
        hashes,
        is_incomplete: false,
    };
    Ok((survivor, state))
}

/// A recovery plan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    /// The index of the survivor to recover from.
    pub best: usize,
    /// The reason for choosing that survivor.
    pub reason: String,
    /// The voters that are not among the survivors.
    pub lost: Vec<Member>,
    /// Warnings to show to the operator.
    pub warnings: Vec<String>,
}

/// The reason why recovery is impossible, unsafe or unnecessary.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RecoveryError {
    /// There is no usable data directory.
    #[error("no usable data directory; specify the directory of at least one surviving member")]
    NoSurvivor,
    /// The directories belong to different clusters.
    #[error(
        "{one} belongs to cluster {one_cluster}, but {other} belongs to cluster {other_cluster}; specify \
         directories of one cluster only"
    )]
    OtherCluster {
        /// The name of one survivor.
        one: String,
        /// The cluster ID of `one`.
        one_cluster: String,
        /// The name of the other survivor.
        other: String,
        /// The cluster ID of `other`.
        other_cluster: String,
    },
    /// Two directories belong to the same member.
    #[error("found two data directories of {0}; one is a copy, so omit the older one")]
    Duplicate(String),
    /// A member is still running.
    #[error(
        "{name} is still running at {address}; stop it if it is a survivor, or restart the other members \
         if it was presumed lost"
    )]
    StillRunning {
        /// The member's name.
        name: String,
        /// The peer address at which it responded.
        address: String,
    },
    /// A majority survives, so no recovery is needed.
    #[error(
        "{survivors} of {voters} voters survive, which is a majority, so no recovery is needed; restart them \
         and replace the others (member remove, member add)"
    )]
    Majority {
        /// The number of surviving voters.
        survivors: usize,
        /// The total number of voters.
        voters: usize,
    },
    /// Two survivors disagree about committed data.
    #[error(
        "{one} and {other} differ at {location}, which was committed, so one of them is corrupt; omit the one \
         whose disk is suspect, or restore a backup"
    )]
    Diverged {
        /// The name of one survivor.
        one: String,
        /// The name of the other survivor.
        other: String,
        /// The entry or revision at which they differ.
        location: String,
    },
}

/// Picks the survivor to recover from. `running` holds the members, known to any survivor, whose peer address
/// still responds.
pub fn plan(survivors: &[Survivor], running: &BTreeSet<MemberId>) -> Result<Plan, RecoveryError> {
    let (best, chosen) = survivors
        .iter()
        .enumerate()
        .max_by_key(|(_, one)| (one.last.1, one.last.0))
        .ok_or(RecoveryError::NoSurvivor)?;
    if let Some(other) = survivors.iter().find(|other| other.cluster_id != chosen.cluster_id) {
        return Err(RecoveryError::OtherCluster {
            one: chosen.name(),
            one_cluster: chosen.cluster_id.clone(),
            other: other.name(),
            other_cluster: other.cluster_id.clone(),
        });
    }
    let mut survivor_ids = BTreeSet::new();
    if let Some(twice) = survivors.iter().find(|one| !survivor_ids.insert(one.member)) {
        return Err(RecoveryError::Duplicate(twice.name()));
    }
    let known = survivors.iter().flat_map(|one| &one.members);
    if let Some(member) = known.clone().find(|member| running.contains(&member.id)) {
        let (name, address) = (chosen.name_of(member.id), member.peer_address.clone());
        return Err(RecoveryError::StillRunning { name, address });
    }
    let all: BTreeSet<MemberId> = chosen.voters.iter().flatten().copied().collect();
    if chosen.voters.iter().all(|set| set.intersection(&survivor_ids).count() > set.len() / 2) {
        let survivors = all.intersection(&survivor_ids).count();
        return Err(RecoveryError::Majority { survivors, voters: all.len() });
    }
    for (n, one) in survivors.iter().enumerate() {
        for other in &survivors[..n] {
            if let Some(location) = divergence(one, other) {
                return Err(RecoveryError::Diverged { one: one.name(), other: other.name(), location });
            }
        }
    }
    let lost = all.difference(&survivor_ids).map(|id| {
        let found = chosen.members.iter().find(|member| member.id == *id).cloned();
        found.unwrap_or_else(|| Member {
            id: *id,
            name: String::new(),
            peer_address: String::new(),
            client_url: String::new(),
        })
    });
    let equals = survivors.iter().filter(|one| one.last == chosen.last).count();
    let reason = match (survivors.len(), equals) {
        (1, _) => "it is the only survivor".to_owned(),
        (all, equals) if all == equals => "all survivors have equally up-to-date logs".to_owned(),
        _ => format!("its log is the most up to date (entry {}, term {})", chosen.last.0, chosen.last.1),
    };
    let lost: Vec<Member> = lost.collect();
    let mut warnings = vec![format!(
        "{} of {} voters are lost; writes that only they had are lost too, even if acknowledged",
        lost.len(),
        all.len()
    )];
    if chosen.last.0 > chosen.committed {
        warnings.push(format!(
            "entries after {} may never have been acknowledged; they are kept",
            chosen.committed
        ));
    }
    if !all.contains(&chosen.member) {
        warnings.push(format!("{} was a learner and may lack entries that the voters had", chosen.name()));
    }
    Ok(Plan { best, reason, lost, warnings })
}

/// Returns the first point at which two survivors differ: an entry that at least one knew to be committed, or
/// a revision that both did.
fn divergence(one: &Survivor, other: &Survivor) -> Option<String> {
    let committed = one.committed.max(other.committed);
    let starts = one.terms.iter().chain(&other.terms).map(|(index, _)| *index);
    // Terms change only at these indexes, so logs that agree here also agree in between.
    for index in starts.chain([committed.min(one.last.0).min(other.last.0)]) {
        let terms = (one.term_at(index), other.term_at(index));
        if let (Some(a), Some(b)) = terms
            && a != b
            && index <= committed
        {
            return Some(format!("entry {index}"));
        }
    }
    let committed = one.committed_revision.min(other.committed_revision);
    let differs = |(revision, hash): &&(Revision, u64)| {
        let found = other.hashes.binary_search_by_key(revision, |(revision, _)| *revision);
        *revision <= committed && found.is_ok_and(|at| other.hashes[at].1 != *hash)
    };
    one.hashes.iter().find(differs).map(|(revision, _)| format!("revision {revision}"))
}

/// Writes `state`, which must be at [`backup::RESTORED_AT`], into an empty data directory as a single-member
/// cluster. Both `cluster_id` and the member ID must be new, so that members of the old cluster cannot join.
pub async fn force_new_cluster<E: Env>(
    env: &E,
    state: &Mvcc,
    cluster_id: &str,
    member: &Member,
) -> io::Result<()> {
    backup::restore(env, state, std::slice::from_ref(member)).await?;
    data_dir::claim(env, cluster_id, member.id).await
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(id: u64) -> Member {
        Member {
            id: MemberId(id),
            name: format!("m{id}"),
            peer_address: format!("host-{id}:2380"),
            client_url: String::new(),
        }
    }

    /// Builds one of `voters` members, whose log starts in term 1 and ends at index `last` in `term`.
    fn survivor(id: u64, voters: u64, last: u64, term: u64) -> Survivor {
        Survivor {
            cluster_id: "c".into(),
            member: MemberId(id),
            term: Term(term),
            last: (LogIndex(last), Term(term)),
            committed: LogIndex(50),
            committed_revision: Revision(40),
            revision: Revision(last - 10),
            state_hash: 7,
            voters: vec![(1..=voters).map(MemberId).collect()],
            members: (1..=voters).map(member).collect(),
            terms: vec![(LogIndex(10), Term(1)), (LogIndex(60), Term(term))],
            hashes: vec![(Revision(30), 3), (Revision(40), 4), (Revision(50), id)],
            is_incomplete: false,
        }
    }

    fn plan_for(survivors: &[Survivor]) -> Result<Plan, RecoveryError> {
        plan(survivors, &BTreeSet::new())
    }

    #[track_caller]
    fn check_rejected(survivors: &[Survivor], expected: &str) {
        let message = plan_for(survivors).map_err(|error| error.to_string());
        assert!(
            message.as_ref().is_err_and(|message| message.contains(expected)),
            "{expected:?}: {message:?}"
        );
    }

    #[test]
    fn picks_the_most_up_to_date_log() {
        // A higher term beats a longer log.
        let plan = plan_for(&[survivor(1, 5, 100, 2), survivor(2, 5, 80, 3)]).expect("a recovery plan");
        assert_eq!(plan.best, 1);
        assert!(plan.reason.contains("entry 80, term 3"), "{}", plan.reason);
        let lost: Vec<u64> = plan.lost.iter().map(|member| member.id.0).collect();
        assert_eq!(lost, [3, 4, 5]);
        assert_eq!(plan_for(&[survivor(2, 3, 80, 3)]).map(|plan| plan.best), Ok(0));
    }

    #[test]
    fn rejects_recovery_that_risks_split_brain() {
        check_rejected(&[], "no usable data directory");
        check_rejected(&[survivor(1, 3, 70, 2), survivor(2, 3, 70, 2)], "2 of 3 voters survive");
        check_rejected(&[survivor(1, 1, 70, 2)], "1 of 1 voters survive");
        check_rejected(&[survivor(1, 5, 70, 2), survivor(1, 5, 71, 2)], "two data directories of m1");
        let foreign = Survivor { cluster_id: "d".into(), ..survivor(2, 5, 70, 2) };
        check_rejected(&[survivor(1, 5, 71, 2), foreign], "m2 belongs to cluster d");
        let alive = plan(&[survivor(1, 3, 70, 2)], &[MemberId(3)].into());
        let message = alive.expect_err("recovery is rejected").to_string();
        assert!(message.contains("m3 is still running at host-3:2380"), "{message}");
    }

    #[test]
    fn joint_consensus_needs_both_majorities() {
        let changing = |id| Survivor {
            voters: vec![[1, 2, 3].map(MemberId).into(), [1, 4, 5].map(MemberId).into()],
            members: (1..=5).map(member).collect(),
            ..survivor(id, 3, 70, 2)
        };
        assert!(plan_for(&[changing(1), changing(2)]).is_ok());
        check_rejected(&[changing(1), changing(2), changing(4)], "3 of 5 voters");
    }

    #[test]
    fn logs_may_differ_only_after_the_commit_index() {
        // Each has its own uncommitted tail.
        assert!(plan_for(&[survivor(1, 5, 100, 2), survivor(2, 5, 80, 3)]).is_ok());
        let higher_commit = Survivor { committed: LogIndex(65), ..survivor(2, 5, 80, 3) };
        check_rejected(&[survivor(1, 5, 100, 2), higher_commit], "differ at entry 60");
        let rotten = Survivor { hashes: vec![(Revision(30), 99)], ..survivor(2, 5, 80, 2) };
        check_rejected(&[survivor(1, 5, 100, 2), rotten], "differ at revision 30");
    }
}
