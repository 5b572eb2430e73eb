//! The leader's side of a coordinator's request to join: with a new address, with a new Raft id, or as a new member.

use std::sync::Arc;

use futures::future::join;
use plinth_api::common::INFO;
use plinth_api::coordinator::{FoundingMember, JoinRequest};
use plinth_api::{ErrorCode, Nothing, Target};
use plinth_service::Failure;
use plinth_system_config::names_of;

use super::driver::Membership;
use crate::config::ALIVE_LIMIT;
use crate::consensus::{Group, Seat};
use crate::env::Env;

/// Handles a request to join. Succeeds once the coordinator is a voter with the requested Raft id and address.
///
/// # Errors
/// The coordinator is not a member yet, another process has its name, or the membership cannot be changed now.
pub(crate) async fn admit(
    membership: Arc<Membership>,
    group: Group,
    request: JoinRequest,
) -> Result<(), Failure> {
    let JoinRequest { member, .. } = request;
    let state = group.read().await?;
    if state.group.is_none() {
        // A joiner does not have the founding, so it could not commit it if it became the leader.
        let detail = "the group's initial state is not recorded yet";
        return Err(Failure::new(ErrorCode::NotReady, detail));
    }

    // A voter with this Raft id can only have changed its address.
    let seats = group.seats();
    let mut voters = seats.voters.iter().flatten();
    if let Some(known) = voters.clone().find(|known| known.raft_id == member.raft_id) {
        if known.address == member.address {
            return Ok(());
        }
        check_no_duplicate(membership.env(), known, &member).await?;
        tracing::info!(service = %member.service, from = known.address, to = member.address, "answers elsewhere now");
        membership.env().context.runtime().mark("coordinator.members.elsewhere");
        return membership.set_address(&group, &member).await;
    }

    // A voter with this name and another Raft id has lost its disk.
    if let Some(known) = voters.find(|known| known.service == member.service) {
        check_no_duplicate(membership.env(), known, &member).await?;
        return membership.replace_voter(&group, member).await;
    }

    // A coordinator that an operator is adding becomes a learner, and the driver promotes it.
    let next_members = state.recorded.as_ref().map(|recorded| &recorded.config.next_coordinators);
    if next_members.is_some_and(|next_members| names_of(next_members).contains(&member.service)) {
        if !seats.learners.iter().any(|known| known.raft_id == member.raft_id) {
            membership.set_address(&group, &member).await?;
        }
        return Err(Failure::new(ErrorCode::NotReady, "it is being added"));
    }

    let detail = format!(
        "it is not a member of the group; add it with `plinth members add {} {}`",
        member.service, member.address
    );
    Err(Failure::new(ErrorCode::NotReady, detail))
}

/// Refuses a joiner if another process with its name is running at the address that the group knows.
async fn check_no_duplicate(
    env: &Env,
    known: &Seat,
    joiner: &FoundingMember,
) -> Result<(), Failure> {
    if known.address == joiner.address {
        return Ok(());
    }

    // Both addresses may reach the same process, so compare the incarnations.
    let process_at = async |address: &str| {
        let (peers, target) = (env.context.peers(), Target::address(address));
        let info = peers.call(&target, &INFO, &Nothing {}, None, ALIVE_LIMIT).await.ok()?;
        (info.service == joiner.service).then_some(info.pid)
    };
    let (first, second) = join(process_at(&known.address), process_at(&joiner.address)).await;
    match first {
        Some(first) if Some(first.incarnation) != second.map(|second| second.incarnation) => {
            let detail = format!(
                "{} is running as process {} at {}: stop that one first, or rename the node of the new one",
                joiner.service, first.os_pid, first.address
            );
            Err(Failure::new(ErrorCode::DuplicateName, detail))
        }
        _ => Ok(()),
    }
}
