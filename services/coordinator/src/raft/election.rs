//! Decides when this member stands for election.
//!
//! openraft's own election timer and pre-vote are switched off. They know neither slow disks nor members that cannot be called,
//! and coordinators of earlier releases do not understand that pre-vote.
//!
//! This timer holds a pre-vote first (Ongaro's dissertation, section 9.6): the member stands only if a majority misses the
//! leader too and would accept its log. A pre-vote changes no state, so safety rests on the real election alone.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use openraft::errors::Fatal;
use openraft::{Instant as _, ServerState};
use parking_lot::Mutex;
use plinth_runtime::Runtime;
use tokio::time::{Instant, sleep, timeout};

use super::call_back::is_quorum;
use super::wire::{VoteAnswer, VoteRequest};
use super::{Member, Network, PreVoteRequest, Raft, ServerMetrics, TypeConfig, Voters};
use crate::config::{ELECTION, LEADER_LEASE, QUORUM_PATIENCE, RAFT_CALL_LIMIT};

/// How long a member refuses pre-votes after it has voted.
const CANDIDATE_LEAD: Duration = Duration::from_millis(50);
/// A pre-vote that takes this long and fails shows that the others still had a leader.
const REFUSAL: Duration = ELECTION[1];
/// For this long after such a refusal, a member lets the others stand first, by [`OTHERS_LEAD`].
const REFUSAL_MEMORY: Duration = RAFT_CALL_LIMIT.saturating_mul(2);
const OTHERS_LEAD: Duration = ELECTION[1].saturating_mul(2);
/// How often a member looks whether it abstains, and then whether it still must.
const ABSTENTION_REVIEW: Duration = Duration::from_secs(1);
/// After this time without a leader, even a member that abstains stands for election. The others have evidently failed.
const ABSTENTION_LIMIT: Duration = Duration::from_secs(5);
/// How often a pre-vote checks whether a leader has got in touch.
const CONTACT_POLL: Duration = Duration::from_millis(50);
/// The election timeout doubles with each election that ends without a leader, at most this often.
const MAX_DOUBLINGS: u32 = 3;
/// How long a new leader may take to reach a majority. On slow disks this is four syncs after it stood for election.
const FIRST_ACKNOWLEDGEMENT: Duration = RAFT_CALL_LIMIT.saturating_mul(4);

/// Measures how long this member has gone without a leader's message or a vote of its own. Clones share the measurement.
#[derive(Clone, Debug)]
pub(crate) struct LeaderContact(Arc<Mutex<Contact>>);

#[derive(Debug)]
struct Contact {
    last: Instant,
    /// The number of a leader's messages that Raft is working on.
    in_progress: usize,
    /// True if the member has given up the leadership, because it stops or the others could not call it.
    abstains: bool,
}

/// Marks a leader's message as in progress until it is dropped.
pub(crate) struct Receiving<'a>(&'a LeaderContact);

impl LeaderContact {
    /// Starts the measurement now.
    #[must_use]
    pub(crate) fn new() -> LeaderContact {
        let contact = Contact { last: Instant::now(), in_progress: 0, abstains: false };
        LeaderContact(Arc::new(Mutex::new(contact)))
    }

    /// Restarts the measurement.
    pub(crate) fn renew(&self) {
        self.0.lock().last = Instant::now();
    }

    /// Suspends the measurement while entries or a vote are written to disk. The leader sends its next message only after the
    /// response, so a slow disk here would otherwise look like a silent leader.
    #[must_use]
    pub(crate) fn receiving(&self) -> Receiving<'_> {
        self.0.lock().in_progress += 1;
        Receiving(self)
    }

    /// Keeps this member from standing for election until the others can call it again, or cannot do without it.
    pub(crate) fn abstain(&self) {
        self.0.lock().abstains = true;
    }

    fn end_abstention(&self) {
        self.0.lock().abstains = false;
    }

    fn is_abstaining(&self) -> bool {
        self.0.lock().abstains
    }

    /// Returns the time since the last contact.
    #[must_use]
    pub(crate) fn silence(&self) -> Duration {
        let contact = self.0.lock();
        if contact.in_progress > 0 { Duration::ZERO } else { contact.last.elapsed() }
    }
}

impl Drop for Receiving<'_> {
    fn drop(&mut self) {
        self.0.0.lock().in_progress -= 1;
    }
}

/// Returns the age of the newest message that a majority has acknowledged to this leader, or `None` if there is none.
pub(crate) fn quorum_silence(raft: &Raft) -> Option<Duration> {
    let metrics = raft.metrics();
    let metrics = metrics.borrow();
    if metrics.membership_config.membership().voter_ids().eq([metrics.id]) {
        return Some(Duration::ZERO);
    }
    metrics.last_quorum_acked.map(|sent| sent.elapsed())
}

/// Serves a request for this member's vote.
///
/// openraft would refuse it throughout its own long lease, and as a leader even to the successor that it has asked to stand.
/// So once [`LEADER_LEASE`] has passed since a leader's last message, or since this leader's election, the request is marked
/// as approved by that leader. No read relies on a lease.
///
/// # Errors
/// Raft has stopped.
pub(crate) async fn vote(raft: &Raft, request: VoteRequest) -> VoteAnswer {
    let expired = raft.with_raft_state(|state| {
        let is_expired = state.vote_last_modified().is_none_or(|at| at.elapsed() > LEADER_LEASE);
        is_expired.then(|| *state.vote_ref())
    });
    let (VoteRequest { vote, last_log_id }, leadership_transfer_from) = (request, expired.await?);
    Ok(raft
        .vote(openraft::raft::VoteRequest { vote, last_log_id, leadership_transfer_from })
        .await?)
}

/// Returns whether this member would vote for the sender of a pre-vote.
pub(crate) async fn grants_pre_vote(
    raft: &Raft,
    contact: &LeaderContact,
    request: &PreVoteRequest,
) -> bool {
    // Metrics lag while Raft waits for its disk. This call waits too, so an election that was just won is not overlooked.
    let state = raft.with_raft_state(|it| (it.server_state, it.vote_ref().is_committed())).await;
    let misses_leader = match state {
        Err(_) => false,
        // A leader that reaches no majority gives way.
        Ok((ServerState::Leader, _)) => match quorum_silence(raft) {
            Some(silence) => silence > QUORUM_PATIENCE,
            None => contact.silence() > FIRST_ACKNOWLEDGEMENT,
        },
        Ok((_, true)) => contact.silence() >= LEADER_LEASE,
        // The candidate that this member has just voted for gets a moment to win.
        Ok((_, false)) => contact.silence() >= CANDIDATE_LEAD,
    };
    misses_leader && request.last_log_id >= raft.data_metrics().borrow().last_log
}

/// The election timer of one member.
pub(crate) struct ElectionTimer {
    pub(crate) raft_id: u64,
    pub(crate) raft: Raft,
    pub(crate) network: Network,
    pub(crate) contact: LeaderContact,
    pub(crate) runtime: Runtime,
}

impl ElectionTimer {
    /// Runs until Raft stops.
    pub(crate) async fn run(self) {
        // A restarted member is a follower even if it has led. The only voter need not wait for another leader.
        let own = self.raft_id;
        let is_alone = self.raft.with_raft_state(move |state| {
            state.server_state == ServerState::Follower
                && state.membership_state.effective().membership().voter_ids().eq([own])
        });
        if is_alone.await == Ok(true) && self.stand().await.is_err() {
            return;
        }

        tokio::select! {
            biased;
            () = self.hold_elections() => {}
            () = self.review_abstention() => {}
        }
    }

    /// Ends an abstention once the others can call this member again. Never returns.
    async fn review_abstention(&self) {
        loop {
            sleep(self.runtime.until_tick(ABSTENTION_REVIEW)).await;
            if self.contact.is_abstaining() {
                // An abstention that has just begun must outlast the successor's election.
                sleep(REFUSAL_MEMORY).await;
                let voters = Voters::new(&self.raft, &self.network);
                if !voters.should_give_way(std::future::pending()).await {
                    self.contact.end_abstention();
                }
            }
        }
    }

    async fn hold_elections(&self) {
        let mut metrics = self.raft.server_metrics();
        let mut last_vote = metrics.borrow().vote;
        // The votes that this member has cast, for itself or for others, since it last knew a leader.
        let mut votes: u32 = 0;
        let mut jitter = self.jitter();
        let mut refused_at: Option<Instant> = None;
        loop {
            let (may_stand, vote) = {
                let metrics = metrics.borrow_and_update();
                (self.may_stand(&metrics), metrics.vote)
            };
            if std::mem::replace(&mut last_vote, vote) != vote {
                votes = if vote.is_committed() { 0 } else { votes.saturating_add(1) };
                jitter = self.jitter();
            }
            if !may_stand {
                // The silence counts from the start and from the end of a term as leader or learner.
                self.contact.renew();
                if metrics.changed().await.is_err() {
                    return;
                }
                self.contact.renew();
                continue;
            }
            let lease = if vote.is_committed() { LEADER_LEASE } else { Duration::ZERO };
            let patience = lease + jitter * (1 << votes.saturating_sub(1).min(MAX_DOUBLINGS));
            let remaining = patience.saturating_sub(self.contact.silence());
            if !remaining.is_zero() {
                if matches!(timeout(remaining, metrics.changed()).await, Ok(Err(_))) {
                    return;
                }
                continue;
            }

            // A member that has missed a leader which the others still heard is probably unreachable. It has been asking all
            // along, so it would win the next election, and then no node could report to the leader.
            let began = Instant::now();
            let is_running = if timeout(RAFT_CALL_LIMIT, self.pre_vote()).await != Ok(true) {
                refused_at = (began.elapsed() >= REFUSAL).then(Instant::now).or(refused_at);
                metrics.has_changed().is_ok()
            } else if refused_at.take().is_some_and(|at| at.elapsed() < REFUSAL_MEMORY)
                || (self.contact.is_abstaining() && self.contact.silence() < ABSTENTION_LIMIT)
            {
                sleep(OTHERS_LEAD).await;
                true
            } else {
                self.stand().await.is_ok()
            };
            if !is_running {
                return;
            }
        }
    }

    /// Returns true if this member votes and does not lead, or is not yet known to be removed. The entry that removes it may
    /// have reached no other member. The others then still need its vote, and cannot get it with their shorter logs.
    fn may_stand(&self, metrics: &ServerMetrics) -> bool {
        match metrics.state {
            ServerState::Follower | ServerState::Candidate => true,
            ServerState::Leader | ServerState::Shutdown => false,
            ServerState::Learner => {
                let committed = metrics.committed_membership_config.membership();
                // A deliberate fault: a voter stops standing as soon as it has the entry that removes it.
                committed.voter_ids().any(|voter| voter == self.raft_id)
                    && !self.runtime.fault("coordinator.leaving_voter_never_stands")
            }
        }
    }

    /// Begins an election. Its timeout starts once this member's own vote is on disk, when the requests leave.
    async fn stand(&self) -> Result<(), Fatal<TypeConfig>> {
        self.runtime.mark("coordinator.stood_for_election");
        self.raft.trigger().elect(false).await?;
        self.raft.with_raft_state(|_| ()).await?;
        self.contact.renew();
        Ok(())
    }

    /// Returns a random time within [`ELECTION`], so that members rarely stand at the same moment.
    fn jitter(&self) -> Duration {
        let [least, most] = ELECTION;
        let thousandths = (self.runtime.random_u64() % 1_000) as u32;
        least + (most - least) * thousandths / 1_000
    }

    /// Returns true once a majority would vote for this member, and false if a leader or candidate gets in touch first.
    async fn pre_vote(&self) -> bool {
        let began = Instant::now();
        let config = Arc::clone(&self.raft.server_metrics().borrow().membership_config);
        let membership = config.membership();
        let voters: BTreeSet<u64> = membership.voter_ids().collect();
        let others =
            membership.nodes().filter(|(id, _)| **id != self.raft_id && voters.contains(id));
        let mut grants: FuturesUnordered<_> =
            others.map(|(id, member)| self.until_granted(*id, member)).collect();
        let mut granted = BTreeSet::from([self.raft_id]);
        loop {
            if self.contact.silence() < began.elapsed() {
                self.runtime.mark("coordinator.pre_vote_abandoned");
                return false;
            }
            if is_quorum(membership.get_joint_config(), &granted) {
                return true;
            }
            tokio::select! {
                biased;
                Some(voter) = grants.next() => {
                    granted.insert(voter);
                }
                () = sleep(CONTACT_POLL) => {}
            }
        }
    }

    /// Asks one voter repeatedly, because its lease may expire a moment later than this member's. Returns its identity.
    async fn until_granted(&self, voter: u64, member: &Member) -> u64 {
        loop {
            let request =
                PreVoteRequest { last_log_id: self.raft.data_metrics().borrow().last_log };
            if self.network.connect(voter, member).pre_vote(request).await {
                return voter;
            }
            sleep(ELECTION[0]).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn slow_write_of_a_leaders_message_is_not_silence() {
        let (contact, second) = (LeaderContact::new(), Duration::from_secs(1));
        let receiving = contact.receiving();
        sleep(second).await;
        assert_eq!(contact.silence(), Duration::ZERO);
        // A message that Raft refuses does not renew the contact.
        drop(receiving);
        assert_eq!(contact.silence(), second);
        contact.renew();
        assert_eq!(contact.silence(), Duration::ZERO);
    }
}
