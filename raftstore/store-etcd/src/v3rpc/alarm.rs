//! `Maintenance.Alarm`: lists, activates and deactivates alarms.

use bytes::Bytes;
use store_api::{Command, WriteError};
use tonic::Status;

use crate::alarms::SETTING;
use crate::auth::Caller;
use crate::context::ServerContext;
use crate::errors::{self, status};
use crate::proto::etcdserverpb::alarm_request::AlarmAction;
use crate::proto::etcdserverpb::{AlarmMember, AlarmRequest, AlarmResponse};

/// Maximum number of attempts when an update conflicts with a concurrent one.
const ATTEMPTS_MAX: usize = 16;

impl ServerContext {
    pub(crate) async fn alarm(&self, caller: Caller, request: AlarmRequest) -> Result<AlarmResponse, Status> {
        let action = AlarmAction::try_from(request.action)
            .map_err(|_| Status::invalid_argument("etcdserver: unknown alarm action"))?;
        let permit = match action {
            AlarmAction::Get => self.auth.permit_authenticated(&caller)?,
            AlarmAction::Activate | AlarmAction::Deactivate => self.auth.permit_admin(&caller)?,
        };
        if action == AlarmAction::Get {
            let all = self.alarms.all(self.member_id).into_iter();
            let wanted = |alarm: &AlarmMember| {
                (request.member_id == 0 || alarm.member_id == request.member_id)
                    && (request.alarm == 0 || alarm.alarm == request.alarm)
            };
            return Ok(AlarmResponse { header: Some(self.header()), alarms: all.filter(wanted).collect() });
        }
        for _ in 0..ATTEMPTS_MAX {
            let (version, before) = self.alarms.raised();
            let mut after = before.clone();
            let key = (request.member_id, request.alarm);
            let changed = match action {
                AlarmAction::Activate if request.alarm != 0 => {
                    after.insert(key);
                    vec![key]
                }
                // A zero member ID or alarm type matches all.
                AlarmAction::Deactivate => {
                    let gone = |raised: &(u64, i32)| {
                        (request.member_id == 0 || raised.0 == request.member_id)
                            && (request.alarm == 0 || raised.1 == request.alarm)
                    };
                    after.retain(|raised| !gone(raised));
                    before.iter().copied().filter(gone).collect()
                }
                AlarmAction::Get | AlarmAction::Activate => Vec::new(),
            };
            let alarms =
                changed.iter().map(|(member_id, alarm)| AlarmMember { member_id: *member_id, alarm: *alarm });
            let response = AlarmResponse { header: Some(self.header()), alarms: alarms.collect() };
            if after == before {
                return Ok(response);
            }
            let value: Vec<u8> = after
                .iter()
                .flat_map(|(member, alarm)| [&member.to_le_bytes()[..], &alarm.to_le_bytes()].concat())
                .collect();
            let command =
                Command::Set { name: SETTING.to_owned(), expected: version, value: Bytes::from(value) };
            match self.propose(command, &permit.user).await {
                Ok(_) => return Ok(response),
                Err(WriteError::SettingChanged { .. }) => {}
                Err(error) => return Err(errors::write_error_status(error)),
            }
        }
        Err(status(errors::TIMEOUT))
    }
}
