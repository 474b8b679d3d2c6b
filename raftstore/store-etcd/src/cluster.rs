//! The Cluster service.

use store_api::status::MemberKind;
use store_api::{ChangeError, Member, MemberId, Setting};
use tonic::Status;

use crate::auth::Caller;
use crate::errors::{self, status};
use crate::facade::Facade;
use crate::proto::etcdserverpb::{
    Member as WireMember, MemberAddRequest, MemberAddResponse, MemberListRequest, MemberListResponse,
    MemberPromoteRequest, MemberPromoteResponse, MemberRemoveRequest, MemberRemoveResponse,
    MemberUpdateRequest, MemberUpdateResponse,
};

/// The setting that names the members that are to vote as soon as they have caught up.
pub(crate) const TO_PROMOTE: &str = "etcd/to-promote";

impl Facade {
    fn members(&self) -> Vec<WireMember> {
        let members = self.store.status().members.into_iter();
        let to_promote = ids(&self.operations.setting(TO_PROMOTE));
        members
            .map(|(member, kind)| {
                // A member that was added to vote is shown as what it was added as.
                let learner = kind == MemberKind::Learner && !to_promote.contains(&member.id);
                self.wire(&member, learner)
            })
            .collect()
    }

    fn wire(&self, member: &Member, is_learner: bool) -> WireMember {
        let urls = member.client_url.split(',').filter(|url| !url.is_empty());
        let peer_url = |address: &str| format!("{}://{address}", self.peer_scheme);
        WireMember {
            id: member.id.0,
            name: member.name.clone(),
            peer_ur_ls: member.peer_address.split(',').map(peer_url).collect(),
            client_ur_ls: urls.map(str::to_owned).collect(),
            is_learner,
        }
    }

    /// A member. That it is not there is said only after what is committed was applied here: it may have
    /// been added through another member a moment ago.
    async fn find_member(&self, id: u64) -> Result<(Member, MemberKind), Status> {
        for proven in [false, true] {
            if proven {
                self.linearize().await?;
            }
            let members = self.store.status().members;
            if let Some(found) = members.into_iter().find(|(member, _)| member.id.0 == id) {
                return Ok(found);
            }
        }
        Err(status(errors::MEMBER_NOT_FOUND))
    }

    /// As etcd, refuses a further voter while too few of those that were added have ever started: the
    /// first who does not come would cost the quorum. One member alone may always get a second.
    fn check_started(&self, members: &[(Member, MemberKind)]) -> Result<(), Status> {
        let to_promote = ids(&self.operations.setting(TO_PROMOTE));
        let votes = |(member, kind): &&(Member, MemberKind)| {
            *kind == MemberKind::Voter || to_promote.contains(&member.id)
        };
        let voting: Vec<_> = members.iter().filter(votes).collect();
        // A member's name comes with its first start.
        let started = voting.iter().filter(|(member, _)| !member.name.is_empty()).count();
        let with_it = voting.len() + 1;
        let quorum = with_it / 2 + 1;
        if started >= quorum || (started == 1 && voting.len() == 1) {
            return Ok(());
        }
        Err(status(errors::MEMBER_NOT_ENOUGH_STARTED))
    }

    pub(crate) async fn member_list(
        &self,
        caller: Caller,
        request: MemberListRequest,
    ) -> Result<MemberListResponse, Status> {
        if request.linearizable {
            self.linearize().await?;
        }
        self.auth.permit_anybody(&caller)?;
        Ok(MemberListResponse { header: Some(self.header()), members: self.members() })
    }

    /// Adds a member, always as a learner; one that is to vote is promoted as soon as it has caught up,
    /// so that adding it never endangers the quorum.
    pub(crate) async fn member_add(
        &self,
        caller: Caller,
        request: MemberAddRequest,
    ) -> Result<MemberAddResponse, Status> {
        self.auth.permit_admin(&caller)?;
        let peer_address = peer_address(&request.peer_ur_ls)?;
        // Never used before, whatever was removed.
        let id = MemberId(rand::random_range(1..u64::MAX));
        let member = Member { id, name: String::new(), peer_address, client_url: String::new() };
        self.linearize().await?;
        let members = self.store.status().members;
        if members.iter().any(|(other, _)| other.shares_address(&member)) {
            return Err(status(errors::PEER_URL_EXISTS));
        }
        if !request.is_learner {
            self.check_started(&members)?;
        }
        if request.is_learner && members.iter().any(|(_, kind)| *kind == MemberKind::Learner) {
            return Err(status(errors::TOO_MANY_LEARNERS));
        }
        if !request.is_learner {
            self.note_to_promote(|ids| ids.push(id)).await?;
        }
        let added = self.operations.add_learner(member.clone(), self.limits.request_timeout).await;
        added.map_err(of_change)?;
        Ok(MemberAddResponse {
            header: Some(self.header()),
            member: Some(self.wire(&member, request.is_learner)),
            members: self.members(),
        })
    }

    pub(crate) async fn member_remove(
        &self,
        caller: Caller,
        request: MemberRemoveRequest,
    ) -> Result<MemberRemoveResponse, Status> {
        self.auth.permit_admin(&caller)?;
        let (member, _) = self.find_member(request.id).await?;
        let removed = self.operations.remove(member.id, self.limits.request_timeout).await;
        removed.map_err(of_change)?;
        Ok(MemberRemoveResponse { header: Some(self.header()), members: self.members() })
    }

    pub(crate) async fn member_update(
        &self,
        caller: Caller,
        request: MemberUpdateRequest,
    ) -> Result<MemberUpdateResponse, Status> {
        self.auth.permit_admin(&caller)?;
        let peer_address = peer_address(&request.peer_ur_ls)?;
        let (member, _) = self.find_member(request.id).await?;
        let member = Member { peer_address, ..member };
        let others = self.store.status().members;
        if others.iter().any(|(other, _)| other.id != member.id && other.shares_address(&member)) {
            return Err(status(errors::PEER_URL_EXISTS));
        }
        self.operations.update(member, self.limits.request_timeout).await.map_err(of_change)?;
        Ok(MemberUpdateResponse { header: Some(self.header()), members: self.members() })
    }

    pub(crate) async fn member_promote(
        &self,
        caller: Caller,
        request: MemberPromoteRequest,
    ) -> Result<MemberPromoteResponse, Status> {
        self.auth.permit_admin(&caller)?;
        let (member, kind) = self.find_member(request.id).await?;
        if kind == MemberKind::Voter {
            return Err(status(errors::MEMBER_NOT_LEARNER));
        }
        let promoted = self.operations.promote(member.id, self.limits.request_timeout).await;
        promoted.map_err(of_change)?;
        Ok(MemberPromoteResponse { header: Some(self.header()), members: self.members() })
    }

    /// Changes the list of members that are to vote.
    async fn note_to_promote(&self, change: impl Fn(&mut Vec<MemberId>)) -> Result<(), Status> {
        loop {
            let setting = self.operations.setting(TO_PROMOTE);
            let mut noted = ids(&setting);
            change(&mut noted);
            let value: Vec<u8> = noted.iter().flat_map(|id| id.0.to_le_bytes()).collect();
            let command = store_api::Command::Set {
                name: TO_PROMOTE.to_owned(),
                expected: setting.version,
                value: value.into(),
            };
            match self.propose(command, "").await {
                Ok(_) => return Ok(()),
                // Whoever was first has changed it, so that this ends with the last of them.
                Err(store_api::WriteError::SettingChanged { .. }) => {}
                Err(error) => return Err(errors::of_write(error)),
            }
        }
    }

    /// One round of the leader's duty towards members that were added to vote: promotes those that have
    /// caught up, and forgets those that vote or are gone.
    pub(crate) async fn promote_waiting(&self) {
        let noted = ids(&self.operations.setting(TO_PROMOTE));
        if noted.is_empty() || self.operations.member_status().leader != Some(MemberId(self.member_id)) {
            return;
        }
        let members = self.store.status().members;
        for id in noted {
            let done = match members.iter().find(|(member, _)| member.id == id) {
                // Named before it is added; one whose adding failed is forgotten with the next that votes.
                None => false,
                Some((_, MemberKind::Voter)) => true,
                // Not before it has shown itself: its name comes with its first start.
                Some((member, MemberKind::Learner)) if member.name.is_empty() => false,
                Some((_, MemberKind::Learner)) => {
                    let promoted = self.operations.promote(id, self.limits.request_timeout).await;
                    promoted
                        .inspect_err(|error| tracing::debug!(%id, %error, "a member does not vote yet"))
                        .is_ok()
                }
            };
            if done {
                let forgotten = self
                    .note_to_promote(|ids| {
                        ids.retain(|noted| {
                            *noted != id && members.iter().any(|(member, _)| member.id == *noted)
                        });
                    })
                    .await;
                if let Err(error) = forgotten {
                    tracing::debug!(%error, "the list of members that are to vote was not changed");
                }
            }
        }
    }
}

fn ids(setting: &Setting) -> Vec<MemberId> {
    setting.value.as_chunks::<8>().0.iter().map(|id| MemberId(u64::from_le_bytes(*id))).collect()
}

/// The addresses in peer URLs, as a [`Member`] has them.
fn peer_address(urls: &[String]) -> Result<String, Status> {
    let address = |url: &String| {
        let url: http::Uri = url.parse().ok()?;
        let known = matches!(url.scheme_str(), Some("http" | "https"));
        let authority = url.authority().filter(|authority| known && authority.port().is_some());
        authority.map(ToString::to_string)
    };
    let addresses: Option<Vec<String>> = urls.iter().map(address).collect();
    let addresses = addresses.filter(|addresses| !addresses.is_empty());
    Ok(addresses.ok_or_else(|| status(errors::MEMBER_BAD_URLS))?.join(","))
}

fn of_change(error: ChangeError) -> Status {
    match error {
        ChangeError::MemberNotFound(_) => status(errors::MEMBER_NOT_FOUND),
        ChangeError::AddressTaken(_) => status(errors::PEER_URL_EXISTS),
        ChangeError::NotLearner(_) => status(errors::MEMBER_NOT_LEARNER),
        ChangeError::NotReady(_) => status(errors::LEARNER_NOT_READY),
        ChangeError::LastVoter(_) => status(errors::MEMBER_NOT_ENOUGH_STARTED),
        ChangeError::QuorumLost(why) => {
            // etcd's text has no room for why.
            tracing::warn!(why, "a change of the membership is refused");
            status(errors::UNHEALTHY)
        }
        ChangeError::NotLeader => status(errors::NOT_LEADER),
        ChangeError::NoLeader => status(errors::NO_LEADER),
        ChangeError::Rejected(why) => Status::failed_precondition(format!("etcdserver: {why}")),
        ChangeError::Unknown(_) => status(errors::TIMEOUT),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_url_has_a_scheme_and_a_port() {
        let address = |url: &str| peer_address(&[url.to_owned()]).ok();
        assert_eq!(address("http://10.0.0.1:2380").as_deref(), Some("10.0.0.1:2380"));
        assert_eq!(address("https://[::1]:2380").as_deref(), Some("[::1]:2380"));
        assert_eq!(address("10.0.0.1:2380"), None);
        assert_eq!(address("http://10.0.0.1"), None);
        assert_eq!(peer_address(&[]).ok(), None);
        let two = ["http://10.0.0.1:2380", "http://10.0.1.1:2380"].map(str::to_owned);
        assert_eq!(peer_address(&two).ok().as_deref(), Some("10.0.0.1:2380,10.0.1.1:2380"));
    }
}
