//! Monitors whether this coordinator is still a member of its group, and whether the group has its address.
//!
//! A removed coordinator discards its Raft id and waits to be added again under a new one. It normally learns of its removal
//! from Raft's log. If it was down at the time, it hears from no leader and asks its peers. It trusts only entries that it
//! has applied, and a leader's linearizable reads.
//!
//! The peers may also have lost their disks and founded another group. The bootstrap then runs again, as after a restart.

use std::sync::Arc;

use plinth_api::coordinator::{JOIN, JoinRequest, MEMBERS, Members};
use plinth_api::{ErrorCode, Nothing, Target};
use tokio::time::{Instant, sleep, timeout};

use super::driver::Membership;
use super::joins::admit;
use super::stranded::until_stranded;
use crate::config::{ASK_LIMIT, FORWARD_LIMIT, JOIN_PAUSE, LEAVE_AFTER, NO_LEADER_TIMEOUT};
use crate::consensus::{Group, Seats};
use crate::env::Env;
use crate::founding::Founder;

/// This coordinator's role in the membership that it has applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum VotingStatus {
    /// There is no membership yet, or the latest one is not applied.
    Unknown,
    Voter,
    NonVoter,
}

/// The peers' view of this coordinator.
#[derive(Clone, Debug)]
enum PeerReport {
    /// No peer has responded with anything new.
    NoChange,
    /// The group has removed this coordinator.
    Removed,
    /// The group has an old address for it, according to the coordinator at this target.
    OldAddress(Target),
    /// The peers are in another group.
    Replaced,
}

/// The inputs of [`next_action`].
#[derive(Clone, Copy, Debug)]
struct Observation {
    status: VotingStatus,
    /// The disk says that this coordinator is waiting to become a voter.
    is_joining: bool,
    /// The bootstrap has finished.
    is_decided: bool,
    has_leader: bool,
    /// The leader has been unknown for [`NO_LEADER_TIMEOUT`].
    is_isolated: bool,
    /// The group is known to have this coordinator's current address.
    is_address_known: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    RecordJoined,
    Leave,
    RestartBootstrap,
    AskPeers,
    AnnounceAddress,
    Wait,
}

/// Chooses the monitor's next action. The first matching row applies, and without one the monitor waits.
///
/// | status | joining | condition | meaning | action |
/// |---|---|---|---|---|
/// | voter | yes | | the entry that admits it is applied, and survives a restart | record that it has joined |
/// | non-voter | no | | it was removed | leave |
/// | non-voter | yes | decided | the entry that admitted it was never committed | restart the bootstrap |
/// | voter or unknown | no, or decided | isolated | the group may have moved on | ask the peers |
/// | voter | no | has a leader; address not confirmed | it may have restarted elsewhere | announce the address |
fn next_action(observed: Observation) -> Action {
    use VotingStatus::{NonVoter, Unknown, Voter};
    let Observation { status, is_joining, is_decided, has_leader, is_isolated, is_address_known } =
        observed;

    match (status, is_joining) {
        (Voter, true) => Action::RecordJoined,
        (NonVoter, false) => Action::Leave,
        (NonVoter, true) if is_decided => Action::RestartBootstrap,
        (Voter | Unknown, _) if is_isolated && (!is_joining || is_decided) => Action::AskPeers,
        (Voter, false) if has_leader && !is_address_known => Action::AnnounceAddress,
        (Voter | Unknown | NonVoter, _) => Action::Wait,
    }
}

/// Monitors this coordinator's membership until this run of Raft ends.
pub(crate) async fn monitor_membership(
    founder: Arc<Founder>,
    membership: Arc<Membership>,
    group: Group,
) {
    tokio::select! {
        biased;
        () = follow_status(Arc::clone(&founder), membership, group.clone()) => {}
        () = until_stranded(founder.env(), &group) => {
            tracing::warn!("a coordinator lost its disk while another was rejoining; the group must be founded again");
            founder.env().context.runtime().mark("coordinator.members.stranded");
            founder.abandon_id(&group).await;
        }
    }
}

async fn follow_status(founder: Arc<Founder>, membership: Arc<Membership>, group: Group) {
    let mut metrics = group.metrics();
    let mut groups = founder.consensus().subscribe();
    let mut leader_known_at = Instant::now();
    let mut is_address_known = false;
    loop {
        metrics.mark_unchanged();
        if !groups.borrow_and_update().as_ref().is_some_and(|now| now.is_same_run(&group)) {
            return;
        }

        let (status, has_leader) = voting_status(&group);
        let is_joining = founder.is_joining().await;
        let is_leader_unknown = is_leader_unknown(status, has_leader);
        if !is_leader_unknown {
            leader_known_at = Instant::now();
        }
        let action = next_action(Observation {
            status,
            is_joining,
            is_decided: founder.startup().is_decided(),
            has_leader,
            is_isolated: is_leader_unknown && leader_known_at.elapsed() >= NO_LEADER_TIMEOUT,
            is_address_known,
        });

        match action {
            Action::RecordJoined => {
                if let Err(failure) = founder.record_joined().await {
                    tracing::warn!(why = failure.0.detail, "the joining can't be noted");
                }
            }
            Action::Leave => {
                // Give requests in flight the time to reach the next leader. A coordinator that has become a voter by
                // then must keep its votes.
                sleep(LEAVE_AFTER).await;
                if voting_status(&group).0 != VotingStatus::NonVoter {
                    continue;
                }
                return leave(&founder, &group).await;
            }
            Action::RestartBootstrap => {
                founder.restart_bootstrap(&group, "this coordinator is not yet a member").await;
            }
            Action::AskPeers => match ask_peers(founder.env(), &group).await {
                PeerReport::NoChange => {}
                PeerReport::Removed => return leave(&founder, &group).await,
                // The leader calls the old address, so this coordinator would never hear from it.
                PeerReport::OldAddress(peer) => {
                    send_address(founder.env(), &group, &peer).await;
                }
                PeerReport::Replaced => {
                    founder.restart_bootstrap(&group, "another group lives").await;
                }
            },
            Action::AnnounceAddress => {
                is_address_known = announce_address(&membership, &group).await;
            }
            Action::Wait => {}
        }

        // Look again sooner while a join or an announcement is unfinished.
        let is_unfinished = is_joining || (action == Action::AnnounceAddress && !is_address_known);
        let pause = if is_unfinished { JOIN_PAUSE } else { NO_LEADER_TIMEOUT };
        tokio::select! {
            biased;
            changed = groups.changed() => if changed.is_err() { return },
            changed = timeout(pause, metrics.changed()) => if matches!(changed, Ok(Err(_))) {
                // Raft has stopped and the process will exit. Do not spin until then.
                sleep(JOIN_PAUSE).await;
            },
        }
    }
}

/// Returns this coordinator's status, and whether Raft reports a working leader.
fn voting_status(group: &Group) -> (VotingStatus, bool) {
    let has_lost_quorum = group.has_lost_quorum();
    let metrics = group.raft.metrics();
    let metrics = metrics.borrow();
    let effective = &metrics.membership_config;
    let is_applied =
        metrics.last_applied.map(|id| id.index) >= effective.log_id().map(|id| id.index);
    let voters: Vec<u64> = effective.membership().voter_ids().collect();

    let status = match is_applied && !voters.is_empty() {
        false => VotingStatus::Unknown,
        true if voters.contains(&group.raft_id) => VotingStatus::Voter,
        true => VotingStatus::NonVoter,
    };
    (status, group.leader().is_some() && !has_lost_quorum)
}

/// Returns true if the leader is unknown. A non-voter never times out, so after a restart Raft keeps reporting its last
/// leader. Trust that report only once the membership is applied.
fn is_leader_unknown(status: VotingStatus, has_leader: bool) -> bool {
    !has_leader || status == VotingStatus::Unknown
}

async fn leave(founder: &Arc<Founder>, group: &Group) {
    tracing::warn!(group = %group.id, "this coordinator is no member of the group any more: it waits to be let in again");
    founder.env().context.runtime().mark("coordinator.members.left");
    if let Err(failure) = founder.leave(group).await {
        tracing::error!(why = failure.0.detail, "the group can't be left");
    }
}

/// Asks the peers for the membership. Only a leader responds, after a linearizable read.
async fn ask_peers(env: &Env, group: &Group) -> PeerReport {
    let mut fallback = PeerReport::NoChange;
    for (service, addresses) in env.contacts.everybody() {
        if service == *env.context.service() {
            continue;
        }
        for address in addresses {
            let target = Target::address(&address);
            let peers = env.context.peers();
            let response = peers.call(&target, &MEMBERS, &Nothing {}, None, ASK_LIMIT).await;
            let Ok(Members { group: theirs, members, next_members, .. }) = response else {
                continue;
            };
            if theirs != group.id {
                fallback = PeerReport::Replaced;
                continue;
            }

            // Absence proves a removal only outside a change, during which Raft's membership may be uncommitted.
            let me = (env.context.service(), group.raft_id);
            let own = members.iter().find(|member| (&member.service, member.raft_id) == me);
            return match own {
                None if next_members.is_empty() => PeerReport::Removed,
                Some(own) if own.address != env.as_member(group.raft_id).address => {
                    PeerReport::OldAddress(target)
                }
                _ => PeerReport::NoChange,
            };
        }
    }
    fallback
}

/// Sends this coordinator's address to the leader if the group has another. Returns true if nothing is left to do.
async fn announce_address(membership: &Arc<Membership>, group: &Group) -> bool {
    let env = membership.env();
    let member = env.as_member(group.raft_id);
    let seats: Seats = group.seats();
    let mut voters = seats.voters.iter().flatten();
    let known = voters.find(|seat| seat.raft_id == group.raft_id);
    if known.is_none_or(|known| known.address == member.address) {
        return true;
    }

    if group.is_leading() {
        let request = JoinRequest { group: group.id, member };
        return admit(Arc::clone(membership), group.clone(), request).await.is_ok();
    }

    let leader = group.leader();
    let Some(leader) = group.members().into_iter().find(|one| Some(one.raft_id) == leader) else {
        return false;
    };

    // Try the likeliest address first, because a refused connection is retried until the timeout.
    let mut addresses = env.contacts.of(Some(&leader.service));
    if !addresses.contains(&leader.address) {
        addresses.push(leader.address);
    }
    for address in addresses {
        if send_address(env, group, &Target::address(&address)).await {
            return true;
        }
    }
    false
}

/// Sends this coordinator's address to a peer, which passes it on to the leader. Returns true once it is recorded.
async fn send_address(env: &Env, group: &Group, peer: &Target) -> bool {
    let request = JoinRequest { group: group.id, member: env.as_member(group.raft_id) };
    let sent = env.context.peers().call(peer, &JOIN, &request, None, FORWARD_LIMIT).await;
    if let Err(error) = &sent
        && error.code() == Some(ErrorCode::DuplicateName)
    {
        tracing::error!(%error, "the group refuses this coordinator's new address");
    }
    sent.is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_leader_that_one_outside_names_is_not_believed_before_it_knows_that_it_votes() {
        assert!(is_leader_unknown(VotingStatus::Unknown, true));
        assert!(is_leader_unknown(VotingStatus::Voter, false));
        assert!(!is_leader_unknown(VotingStatus::Voter, true));
        assert!(!is_leader_unknown(VotingStatus::NonVoter, true));
    }

    #[test]
    fn the_action_follows_the_table() {
        use VotingStatus::{NonVoter, Unknown, Voter};
        let member = Observation {
            status: Voter,
            is_joining: false,
            is_decided: true,
            has_leader: true,
            is_isolated: false,
            is_address_known: true,
        };
        let isolated = Observation { has_leader: false, is_isolated: true, ..member };
        let joiner = Observation { is_joining: true, is_decided: false, ..isolated };

        for (observed, action) in [
            (member, Action::Wait),
            (Observation { is_address_known: false, ..member }, Action::AnnounceAddress),
            (Observation { is_address_known: false, has_leader: false, ..member }, Action::Wait),
            (isolated, Action::AskPeers),
            (Observation { status: NonVoter, ..isolated }, Action::Leave),
            (joiner, Action::RecordJoined),
            (Observation { status: NonVoter, ..joiner }, Action::Wait),
            (Observation { status: Unknown, ..joiner }, Action::Wait),
            (
                Observation { status: NonVoter, is_decided: true, ..joiner },
                Action::RestartBootstrap,
            ),
            (Observation { status: Unknown, is_decided: true, ..joiner }, Action::AskPeers),
        ] {
            assert_eq!(next_action(observed), action, "{observed:?}");
        }
    }
}
