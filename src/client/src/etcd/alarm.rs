//! Alarms, for clients that trust the node that answers.

use consensusctl_kv::{Alarm, AlarmOp, AlarmResponse, Op, SessionTag};
use futures_util::future::BoxFuture;

use super::any_node::AnyNode;
use crate::Error;
use crate::proto::UnexpectedResponse;
use crate::proto::pb::etcdserverpb as pb;
use crate::proto::pb::etcdserverpb::alarm_request::AlarmAction;
use crate::proto::pb::etcdserverpb::maintenance_client::MaintenanceClient;

impl AnyNode {
    /// Raises, disarms or lists alarms.
    pub(crate) fn alarm(
        &self,
        op: AlarmOp,
        tag: Option<SessionTag>,
    ) -> BoxFuture<'_, Result<AlarmResponse, Error>> {
        Box::pin(async move {
            let (action, alarm) = match op {
                AlarmOp::Raise(alarm) => (AlarmAction::Activate, Some(alarm)),
                AlarmOp::Disarm(alarm) => (AlarmAction::Deactivate, Some(alarm)),
                AlarmOp::List => (AlarmAction::Get, None),
            };
            let pb::AlarmMember { member_id, alarm } = alarm.map_or_default(Into::into);
            let request = pb::AlarmRequest { action: action.into(), member_id, alarm };
            let send =
                |connection, request| async move { MaintenanceClient::new(connection).alarm(request).await };
            let answer = self.call(Op::Alarm(op), tag, request, send).await?;
            let alarms = answer.alarms.into_iter().map(Alarm::try_from).collect::<Result<_, _>>();
            let alarms =
                alarms.map_err(|error: UnexpectedResponse| Error::Unknown { message: error.to_string() })?;
            Ok(AlarmResponse { revision: answer.header.map_or(0, |header| header.revision), alarms })
        })
    }
}
