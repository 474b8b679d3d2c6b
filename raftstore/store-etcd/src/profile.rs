//! The Profile service, which is not etcd's: the members' election time.

use store_api::{Command, election_timeout};
use tonic::Status;

use crate::auth::Caller;
use crate::auth::state::AuthState;
use crate::facade::Facade;
use crate::proto::xebecpb::{ElectionRequest, ElectionResponse};

impl Facade {
    /// Tells of the election time, after another is wanted if one is named.
    pub(crate) async fn profile(
        &self,
        caller: Caller,
        request: ElectionRequest,
    ) -> Result<ElectionResponse, Status> {
        self.linearize().await?;
        self.auth.permit_anybody(&caller)?;
        let wanted = request.election_millis;
        if wanted > 0 {
            let (least, most) = election_timeout::MILLIS_RANGE.into_inner();
            if !(least..=most).contains(&wanted) {
                let why = format!("etcdserver: an election time has {least} to {most} ms, not {wanted}");
                return Err(Status::invalid_argument(why));
            }
            let expected = self.operations.setting(election_timeout::DESIRED_SETTING).version;
            let (name, value) = (election_timeout::DESIRED_SETTING.to_owned(), election_timeout::encode(wanted));
            self.write(&caller, Command::Set { name, expected, value }, AuthState::check_admin).await?;
        }
        let status = self.store.status();
        let wanted = election_timeout::decode(&self.operations.setting(election_timeout::DESIRED_SETTING));
        Ok(ElectionResponse {
            header: Some(self.header()),
            running_millis: status.election_millis,
            wanted_millis: wanted.unwrap_or(status.election_millis),
            recommended_millis: election_timeout::recommended(&status.counters),
        })
    }
}
