//! After a lost quorum: what the survivors have, which of them is the best to go on from, and what
//! forbids it. [`inspect`] reads one data folder, [`plan`] judges what was read, [`force_new_cluster`] puts
//! the state of the best into a fresh folder.
//!
//! # What it can know, and what not
//! An entry was acknowledged only when a quorum had it. If a majority of the voters is gone, an entry that
//! none of the survivors has may have been acknowledged by them: nobody can tell. So a recovery is nothing
//! that a member does by itself, and the revision jumps ahead: whoever saw a revision that is gone is told
//! that it is compacted, and lists again. Where a majority survives nothing is lost, and there is nothing
//! to recover.

use std::collections::BTreeSet;
use std::io;

use serde::{Deserialize, Serialize};
use store_api::{LogIndex, Member, MemberId, Revision, Term};
use store_env::Env;
use store_mvcc::Mvcc;

use crate::backup::{self, Read};
use crate::folder;
use crate::replica::StartError;

/// How many of the newest revisions a survivor gives its history's hash for.
const HASHES_NEWEST: u64 = 64;
/// Of the older ones it does so for the multiples of this.
const HASHES_EVERY: u64 = 1024;
/// No more than so many of them.
const HASHES_OLD_MAX: usize = 256;

/// What a member left in its data folder. It can be written down and put together with those of other
/// hosts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Survivor {
    /// Its cluster.
    pub cluster_id: String,
    /// The member.
    pub member: MemberId,
    /// The newest term that it voted in or heard of.
    pub term: Term,
    /// The last entry of its log, and the term of that.
    pub last: (LogIndex, Term),
    /// The last entry that it surely knew to be committed.
    pub committed: LogIndex,
    /// The revision after that entry.
    pub committed_revision: Revision,
    /// The revision after its last entry.
    pub revision: Revision,
    /// The hash of its whole state after its last entry.
    pub state_hash: u64,
    /// The voters, as its log has them: one set, or two during a change.
    pub voters: Vec<BTreeSet<MemberId>>,
    /// All members, learners too.
    pub members: Vec<Member>,
    /// Where the terms begin in its log: the first of them is what its snapshot ends with.
    pub terms: Vec<(LogIndex, Term)>,
    /// The hashes of its history after some revisions.
    pub hashes: Vec<(Revision, u64)>,
    /// Whether a torn tail was cut off its log since it last heard a leader.
    pub must_catch_up: bool,
}

impl Survivor {
    fn term_at(&self, index: LogIndex) -> Option<Term> {
        if index > self.last.0 {
            return None;
        }
        self.terms.iter().rev().find(|(first, _)| *first <= index).map(|(_, term)| *term)
    }

    /// The member by its name, or by its id where it has none.
    fn name_of(&self, id: MemberId) -> String {
        let found = self.members.iter().find(|member| member.id == id && !member.name.is_empty());
        found.map_or_else(|| format!("{:x}", id.0), |member| member.name.clone())
    }

    /// Its own name.
    pub fn name(&self) -> String {
        self.name_of(self.member)
    }
}

/// Reads the data folder of a member that is stopped; whoever holds the folder's lock may ask. As a start
/// does, it cuts a torn tail off the log.
pub async fn inspect<E: Env>(env: &E) -> Result<(Survivor, Mvcc), StartError> {
    let Some((cluster_id, member)) = folder::owner(env.disk()).await? else {
        return Err(StartError::Config("it is not the data folder of a member".to_owned()));
    };
    folder::check_quarantine(env).await?;
    let failed = |source| StartError::Io { what: "reading what it has", source };
    let Read { state, log, membership, terms, committed_revision, must_catch_up, snapshot_at } =
        backup::read(env).await?;
    let committed = log.committed.map_or(snapshot_at, |committed| committed.index.max(snapshot_at));
    let view = state.view();
    let (last, last_term) = view.applied();
    if membership.voters.is_empty() {
        return Err(failed(io::Error::other("it does not say who the voters are")));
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
        must_catch_up,
    };
    Ok((survivor, state))
}

/// From which survivor to go on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    /// Its place among the survivors.
    pub best: usize,
    /// Why it and no other.
    pub reason: String,
    /// The voters that are not among the survivors.
    pub lost: Vec<Member>,
    /// What whoever goes on should know.
    pub warnings: Vec<String>,
}

/// Why there is nothing to go on from, or nobody may.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RecoveryError {
    /// There is no usable folder.
    #[error("no data folder of a member can be used: give the folder of at least one survivor")]
    NoSurvivor,
    /// The folders do not belong together.
    #[error(
        "{one} belongs to cluster {one_cluster}, {other} to cluster {other_cluster}: give only folders of \
         one cluster"
    )]
    OtherCluster {
        /// A survivor.
        one: String,
        /// Its cluster.
        one_cluster: String,
        /// Another survivor.
        other: String,
        /// Its cluster.
        other_cluster: String,
    },
    /// One of the two is a copy.
    #[error("there are two folders of {0}: one of them is a copy, leave out the older")]
    Duplicate(String),
    /// A member runs.
    #[error(
        "{name} answers at {address}: stop it if it is one of the survivors; if it was thought lost, it is \
         not: start the others again"
    )]
    StillRunning {
        /// Its name.
        name: String,
        /// Where it answers.
        address: String,
    },
    /// Nothing is lost.
    #[error(
        "{survivors} of {voters} voters are here, which is a majority: nothing is lost, start them again as \
         they are and replace the others (member remove, member add)"
    )]
    Majority {
        /// How many are here.
        survivors: usize,
        /// Of how many.
        voters: usize,
    },
    /// What was committed is not the same in two folders.
    #[error(
        "{one} and {other} differ at {place}, which was committed: one of them is damaged, and nothing here \
         tells which; leave out the one whose disk is in doubt, or restore a backup"
    )]
    Diverged {
        /// A survivor.
        one: String,
        /// Another.
        other: String,
        /// Where.
        place: String,
    },
}

/// Judges the survivors. `answering` are the members, of whichever survivor knows them, that something
/// answers for at their address.
pub fn plan(survivors: &[Survivor], answering: &BTreeSet<MemberId>) -> Result<Plan, RecoveryError> {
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
    let mut here = BTreeSet::new();
    if let Some(twice) = survivors.iter().find(|one| !here.insert(one.member)) {
        return Err(RecoveryError::Duplicate(twice.name()));
    }
    let known = survivors.iter().flat_map(|one| &one.members);
    if let Some(member) = known.clone().find(|member| answering.contains(&member.id)) {
        let (name, address) = (chosen.name_of(member.id), member.peer_address.clone());
        return Err(RecoveryError::StillRunning { name, address });
    }
    let all: BTreeSet<MemberId> = chosen.voters.iter().flatten().copied().collect();
    // One that cut a tail off its log votes only once all the others have answered it.
    let votes = survivors.iter().filter(|one| !one.must_catch_up || all.is_subset(&here));
    let votes: BTreeSet<MemberId> = votes.map(|one| one.member).collect();
    if chosen.voters.iter().all(|set| set.intersection(&votes).count() > set.len() / 2) {
        let survivors = all.intersection(&here).count();
        return Err(RecoveryError::Majority { survivors, voters: all.len() });
    }
    for (n, one) in survivors.iter().enumerate() {
        for other in &survivors[..n] {
            if let Some(place) = divergence(one, other) {
                return Err(RecoveryError::Diverged { one: one.name(), other: other.name(), place });
            }
        }
    }
    let lost = all.difference(&here).map(|id| {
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
        (1, _) => "it is the only one".to_owned(),
        (all, equals) if all == equals => "its log goes as far as that of every other".to_owned(),
        _ => format!("its log goes furthest: to entry {} of term {}", chosen.last.0, chosen.last.1),
    };
    let lost: Vec<Member> = lost.collect();
    let mut warnings = vec![format!(
        "{} of {} voters are gone: what only they had is lost, even if it was acknowledged",
        lost.len(),
        all.len()
    )];
    if chosen.last.0 > chosen.committed {
        warnings.push(format!(
            "the entries behind {} may never have been acknowledged; they are kept",
            chosen.committed
        ));
    }
    if chosen.must_catch_up {
        warnings
            .push(format!("a torn tail was cut off the log of {}: its machine lost power", chosen.name()));
    }
    if !all.contains(&chosen.member) {
        warnings.push(format!("{} was a learner: it may lack what the voters had", chosen.name()));
    }
    Ok(Plan { best, reason, lost, warnings })
}

/// Where two survivors differ in what at least one of them, for entries, or both, for revisions, knew to be
/// committed.
fn divergence(one: &Survivor, other: &Survivor) -> Option<String> {
    let committed = one.committed.max(other.committed);
    let starts = one.terms.iter().chain(&other.terms).map(|(index, _)| *index);
    // Terms change at these places only, so two logs that agree there agree in between.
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

/// Puts `state`, which stands at [`backup::RESTORED_AT`], into an empty data folder that belongs to `member`
/// alone, in the cluster `cluster_id`. Neither id was ever used: members of the cluster before have nothing
/// to do with it.
pub async fn force_new_cluster<E: Env>(
    env: &E,
    state: &Mvcc,
    cluster_id: &str,
    member: &Member,
) -> io::Result<()> {
    backup::restore(env, state, std::slice::from_ref(member)).await?;
    folder::claim(env, cluster_id, member.id).await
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

    /// A survivor of `voters` whose log ends at `last` in `term`, all before it being of term 1.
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
            must_catch_up: false,
        }
    }

    fn judge(survivors: &[Survivor]) -> Result<Plan, RecoveryError> {
        plan(survivors, &BTreeSet::new())
    }

    #[track_caller]
    fn check_refused(survivors: &[Survivor], expected: &str) {
        let said = judge(survivors).map_err(|refusal| refusal.to_string());
        assert!(said.as_ref().is_err_and(|said| said.contains(expected)), "{expected:?}: {said:?}");
    }

    #[test]
    fn the_best_is_who_would_have_won_the_election() {
        // The later term counts for more than the longer log.
        let plan = judge(&[survivor(1, 5, 100, 2), survivor(2, 5, 80, 3)]).expect("a plan");
        assert_eq!(plan.best, 1);
        assert!(plan.reason.contains("entry 80 of term 3"), "{}", plan.reason);
        let lost: Vec<u64> = plan.lost.iter().map(|member| member.id.0).collect();
        assert_eq!(lost, [3, 4, 5]);
        assert_eq!(judge(&[survivor(2, 3, 80, 3)]).map(|plan| plan.best), Ok(0));
    }

    #[test]
    fn what_would_split_the_cluster_is_refused() {
        check_refused(&[], "no data folder");
        check_refused(&[survivor(1, 3, 70, 2), survivor(2, 3, 70, 2)], "2 of 3 voters are here");
        check_refused(&[survivor(1, 1, 70, 2)], "1 of 1 voters are here");
        check_refused(&[survivor(1, 5, 70, 2), survivor(1, 5, 71, 2)], "two folders of m1");
        let stranger = Survivor { cluster_id: "d".into(), ..survivor(2, 5, 70, 2) };
        check_refused(&[survivor(1, 5, 71, 2), stranger], "m2 to cluster d");
        let alive = plan(&[survivor(1, 3, 70, 2)], &[MemberId(3)].into());
        let said = alive.expect_err("refused").to_string();
        assert!(said.contains("m3 answers at host-3:2380"), "{said}");
    }

    #[test]
    fn one_that_cut_its_tail_has_no_vote_while_another_is_gone() {
        let torn = || Survivor { must_catch_up: true, ..survivor(1, 3, 70, 2) };
        assert!(judge(&[torn(), survivor(2, 3, 70, 2)]).is_ok());
        check_refused(&[torn(), survivor(2, 3, 70, 2), survivor(3, 3, 70, 2)], "3 of 3 voters are here");
    }

    #[test]
    fn both_quorums_of_a_change_count() {
        let changing = |id| Survivor {
            voters: vec![[1, 2, 3].map(MemberId).into(), [1, 4, 5].map(MemberId).into()],
            members: (1..=5).map(member).collect(),
            ..survivor(id, 3, 70, 2)
        };
        assert!(judge(&[changing(1), changing(2)]).is_ok());
        check_refused(&[changing(1), changing(2), changing(4)], "3 of 5 voters");
    }

    #[test]
    fn logs_may_differ_only_behind_what_was_committed() {
        // Both have a tail of their own that nobody acknowledged.
        assert!(judge(&[survivor(1, 5, 100, 2), survivor(2, 5, 80, 3)]).is_ok());
        let knows_more = Survivor { committed: LogIndex(65), ..survivor(2, 5, 80, 3) };
        check_refused(&[survivor(1, 5, 100, 2), knows_more], "differ at entry 60");
        let rotten = Survivor { hashes: vec![(Revision(30), 99)], ..survivor(2, 5, 80, 2) };
        check_refused(&[survivor(1, 5, 100, 2), rotten], "differ at revision 30");
    }
}
