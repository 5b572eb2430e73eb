//! Routes: decode, find the leader, call, encode.

mod backup;
mod config;
mod config_change;
mod coordinated_state;
mod founding;
mod health;
mod leader;
mod level;
mod manual_recovery;
mod members;
mod node_state;
mod nodes;
mod raft;
mod status;
mod tunnel;
mod users;
mod voter;

use std::convert::Infallible;
use std::sync::Arc;

use axum::extract::FromRequestParts;
use http::request::Parts;
use http::{HeaderMap, HeaderValue};
use plinth_api::backup::CHANGE_BACKUP;
use plinth_api::client_trust::CHANGE_CLIENT_TRUST;
use plinth_api::config::{PATCH_CONFIG, PatchQuery, RAISE_LEVEL};
use plinth_api::coordinator::{self, NodesQuery, PlanQuery, ReportQuery};
use plinth_api::import::SKIP_VERSIONS;
use plinth_api::issuers::CHANGE_ISSUER;
use plinth_api::members::{ADD_MEMBER, ORDER_MEMBER, REMOVE_MEMBER};
use plinth_api::node_faults::REPORT_FAULTS;
use plinth_api::nodes::{DRAIN_NODE, ORDER_NODE, REMOVE_NODE, USE_NODE_AGAIN};
use plinth_api::users::{CHANGE_ACCOUNTS, CHANGE_USER};
use plinth_api::{ErrorCode, HEADER_FROM, HEADER_SERVED_BY};
use plinth_service::{
    CHANGE_MADE, Fails as _, Failure, Json, LED, Routes, STORED, SharedRoutes, operations,
};
use plinth_types::{NodeId, ServiceKind, ServiceRef};
use utoipa_axum::routes;

use crate::node::Node;
use crate::raft::{APPEND, CALL_BACK, ECHO, PRE_VOTE, PROGRESS, SNAPSHOT, SURVEY, TRANSFER, VOTE};

/// The refusals of what an operator may have to decide.
const PLANNED: &[ErrorCode] = &[
    ErrorCode::NotFound,
    ErrorCode::NoQuorum,
    ErrorCode::NotReady,
    ErrorCode::PeerUnavailable,
    ErrorCode::DiskFull,
    ErrorCode::Damaged,
];

/// The refusals of a Raft message that only an admitted member may receive.
const ADMITTED: &[ErrorCode] = &[ErrorCode::WrongGroup, ErrorCode::NotReady];

/// Descriptions that several operations share.
const DURABLE: &str = "The change is durable, or was not needed";
const NODE_NAME: &str = "The node's name, such as node-4";

/// What the handlers share.
pub(crate) type Shared = Arc<Node>;

/// An answer with who served it.
pub(crate) type Served<T> = Result<(HeaderMap, Json<T>), Failure>;

/// Every route, still without its state.
pub(crate) fn shared_routes() -> &'static Routes<Shared> {
    static ROUTES: SharedRoutes<Shared> = SharedRoutes::new();
    ROUTES.get_or_init(routes)
}

fn routes() -> Routes<Shared> {
    Routes::new()
        .describe(
            "Plinth coordinator",
            "The epoch and the recorded layout, in Raft; the appointment of directors.",
        )
        .browsable()
        .service(routes!(tunnel::tunnel).fails(&[ErrorCode::NotFound, ErrorCode::PeerUnavailable]))
        .observer(routes!(status::config).fails(LED))
        .observer(routes!(status::layout).fails(LED))
        .merge(status_routes())
        .merge(nodes_routes())
        .merge(users_routes())
        .merge(backup_routes())
        .merge(members_routes())
        .merge(raft_routes())
        .merge(holding_routes())
        .merge(founding_routes())
}

// There is one table for each tag of the OpenAPI document.

fn status_routes() -> Routes<Shared> {
    operations! {
        tag = "status";

        /// Leader, members, epoch, director, and how this coordinator started
        observer: custom(coordinator::STATUS, status::status);
        /// Changes parameters
        administrator: custom(PATCH_CONFIG, config::patch_config)
            .parameters::<PatchQuery>()
            .if_match("The ETag of the current configuration, or *")
            .returns_made_or_recorded()
            .fails(LED)
            .fails(config::REFUSALS);
        /// Raises the format level, irreversibly
        administrator: custom(RAISE_LEVEL, level::raise_format_level)
            .parameters::<PatchQuery>()
            .if_match("The ETag of the current configuration, or *")
            .returns_made_or_recorded()
            .fails(LED)
            .fails(level::REFUSALS);
        /// The last recoveries, newest first
        observer: custom(coordinator::RECOVERIES, status::recoveries).fails(LED);
        /// Begins a new epoch
        administrator: custom(coordinator::BEGIN_RECOVERY, status::begin_recovery)
            .fails(LED)
            .fails(&[ErrorCode::Overloaded]);
        /// Begins a new epoch above a version
        service: custom(SKIP_VERSIONS, status::skip_versions)
            .fails(LED)
            .fails(&[ErrorCode::Overloaded]);
        /// A manual recovery plan, if the cluster cannot recover by itself
        observer: custom(coordinator::RECOVERY_PLAN, manual_recovery::recovery_plan)
            .parameters::<PlanQuery>()
            .fails(PLANNED);
        /// Applies the recovery plan
        administrator: custom(coordinator::CARRY_OUT, manual_recovery::carry_out)
            .fails(PLANNED)
            .fails(&[ErrorCode::Superseded]);
        /// How many node failures the cluster tolerates, and what is missing
        observer: custom(coordinator::HEALTH, health::health);
    }
}

fn nodes_routes() -> Routes<Shared> {
    operations! {
        tag = "nodes";

        /// The running nodes, and those that are draining or removed
        observer: custom(coordinator::NODES, nodes::nodes).parameters::<NodesQuery>();
        /// Registers a node or renews its registration. Refused if another running foreman has the node's name
        service: custom(coordinator::REPORT, nodes::report_node)
            .parameters::<ReportQuery>()
            .fails(LED)
            .fails(&[ErrorCode::DuplicateName]);
        /// Moves all services and data off a node
        administrator: custom(DRAIN_NODE, node_state::drain_node)
            .path_parameter::<NodeId>("node", NODE_NAME)
            .parameters::<PatchQuery>()
            .returns_made_or_recorded()
            .fails(LED)
            .fails(node_state::REFUSALS);
        /// Returns a draining or removed node to service
        administrator: custom(USE_NODE_AGAIN, node_state::use_node_again)
            .path_parameter::<NodeId>("node", NODE_NAME)
            .parameters::<PatchQuery>()
            .returns_made_or_recorded()
            .fails(LED)
            .fails(node_state::REFUSALS);
        /// Removes a drained node, which is then not used even if it reports
        administrator: custom(REMOVE_NODE, node_state::remove_node)
            .path_parameter::<NodeId>("node", NODE_NAME)
            .parameters::<PatchQuery>()
            .returns_made_or_recorded()
            .fails(LED)
            .fails(node_state::REFUSALS);
        /// Changes the state of a node, as forwarded by a gateway or coordinator
        administrator: custom(ORDER_NODE, node_state::order_node)
            .returns_made_or_recorded()
            .fails(LED)
            .fails(node_state::REFUSALS);
        /// The processes of the cluster
        observer: custom(coordinator::PROCESSES, nodes::processes);
    }
}

fn users_routes() -> Routes<Shared> {
    operations! {
        tag = "users";

        /// Adds, changes or removes a user, as forwarded by a gateway
        administrator: custom(CHANGE_USER, users::change_user)
            .returns(DURABLE)
            .fails(LED)
            .fails(plinth_api::users::REFUSALS);
        /// Adds, changes or removes an issuer of users' tokens, as forwarded by a gateway
        administrator: custom(CHANGE_ISSUER, users::change_issuer)
            .returns(DURABLE)
            .fails(LED)
            .fails(plinth_api::users::REFUSALS);
        /// Changes the certificates that etcd's clients need, as forwarded by a gateway.
        service: custom(CHANGE_CLIENT_TRUST, users::change_client_trust)
            .returns(DURABLE)
            .fails(LED)
            .fails(plinth_api::users::REFUSALS);
        /// Changes users, roles or the switch for authentication, as forwarded by a gateway.
        service: custom(CHANGE_ACCOUNTS, users::change_accounts)
            .returns(DURABLE)
            .fails(LED)
            .fails(plinth_api::users::REFUSALS)
            .fails(&[ErrorCode::PreconditionFailed]);
    }
}

fn backup_routes() -> Routes<Shared> {
    operations! {
        tag = "backup";

        /// Starts or stops the backup, or begins or ends a restore, as forwarded by a gateway.
        service: custom(CHANGE_BACKUP, backup::change_backup)
            .returns(DURABLE)
            .fails(LED)
            .fails(plinth_api::backup::REFUSALS);
    }
}

fn members_routes() -> Routes<Shared> {
    operations! {
        tag = "members";

        /// The members of the coordinators' group, and the new membership if a change is in progress
        observer: custom(coordinator::MEMBERS, members::members).fails(LED);
        /// Adds a running coordinator to the group
        administrator: custom(ADD_MEMBER, members::add_member)
            .parameters::<PatchQuery>()
            .returns(CHANGE_MADE)
            .fails(LED)
            .fails(members::REFUSALS);
        /// Removes a coordinator from the group
        administrator: custom(REMOVE_MEMBER, members::remove_member)
            .path_parameter::<ServiceRef>("service", "The coordinator, such as coordinator-1@node-1")
            .parameters::<PatchQuery>()
            .returns(CHANGE_MADE)
            .fails(LED)
            .fails(members::REFUSALS);
        /// Adds or removes a coordinator, as forwarded by a gateway or coordinator
        administrator: custom(ORDER_MEMBER, members::order_member)
            .returns(CHANGE_MADE)
            .fails(LED)
            .fails(members::REFUSALS);
        /// Registers a coordinator's new address, or its new identity after it has lost its votes
        service: custom(coordinator::JOIN, members::join)
            .fails(LED)
            .fails(&[ErrorCode::WrongGroup, ErrorCode::DuplicateName]);
    }
}

fn raft_routes() -> Routes<Shared> {
    operations! {
        tag = "raft";

        /// Makes one attempt to move the leadership to a node, as forwarded by a gateway
        service: custom(coordinator::MOVE_LEADER, leader::move_leader).fails(LED);
        /// Succeeds if this coordinator is a voter that leads or that the leader reaches
        service: custom(coordinator::VOTER, voter::voter).fails(&[ErrorCode::NotReady]);
        /// Appends entries, or serves as the leader's heartbeat
        service: opaque_json(APPEND, raft::append).fails(ADMITTED);
        /// Asks whether a vote would be granted, and changes nothing
        service: opaque_json(PRE_VOTE, raft::pre_vote).fails(ADMITTED);
        /// Stands for election at the request of a leader that is stopping
        service: opaque_json(TRANSFER, raft::transfer).fails(ADMITTED);
        /// Calls the sender, and reports whether it has responded
        service: opaque_json(CALL_BACK, raft::call_back).fails(&[ErrorCode::WrongGroup]);
        /// Returns the request, to show that large packets pass in both directions
        service: custom(ECHO, raft::member_echo);
        /// Counts the voters that this coordinator can call, and that can call it
        service: opaque_json(SURVEY, raft::survey).fails(&[ErrorCode::WrongGroup]);
        /// Asks for a vote
        service: opaque_json(VOTE, raft::vote).fails(ADMITTED);
        /// Sends a piece of a snapshot
        service: opaque_json(SNAPSHOT, raft::snapshot).fails(ADMITTED);
        /// Returns what a member has acknowledged and must therefore still have
        service: opaque_json(PROGRESS, raft::member_progress).fails(&[ErrorCode::WrongGroup]);
    }
}

fn holding_routes() -> Routes<Shared> {
    operations! {
        tag = "holding";

        /// Returns the coordinators' state, read linearizably
        service: custom(coordinator::COORDINATED_STATE, coordinated_state::coordinated).fails(LED);
        /// Compare-and-set of the layout
        service: custom(coordinator::RECORD, coordinated_state::record)
            .fails(LED)
            .fails(&[ErrorCode::Superseded]);
        /// An epoch has become ready
        service: custom(coordinator::READY, coordinated_state::ready)
            .fails(LED)
            .fails(&[ErrorCode::Superseded]);
        /// Records why a director is exiting
        service: custom(coordinator::EPOCH_ENDED, coordinated_state::farewell).fails(LED);
        /// Replaces this coordinator's copy of the nodes' recent faults
        service: custom(REPORT_FAULTS, coordinated_state::node_faults);
    }
}

fn founding_routes() -> Routes<Shared> {
    operations! {
        tag = "founding";

        /// Returns the state of this coordinator's Raft store
        service: custom(coordinator::BOOTSTRAP, founding::bootstrap).fails(STORED);
        /// Promises to take part in no lower ballot
        service: json(coordinator::PROMISE, founding::promise).fails(STORED);
        /// Accepts a founding
        service: json(coordinator::ACCEPT, founding::accept).fails(STORED);
        /// Adopts a founding that the required coordinators have accepted
        service: json(coordinator::CHOSEN, founding::chosen).fails(STORED);
    }
}

/// True if another coordinator has forwarded the request, which is then not forwarded again.
pub(crate) struct Forwarded(pub bool);

impl<S: Sync> FromRequestParts<S> for Forwarded {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Infallible> {
        let from = parts.headers.get(HEADER_FROM).and_then(|value| value.to_str().ok());
        let from = from.and_then(|text| text.parse::<ServiceRef>().ok());
        Ok(Forwarded(from.is_some_and(|from| from.kind() == ServiceKind::Coordinator)))
    }
}

/// Says who has served it.
fn served<T>(by: &ServiceRef, answer: T) -> (HeaderMap, Json<T>) {
    let mut headers = HeaderMap::new();
    if let Ok(value) = HeaderValue::try_from(by.to_string()) {
        headers.insert(HEADER_SERVED_BY, value);
    }
    (headers, Json(answer))
}
