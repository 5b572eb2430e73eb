//! Orders about the coordinators' membership: the same on a gateway and a coordinator; and what the
//! coordinators' leader has the director record of them.

use plinth_system_config::{Coordinator, MembersError, Recorded};
use plinth_types::{ConfigVersion, Epoch, ServiceRef};
use serde::{Deserialize, Serialize};

use crate::config::PatchState;
use crate::coordinator::FoundingMember;
use crate::{Endpoint, ErrorCode, Nothing, Problem};

/// `POST /v1/members`: adds a coordinator that is running and waiting to join.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct AddMember {
    /// The coordinator, such as `coordinator-1@node-4`.
    pub service: ServiceRef,
    /// The coordinator's address, as `host:port`. The host name is resolved for each connection.
    #[schema(min_length = 3, max_length = 261)]
    pub address: String,
}

/// Adds a coordinator to the group, or removes one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct OrderMember {
    /// The coordinator's service name and node, such as `coordinator-1@node-1`.
    pub service: ServiceRef,
    /// The coordinator's address, as `host:port`. If omitted, the coordinator is removed.
    #[serde(default)]
    pub address: Option<String>,
    /// Validate the change without applying it.
    #[serde(default)]
    pub dry_run: bool,
}

impl OrderMember {
    /// What it does, for people.
    #[must_use]
    pub fn describe(&self) -> String {
        let service = &self.service;
        match &self.address {
            Some(address) => format!("{service} at {address} becomes a coordinator of the group"),
            None => format!("{service} leaves the coordinators' group"),
        }
    }
}

/// The result of a membership change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct MemberOrdered {
    /// The state of the change at the time of the response.
    pub state: PatchState,
    /// The number of the current configuration. A dry run does not change it.
    pub config_version: ConfigVersion,
    /// The epoch in which the change was made.
    pub epoch: Epoch,
    /// The coordinator's service name and node, such as `coordinator-1@node-1`.
    pub service: ServiceRef,
    /// Whether the coordinator is a member after the change.
    pub member: bool,
    /// The members after the change.
    pub members: Vec<FoundingMember>,
    /// A warning about the result, if any.
    #[serde(default)]
    pub note: Option<String>,
}

impl MemberOrdered {
    /// The answer: `members` are those of the configuration, or those that there would be.
    #[must_use]
    pub fn new(
        order: &OrderMember,
        state: PatchState,
        recorded: &Recorded,
        members: &[Coordinator],
        epoch: Epoch,
    ) -> MemberOrdered {
        let count = members.len();
        let note = count.is_multiple_of(2).then(|| {
            format!(
                "{count} coordinators tolerate no more failures than {}; add or remove one",
                count - 1
            )
        });
        MemberOrdered {
            state,
            config_version: recorded.config.config_version,
            epoch,
            service: order.service.clone(),
            member: order.address.is_some(),
            members: members.iter().map(as_member).collect(),
            note,
        }
    }
}

/// A coordinator of the configuration as the group's list shows it.
#[must_use]
pub fn as_member(coordinator: &Coordinator) -> FoundingMember {
    FoundingMember {
        service: coordinator.service.clone(),
        raft_id: coordinator.raft_id,
        address: coordinator.address.clone().unwrap_or_default(),
    }
}

/// The leader's request that the director of a ready epoch record the membership.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct RecordMembers {
    /// The number of the configuration that is changed. Another one is refused.
    pub expected: ConfigVersion,
    /// The members; during a change, the old ones.
    pub coordinators: Vec<Coordinator>,
    /// The new members at the start of a change; empty at its end.
    pub next_coordinators: Vec<Coordinator>,
    /// A description of the change.
    pub what: String,
}

/// The membership is recorded and stored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct MembersRecorded {
    /// The number of the resulting configuration.
    pub config_version: ConfigVersion,
}

/// Why a coordinator can't join or leave, as a problem.
#[must_use]
pub fn refused(error: &MembersError) -> Problem {
    let code = match error {
        MembersError::Unknown(_) => ErrorCode::NotFound,
        MembersError::WrongKind(_) => ErrorCode::InvalidRequest,
        MembersError::Elsewhere { .. }
        | MembersError::SharedAddress { .. }
        | MembersError::RemovedNode(_)
        | MembersError::Last(_)
        | MembersError::TooMany { .. }
        | MembersError::UnderWay { .. }
        | MembersError::TooFar(_)
        | MembersError::NoMajority { .. }
        | MembersError::Invalid(_) => ErrorCode::Unsatisfiable,
    };
    Problem::new(code, error.to_string()).with("field", "service")
}

/// `PUT /v1/members` of a gateway or coordinator.
pub const ORDER_MEMBER: Endpoint<OrderMember, MemberOrdered> = Endpoint::put("/v1/members");
/// `POST /v1/members` at a gateway or coordinator.
pub const ADD_MEMBER: Endpoint<AddMember, MemberOrdered> = Endpoint::post("/v1/members");
/// `DELETE /v1/members/{service}` at a gateway or coordinator.
pub const REMOVE_MEMBER: Endpoint<Nothing, MemberOrdered> =
    Endpoint::delete("/v1/members/{service}");
/// `PUT /v1/members` of a director.
pub const RECORD_MEMBERS: Endpoint<RecordMembers, MembersRecorded> = Endpoint::put("/v1/members");
