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

/// Lets a coordinator be what it asks to be, if it may.
///
/// # Errors
/// It is no member and nobody has ordered that it become one, or the membership can't be changed now.
pub(crate) async fn admit(
    membership: Arc<Membership>,
    group: Group,
    request: JoinRequest,
) -> Result<(), Failure> {
    let JoinRequest { member, .. } = request;
    let state = group.read().await?;
    if state.group.is_none() {
        // A coordinator that joins has no founding, and could not enter it if it came to lead.
        let detail = "the group's initial state is not recorded yet";
        return Err(Failure::new(ErrorCode::NotReady, detail));
    }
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
    if let Some(known) = voters.find(|known| known.service == member.service) {
        check_no_duplicate(membership.env(), known, &member).await?;
        return membership.replace_voter(&group, member).await;
    }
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

/// Refuses a coordinator under whose name another one lives, at the address that the group knows.
async fn check_no_duplicate(
    env: &Env,
    known: &Seat,
    joiner: &FoundingMember,
) -> Result<(), Failure> {
    if known.address == joiner.address {
        return Ok(());
    }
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
