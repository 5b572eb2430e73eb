//! What members have shown to have on their disks, and whether a store still has it.
//!
//! Raft takes for granted that a member never forgets a vote or an entry that it has acknowledged. A disk that was put
//! back to an earlier time has forgotten both, and nothing on it says so. But others have seen them: the leader knows
//! what each member has acknowledged, and each member knows what the leaders and candidates have sent. So a coordinator
//! that was started on what its disk holds takes part in Raft only once they have told what they know of it
//! (see `founding/rollback.rs`).
//!
//! What a member has only grows: in the order of its votes, and under one leader in the order of its entries. A later
//! leader may have it remove entries, but that comes with a later vote.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use openraft::RaftLogReader as _;
use openraft::raft::AppendEntriesRequest;
use openraft::storage::RaftLogStorage as _;
use parking_lot::Mutex;
use plinth_store::Store;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::{LeaderId, LogId, LogStore, TypeConfig, Vote, machine};

/// What a member has shown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Progress {
    /// The highest vote that it has given.
    vote: Option<LeaderId>,
    /// A leader, and the last entry that the member has acknowledged to it or, leading, has sent.
    log: Option<(LeaderId, LogId)>,
}

/// What a store holds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct StoredProgress {
    vote: Option<LeaderId>,
    last: Option<LogId>,
}

impl StoredProgress {
    /// Reads it.
    ///
    /// # Errors
    /// The disk's refusal, or a damaged record.
    pub(crate) async fn read(store: &Arc<dyn Store>) -> io::Result<StoredProgress> {
        let mut log = LogStore::new(Arc::clone(store));
        let vote = log.read_vote().await?;
        let state = log.get_log_state().await?;
        // The log is cut behind a snapshot only after that is durable.
        let applied = machine::applied(&**store).map_err(io::Error::other)?;
        let last = state.last_log_id.max(applied);
        Ok(StoredProgress { vote: vote.map(|vote| vote.leader_id), last })
    }

    /// Whether nothing was ever voted or entered.
    #[must_use]
    pub(crate) const fn is_blank(&self) -> bool {
        self.vote.is_none() && self.last.is_none()
    }

    /// Whether the member whose store this is has shown more than it holds.
    #[must_use]
    pub(crate) fn is_behind(&self, shown: &Progress) -> bool {
        let lacks_entries = shown
            .log
            .is_some_and(|(leader, last)| self.vote == Some(leader) && self.last < Some(last));
        self.vote < shown.vote || lacks_entries
    }
}

/// What each member has shown, by its identity. A clone is the same table.
#[derive(Clone, Debug, Default)]
pub(crate) struct ProgressTable(Arc<Mutex<BTreeMap<u64, Progress>>>);

impl ProgressTable {
    /// What a store tells of others: the candidate it voted for, and the leader that sent its last entry.
    #[must_use]
    pub(crate) fn of_store(stored: &StoredProgress) -> ProgressTable {
        let table = ProgressTable::default();
        if let Some(vote) = stored.vote {
            table.note_vote(vote.node_id, vote);
        }
        if let Some(last) = stored.last {
            table.note(last.leader_id.node_id, last.leader_id, Some(last));
        }
        table
    }

    /// What a member has shown.
    #[must_use]
    pub(crate) fn of(&self, member: u64) -> Option<Progress> {
        self.0.lock().get(&member).copied()
    }

    /// Lets a leader vouch for a learner of which it has seen nothing. No vote or acknowledgement of a learner counts, so it
    /// cannot have forgotten one that matters. It may be unable to ask the voters, because its log ends before they joined.
    pub(crate) fn note_learner(&self, learner: u64) {
        self.0.lock().entry(learner).or_default();
    }

    /// A member has given this vote, or one above it.
    pub(crate) fn note_vote(&self, member: u64, vote: LeaderId) {
        let mut all = self.0.lock();
        let known = all.entry(member).or_default();
        known.vote = known.vote.max(Some(vote));
    }

    /// A member has everything that a leader has entered up to here.
    pub(crate) fn note(&self, member: u64, leader: LeaderId, last: Option<LogId>) {
        self.note_vote(member, leader);
        let mut all = self.0.lock();
        let known = all.entry(member).or_default();
        known.log = known.log.max(last.map(|last| (leader, last)));
    }

    /// A leader has sent this, which it had on its own disk before.
    pub(crate) fn note_leader(&self, sent: &AppendEntriesRequest<TypeConfig>) {
        let leader = sent.vote.leader_id;
        self.note(leader.node_id, leader, sent.last_log_id());
    }

    /// Whether a member that says that it lacks the entry at which a leader's message begins has acknowledged it to
    /// that leader before.
    #[must_use]
    pub(crate) fn has_lost(&self, member: u64, vote: &Vote, entry: Option<LogId>) -> bool {
        let known = self.of(member).and_then(|known| known.log);
        known.is_some_and(|(leader, last)| leader == vote.leader_id && entry <= Some(last))
    }
}

/// Whether a member's store is what it was.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Trust {
    /// The others are being asked. Until then it is as if the network were cut.
    Asked,
    /// It takes part.
    Whole,
    /// It has less than the member has shown.
    RolledBack,
}

/// What this member's store held at its start, and whether it is trusted. A clone is the same.
#[derive(Clone, Debug)]
pub(crate) struct Admission {
    stored: Arc<StoredProgress>,
    trust: watch::Sender<Trust>,
}

impl Admission {
    /// Of a store of which this is known.
    #[must_use]
    pub(crate) fn new(stored: StoredProgress, trust: Trust) -> Admission {
        Admission { stored: Arc::new(stored), trust: watch::Sender::new(trust) }
    }

    /// Takes up what others know of this member, once that is enough to go by.
    pub(crate) fn decide<'a>(&self, shown: impl IntoIterator<Item = &'a Progress>) {
        let is_behind = shown.into_iter().any(|shown| self.stored.is_behind(shown));
        let decided = if is_behind { Trust::RolledBack } else { Trust::Whole };
        self.trust.send_if_modified(|trust| {
            let is_open = *trust == Trust::Asked;
            if is_open {
                *trust = decided;
            }
            is_open
        });
    }

    /// Waits until it is known whether the store is trusted. Whether it is.
    pub(crate) async fn decided(&self) -> bool {
        let mut trust = self.trust.subscribe();
        // The sender is kept here.
        let decided = trust.wait_for(|trust| *trust != Trust::Asked).await;
        decided.is_ok_and(|trust| *trust == Trust::Whole)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn leader(term: u64, node_id: u64) -> LeaderId {
        LeaderId { term, node_id }
    }

    fn entry(term: u64, by: u64, index: u64) -> Option<LogId> {
        Some(LogId::new(leader(term, by), index))
    }

    fn store(vote: LeaderId, last: Option<LogId>) -> StoredProgress {
        StoredProgress { vote: Some(vote), last }
    }

    #[test]
    fn a_store_that_lacks_a_vote_or_an_acknowledged_entry_is_behind() {
        let table = ProgressTable::default();
        table.note(7, leader(2, 1), entry(2, 1, 10));
        let shown = |table: &ProgressTable| table.of(7).unwrap();
        assert!(!store(leader(2, 1), entry(2, 1, 10)).is_behind(&shown(&table)));
        assert!(!store(leader(2, 1), entry(2, 1, 11)).is_behind(&shown(&table)));
        assert!(store(leader(2, 1), entry(2, 1, 9)).is_behind(&shown(&table)));
        assert!(store(leader(1, 3), entry(1, 3, 90)).is_behind(&shown(&table)));
        assert!(StoredProgress::default().is_behind(&shown(&table)));
        // A later leader has had it remove what was never committed.
        assert!(!store(leader(3, 2), entry(1, 3, 8)).is_behind(&shown(&table)));
        table.note_vote(7, leader(4, 2));
        assert!(store(leader(3, 2), entry(2, 1, 10)).is_behind(&shown(&table)));
        assert!(!store(leader(4, 2), entry(2, 1, 10)).is_behind(&shown(&table)));
    }

    #[test]
    fn what_was_shown_first_does_not_take_back_what_was_shown_later() {
        let table = ProgressTable::default();
        table.note(7, leader(2, 1), entry(2, 1, 10));
        table.note(7, leader(2, 1), entry(2, 1, 8));
        table.note(7, leader(1, 1), entry(1, 1, 99));
        assert!(store(leader(2, 1), entry(2, 1, 9)).is_behind(&table.of(7).unwrap()));
        assert_eq!(table.of(8), None);
    }

    #[test]
    fn a_store_tells_who_has_led_and_how_far() {
        // The leader of term 2 has been put back, and would enter something else at 10 once more.
        let table = ProgressTable::of_store(&store(leader(2, 1), entry(2, 1, 10)));
        assert!(store(leader(2, 1), entry(2, 1, 9)).is_behind(&table.of(1).unwrap()));
        assert!(!store(leader(2, 1), entry(2, 1, 10)).is_behind(&table.of(1).unwrap()));
    }

    #[test]
    fn only_what_was_acknowledged_to_the_same_leader_can_be_lost() {
        let table = ProgressTable::default();
        let vote = Vote::new_committed(2, 1);
        table.note(7, vote.leader_id, entry(2, 1, 10));
        assert!(table.has_lost(7, &vote, entry(2, 1, 10)));
        assert!(!table.has_lost(7, &vote, entry(2, 1, 11)));
        assert!(!table.has_lost(7, &Vote::new_committed(3, 1), entry(2, 1, 10)));
        assert!(!table.has_lost(8, &vote, entry(2, 1, 10)));
    }

    #[test]
    fn what_is_decided_once_stays_so() {
        let table = ProgressTable::default();
        table.note_vote(7, leader(2, 1));
        let shown = table.of(7).unwrap();
        let admission = Admission::new(store(leader(1, 1), None), Trust::Asked);
        admission.decide([&shown]);
        admission.decide([]);
        assert_eq!(*admission.trust.borrow(), Trust::RolledBack);
    }
}
