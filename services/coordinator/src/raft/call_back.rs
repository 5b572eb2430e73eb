//! Finds out whether the other members can call this one.
//!
//! Raft needs only the leader's own calls, so it keeps a leader that cannot receive requests or cannot respond to them. No
//! recovery succeeds under such a leader, because directors must call it. A member cannot see that its responses are lost, so it
//! asks the other voters to call it back.
//!
//! A survey compares how many such connections each voter has. It finds a node that is cut off from only some others.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::{join, join_all};
use futures::stream::FuturesUnordered;
use tokio::time::{sleep, timeout};

use super::network::{CallBackAnswer, Connection};
use super::{Network, Raft, StoredMembership};
use crate::config::{CALL_BACK_LIMIT, RAFT_CALL_LIMIT};

/// The time between two attempts to reach a member.
const ATTEMPT_PERIOD: Duration = Duration::from_millis(250);

/// The voters of the group, as one of them calls the others.
pub(crate) struct Voters<'a> {
    network: &'a Network,
    own: u64,
    config: Arc<StoredMembership>,
}

impl<'a> Voters<'a> {
    pub(crate) fn new(raft: &Raft, network: &'a Network) -> Voters<'a> {
        let metrics = raft.server_metrics();
        let metrics = metrics.borrow();
        Voters { network, own: metrics.id, config: Arc::clone(&metrics.membership_config) }
    }

    fn others(&self) -> Vec<(u64, Connection)> {
        let membership = self.config.membership();
        let others = membership.voter_ids().filter(|id| *id != self.own);
        others
            .filter_map(|id| Some((id, self.network.connect(id, membership.get_node(&id)?))))
            .collect()
    }

    fn is_quorum(&self, members: &BTreeSet<u64>) -> bool {
        is_quorum(self.config.membership().get_joint_config(), members)
    }

    /// Returns true if no majority can call this member, and another voter could lead in its place. Silence is no evidence, so
    /// a member that is cut off altogether, or whose peers are down, gets false. Once that is certain, `hurry` ends the wait
    /// for the remaining voters.
    pub(crate) async fn should_give_way(&self, hurry: impl Future<Output = ()>) -> bool {
        let mut answers = FuturesUnordered::new();
        for (id, voter) in self.others() {
            answers.push(async move { (id, voter.ask_to_call_back(CALL_BACK_LIMIT).await) });
        }

        // A voter takes a second to give up, so those that can call this member have responded before it.
        let mut callers = BTreeSet::from([self.own]);
        while !self.is_quorum(&callers) {
            match answers.next().await {
                Some((id, Some(CallBackAnswer::Reached))) => {
                    callers.insert(id);
                }
                Some((_, Some(CallBackAnswer::ReachedOnlyOthers))) => return true,
                Some((_, Some(CallBackAnswer::ReachedNoMajority) | None)) => {}
                None => return self.has_better_caller(&callers).await,
            }
        }

        // Dropping the slower calls would close their connections, and the next check would have to open new ones.
        tokio::select! {
            biased;
            _ = timeout(RAFT_CALL_LIMIT, answers.count()) => {}
            () = hurry => {}
        }
        false
    }

    /// Returns true if one of the `callers` is connected with a majority, and this member still is not. Such a follower keeps
    /// hearing from this leader, so it would neither stand nor vote for another.
    async fn has_better_caller(&self, callers: &BTreeSet<u64>) -> bool {
        if callers.len() == 1 {
            return false;
        }
        let others = self.others();
        let needed = others.len().div_ceil(2);

        // Each count waits for the silent voters, so all are taken at once.
        let asked = others.iter().filter(|(id, _)| callers.contains(id));
        let surveys = asked.map(|(_, voter)| voter.survey(CALL_BACK_LIMIT + RAFT_CALL_LIMIT));
        let (own, counts) = join(self.count_connected(), join_all(surveys)).await;
        own < needed && counts.into_iter().flatten().any(|count| count >= needed)
    }

    /// Counts the other voters that this member can call, and that can call it.
    pub(crate) async fn count_connected(&self) -> usize {
        let others = self.others();
        let calls = others.iter().map(|(_, voter)| voter.ask_to_call_back(CALL_BACK_LIMIT));
        let answers = join_all(calls).await;
        answers.iter().filter(|answer| matches!(answer, Some(CallBackAnswer::Reached))).count()
    }

    /// Returns the voters that have fewer connections than another one, which may include this member. A node that is down
    /// costs all others the same connection, and is not listed.
    pub(crate) async fn find_partly_cut(&self) -> BTreeSet<u64> {
        let mut surveys = Vec::new();
        for (id, voter) in self.others() {
            surveys.push(async move {
                Some((id, voter.survey(CALL_BACK_LIMIT + RAFT_CALL_LIMIT).await?))
            });
        }
        let (own, others) = join(self.count_connected(), join_all(surveys)).await;

        let mut counts: BTreeMap<u64, usize> = others.into_iter().flatten().collect();
        counts.insert(self.own, own);
        let best = counts.values().copied().max().unwrap_or(own);
        counts.into_iter().filter(|(_, count)| *count < best).map(|(id, _)| id).collect()
    }

    /// Calls a member at its request. If that fails, finds out whether this one could lead without it.
    pub(crate) async fn call_back(&self, caller: u64) -> CallBackAnswer {
        // This member's log may not name the caller yet.
        let Some(member) = self.config.membership().get_node(&caller) else {
            return CallBackAnswer::Reached;
        };
        if reaches(&self.network.connect(caller, member), Probe::Echo).await {
            return CallBackAnswer::Reached;
        }

        let mut calls = FuturesUnordered::new();
        for (id, voter) in self.others().into_iter().filter(|(id, _)| *id != caller) {
            calls.push(async move { (id, reaches(&voter, Probe::Vote).await) });
        }
        let mut reached = BTreeSet::from([self.own]);
        while let Some((id, is_reached)) = calls.next().await {
            if is_reached {
                reached.insert(id);
            }
            if self.is_quorum(&reached) {
                return CallBackAnswer::ReachedOnlyOthers;
            }
        }
        CallBackAnswer::ReachedNoMajority
    }
}

/// Returns whether `granted` has a majority of each set of voters. There are two sets while the membership changes.
pub(super) fn is_quorum(voter_sets: &[BTreeSet<u64>], granted: &BTreeSet<u64>) -> bool {
    voter_sets.iter().all(|voters| 2 * voters.intersection(granted).count() > voters.len())
}

/// The proof that a member must give.
#[derive(Clone, Copy)]
enum Probe {
    /// Its process responds.
    Echo,
    /// It can vote. A process that has lost its disk responds, but elects nobody.
    Vote,
}

async fn passes(member: &Connection, probe: Probe) -> bool {
    match probe {
        Probe::Echo => member.responds().await,
        Probe::Vote => member.can_vote().await,
    }
}

/// Returns true if a member responds within [`RAFT_CALL_LIMIT`]. The attempts overlap, so that neither one broken connection nor
/// a slow handshake decides the result.
async fn reaches(member: &Connection, probe: Probe) -> bool {
    let mut attempts = FuturesUnordered::new();
    let first_response = async {
        loop {
            attempts.push(passes(member, probe));
            tokio::select! {
                biased;
                () = until_true(&mut attempts) => return,
                () = sleep(ATTEMPT_PERIOD) => {}
            }
        }
    };
    timeout(RAFT_CALL_LIMIT, first_response).await.is_ok()
}

async fn until_true(attempts: &mut FuturesUnordered<impl Future<Output = bool>>) {
    while let Some(has_responded) = attempts.next().await {
        if has_responded {
            return;
        }
    }
    std::future::pending().await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn joint_membership_needs_both_majorities() {
        let sets = [BTreeSet::from([1, 2, 3]), BTreeSet::from([1, 2, 3, 4])];
        assert!(is_quorum(&sets[..1], &BTreeSet::from([1, 2])));
        assert!(!is_quorum(&sets, &BTreeSet::from([1, 2])));
        assert!(!is_quorum(&sets, &BTreeSet::from([1, 4, 5])));
        assert!(is_quorum(&sets, &BTreeSet::from([1, 2, 4])));
    }
}
