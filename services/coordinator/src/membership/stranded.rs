//! Detects a rejoin that can never finish, because another coordinator lost its disk during Raft's joint phase.
//!
//! The joint phase needs a majority of the old voters, among which the rejoining coordinator's new Raft id does not count.
//! The bootstrap counts coordinators by name, however, so it takes such a group for alive and never founds another.
//!
//! The rejoining coordinator therefore discards its new id too. That is as safe as another loss of its disk, and
//! afterwards the bootstrap sees that the group is lost.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use plinth_types::ServiceRef;
use tokio::time::sleep;

use crate::consensus::{Group, Seat};
use crate::env::Env;
use crate::founding::inputs::ask_peer;

const PAUSE: Duration = Duration::from_secs(1);
/// The number of consecutive checks that must agree. A peer that has left the joint phase can win an election meanwhile.
const CHECKS: u32 = 5;
/// The number of checks after which any other voter discards its id. Its log may be longer, so the rejoining coordinator
/// goes first. This matters only if that coordinator has left the joint phase but cannot be elected, because a restarted
/// voter's rollback check is waiting for the old voters.
const BYSTANDER_CHECKS: u32 = 20;

/// The state of a coordinator that has responded.
struct PeerState {
    raft_id: u64,
    /// True if the bootstrap counts it as a member of this group.
    is_member: bool,
}

/// Returns once this coordinator must discard its Raft id.
pub(super) async fn until_stranded(env: &Env, group: &Group) {
    let mut metrics = group.metrics();
    let mut checks = 0;
    loop {
        metrics.mark_unchanged();
        let Some([old, new]) = replacement(group) else {
            checks = 0;
            if metrics.changed().await.is_err() {
                return std::future::pending().await;
            }
            continue;
        };
        let is_bystander = old.iter().any(|seat| seat.raft_id == group.raft_id);
        if checks >= if is_bystander { BYSTANDER_CHECKS } else { CHECKS } {
            return;
        }

        sleep(PAUSE).await;
        let peers = ask_voters(env, group, &new).await;
        checks = if is_stranded(&old, &new, &peers) { checks + 1 } else { 0 };
    }
}

/// Returns the old and the new voters, if this coordinator votes in a joint phase that changes only Raft ids.
fn replacement(group: &Group) -> Option<[Vec<Seat>; 2]> {
    let [old, new] = <[Vec<Seat>; 2]>::try_from(group.seats().voters).ok()?;
    let has_same_names = old.iter().map(|it| &it.service).eq(new.iter().map(|it| &it.service));
    (has_same_names && new.iter().any(|seat| seat.raft_id == group.raft_id)).then_some([old, new])
}

async fn ask_voters(env: &Env, group: &Group, voters: &[Seat]) -> BTreeMap<ServiceRef, PeerState> {
    let reports = voters.iter().filter(|seat| seat.raft_id != group.raft_id).map(|seat| {
        env.contacts.learn(&seat.service, &seat.address);
        ask_peer(env, &seat.service, env.contacts.of(Some(&seat.service)))
    });
    let others = join_all(reports).await.into_iter().flatten().map(|report| {
        let is_member = report.running && !report.renounced && report.group == Some(group.id);
        (report.service, PeerState { raft_id: report.raft_id, is_member })
    });

    let own = PeerState { raft_id: group.raft_id, is_member: true };
    others.chain([(env.context.service().clone(), own)]).collect()
}

/// Returns true if the old voters can never form a majority, although the new ones seem to be a living group.
fn is_stranded(old: &[Seat], new: &[Seat], peers: &BTreeMap<ServiceRef, PeerState>) -> bool {
    let may_vote =
        |seat: &&Seat| peers.get(&seat.service).is_none_or(|peer| peer.raft_id == seat.raft_id);
    let is_present = |seat: &&Seat| peers.get(&seat.service).is_some_and(|peer| peer.is_member);

    old.iter().filter(may_vote).count() <= old.len() / 2
        && new.iter().filter(is_present).count() > new.len() / 2
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_second_lost_disk_strands_a_rejoin() {
        // The last digit of an id is its node.
        let service = |id: u64| format!("coordinator-1@node-{}", id % 10).parse().unwrap();
        let seat = |raft_id| Seat { raft_id, service: service(raft_id), address: String::new() };
        let check = |members: &[u64], others: &[u64]| {
            let peers = members.iter().chain(others).map(|&raft_id| {
                (service(raft_id), PeerState { raft_id, is_member: members.contains(&raft_id) })
            });
            is_stranded(&[1, 2, 3].map(seat), &[1, 2, 13].map(seat), &peers.collect())
        };

        assert!(check(&[1, 13], &[12]));
        assert!(!check(&[1, 2, 13], &[]));
        assert!(!check(&[1, 13], &[]), "the silent coordinator may have its disk");
        assert!(!check(&[13], &[12]), "the silent coordinator may have left the joint phase");
        assert!(!check(&[1], &[12, 13]), "the bootstrap sees the loss, and needs the last log");
    }
}
