//! The `xebecpb.Profile` service, a Xebec extension: reads and sets the cluster-wide election timeout.

use store_api::{Command, election_timeout};
use tonic::Status;

use crate::auth::Caller;
use crate::auth::state::AuthState;
use crate::context::ServerContext;
use crate::proto::xebecpb::{ElectionRequest, ElectionResponse};

impl ServerContext {
    /// Sets the desired election timeout if the request has one, then returns the current, desired and
    /// recommended values.
    pub(crate) async fn profile(
        &self,
        caller: Caller,
        request: ElectionRequest,
    ) -> Result<ElectionResponse, Status> {
        self.linearize().await?;
        self.auth.permit_authenticated(&caller)?;
        let desired = request.election_millis;
        if desired > 0 {
            let (min, max) = election_timeout::MILLIS_RANGE.into_inner();
            if !(min..=max).contains(&desired) {
                let reason =
                    format!("etcdserver: election timeout must be between {min} and {max} ms, got {desired}");
                return Err(Status::invalid_argument(reason));
            }
            let expected = self.operations.setting(election_timeout::DESIRED_SETTING).version;
            let (name, value) =
                (election_timeout::DESIRED_SETTING.to_owned(), election_timeout::encode(desired));
            self.write(&caller, Command::Set { name, expected, value }, AuthState::check_admin).await?;
        }
        let status = self.store.status();
        let desired = election_timeout::decode(&self.operations.setting(election_timeout::DESIRED_SETTING));
        Ok(ElectionResponse {
            header: Some(self.header()),
            running_millis: status.election_millis,
            wanted_millis: desired.unwrap_or(status.election_millis),
            recommended_millis: election_timeout::recommended(&status.counters),
        })
    }
}
