//! Serves the members of a [lane](Lane) in rounds, each of which is one transaction with a version for each write (ADR 44).
//!
//! A round takes the waiting members, reads their keys and leases at one version, and decides them in order, each against the
//! writes before it. Its commit conflicts with every write of these keys, and with the end of these leases (invariant 16).
//!
//! | lane | reads at | the next round begins | a member that writes nothing |
//! |---|---|---|---|
//! | `Puts` | no version | when an earlier put ends, or the clients of the last ones are back | |
//! | `Shard` | a cached version, which the commit confirms | after the read | moves to its key's lane |
//! | `Key` | a version requested after all members arrived (invariant 8) | after the commit | waits for the commit only if it has seen a write |
//!
//! Rounds have their own tasks, so that a caller that leaves does not affect the others.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use plinth_api::commit_proxy::Committed;
use plinth_expiry::leases::rows::record_key;
use plinth_types::{Key, KeyRange, Row, Version};
use tokio::sync::Notify;
use tokio::task::yield_now;
use tokio::time::{Instant, timeout, timeout_at};

use super::Transaction;
use crate::attempts::{Deadline, PEER};
use crate::commits::groups::{KeyWrite, Lane, MEMBER_BYTES, Member, Outcome, StageTimes};
use crate::database::Database;
use crate::error::ClientError;
use crate::{faults, timeline};

/// The longest that puts collect, in case the earlier ones are delayed or the proxy is distant.
const MAX_WAIT: Duration = Duration::from_millis(5);
/// A round of puts has the earliest of their deadlines. A put whose own is later by more than this commits alone.
const DEADLINE_SPREAD: Duration = Duration::from_millis(100);
/// A key keeps its lane for so long after a sign of contention, which keeps its updates out of the rounds of other keys.
const CONTENDED_TIME: Duration = Duration::from_millis(250);
/// After two conflicts in a row, so many rounds reserve their key without trying first.
const RESERVING_ROUNDS: u8 = 32;

/// The rows of a round's keys and leases.
type Rows = BTreeMap<Key, Option<Row>>;

/// The task of one lane.
pub(super) struct Rounds {
    database: Database,
    lane: Lane,
    due: Arc<Notify>,
    /// The lane ends once it is empty after this time.
    contended_until: Instant,
    /// True if the last round has conflicted.
    has_lost: bool,
    /// The remainder of [`RESERVING_ROUNDS`].
    reserving_rounds: u8,
}

/// A round whose writes are buffered in its transaction.
struct Round {
    lane: Lane,
    transaction: Transaction,
    /// The rows at the read version.
    rows: Rows,
    /// The members that depend on the commit, in order. The first has a write.
    members: Vec<(Member, Option<KeyWrite>)>,
    writes: u16,
}

impl Rounds {
    pub(super) fn start(database: &Database, lane: &Lane, due: Arc<Notify>) {
        let rounds = Rounds {
            database: database.clone(),
            lane: lane.clone(),
            due,
            contended_until: Instant::now(),
            has_lost: false,
            reserving_rounds: 0,
        };
        drop(database.scope().spawn("rounds of a lane", rounds.run()));
    }

    async fn run(mut self) {
        if self.lane == Lane::Puts {
            let _ = timeout(MAX_WAIT, self.due.notified()).await;
        }

        while let Some(has_members) =
            self.database.groups().has_members(&self.lane, self.contended_until)
        {
            if !has_members {
                let _ = timeout_at(self.contended_until, self.due.notified()).await;
                continue;
            }

            // Requests that have been received, and the members of a round that has just failed, are about to join.
            if self.lane != Lane::Puts {
                yield_now().await;
            }

            let transaction = self.database.begin(PEER);
            if let Lane::Key(key) = &self.lane {
                let keys = vec![KeyRange::single(key)];
                Box::pin(self.serve_key(transaction, keys)).await;
            } else if let Some(round) = self.prepare(transaction).await {
                let commit = timeline::record(Instant::now(), round.commit());
                drop(self.database.scope().spawn("group commit", commit));
            }
        }
    }

    /// Runs a round on one key, and reserves that if recent rounds have conflicted (ADR 32).
    async fn serve_key(&mut self, transaction: Transaction, keys: Vec<KeyRange>) {
        let mut _reservation = None;
        if self.reserving_rounds > 0 {
            self.reserving_rounds -= 1;
            let reserving = transaction.reserve(self.database.scope(), keys.clone(), keys, false);
            _reservation = reserving.await.ok();
        }

        let has_lost = match self.prepare(transaction).await {
            Some(round) => timeline::record(Instant::now(), round.commit()).await,
            None => false,
        };

        // One conflict is normal: a lost compare-and-swap then writes nothing.
        if has_lost {
            self.contended_until = Instant::now() + CONTENDED_TIME;
            if self.has_lost {
                self.reserving_rounds = RESERVING_ROUNDS;
            }
        }
        self.has_lost = has_lost;
    }

    /// Takes, reads and decides the members of a round. Returns `None` if it has nothing to commit.
    async fn prepare(&mut self, transaction: Transaction) -> Option<Round> {
        let mut members = self.database.groups().take(&self.lane);
        let deadline = members.iter().map(|member| member.deadline.at).min()?;
        let taken = members.len();

        let (version, rows) = if self.lane == Lane::Puts {
            let is_patient = |member: &mut Member| member.deadline.at > deadline + DEADLINE_SPREAD;
            for member in members.extract_if(.., is_patient) {
                member.finish(Outcome::Alone, None);
            }
            (Version::ZERO, Rows::new())
        } else {
            let reading = async {
                let read = self.read(&transaction, &members, Deadline::at(deadline)).await;
                read.map_err(|error| (error, StageTimes::from(timeline::stage_times())))
            };
            match timeline::record(Instant::now(), reading).await {
                Ok(read) => read,
                Err((error, times)) => {
                    // The reason or the deadline may be another member's, so none gets this error.
                    let is_passing =
                        matches!(error, ClientError::TooOld) || Instant::now() >= deadline;
                    let outcome = if is_passing { Outcome::Again } else { unserved(&self.lane) };
                    members
                        .into_iter()
                        .for_each(|member| member.finish(outcome.clone(), Some(&times)));
                    return None;
                }
            }
        };

        let lane = self.lane.clone();
        let mut round =
            Round { lane, transaction, rows, members: Vec::with_capacity(taken), writes: 0 };
        round.decide(members, version);

        if matches!(self.lane, Lane::Key(_)) && (taken > 1 || round.writes == 0) {
            self.contended_until = Instant::now() + CONTENDED_TIME;
        }
        (round.writes > 0).then_some(round)
    }

    /// Chooses the transaction's read version, and reads the members' keys and leases with one request to each shard.
    async fn read(
        &self,
        transaction: &Transaction,
        members: &[Member],
        deadline: Deadline,
    ) -> Result<(Version, Rows), ClientError> {
        let database = &self.database;
        let is_one_key = matches!(self.lane, Lane::Key(_));
        let needs_latest = faults::on_round_version(&database.env().runtime, is_one_key);
        let cached = if needs_latest { None } else { database.versions().for_first_attempt() };
        let version = match cached {
            Some(version) => {
                transaction.use_cached(version);
                version
            }
            None => database.versions().latest(deadline).await?,
        };
        transaction.set_read_version(version);

        let mut keys = Vec::from_iter(members.iter().map(|member| member.update.key.clone()));
        keys.extend(members.iter().filter_map(|member| member.update.lease).map(record_key));
        keys.sort_unstable();
        keys.dedup();

        let reads_values = is_one_key || members.iter().any(|member| member.update.reads_value);
        let value_limit = if reads_values { MEMBER_BYTES as u32 } else { 0 };
        let rows = database.rows_at(&keys, version, value_limit, deadline.left()).await?;
        Ok((version, keys.into_iter().zip(rows).collect()))
    }
}

impl Drop for Rounds {
    /// A task that is cancelled must not leave callers waiting in its lane.
    fn drop(&mut self) {
        self.database.groups().close(&self.lane, &self.due);
    }
}

impl Round {
    /// Buffers the members' writes, and responds to the members that do not depend on the commit.
    fn decide(&mut self, members: Vec<Member>, version: Version) {
        self.transaction.ignore_own_writes();
        let is_one_key = matches!(self.lane, Lane::Key(_));
        let runtime = self.transaction.database.env().runtime.clone();
        let mut latest = self.rows.clone();

        for member in members {
            let update = &*member.update;
            let seen = faults::on_member_rows(&runtime, &latest, &self.rows);
            let row = seen.get(&update.key).and_then(Option::as_ref);

            // The versions of this round's writes are not known yet, except that they are above the read version.
            let lacks_value =
                (is_one_key || update.reads_value) && row.is_some_and(Row::is_value_omitted);
            if lacks_value || update.compared_version > version {
                member.finish(unserved(&self.lane), None);
                continue;
            }

            match (update.decide)(row) {
                Some(write) if self.buffer(&update.key, &write) => {
                    // A row counts only writes at different versions.
                    self.writes += 1;
                    let provisional = Version(u64::MAX - u64::from(self.writes));
                    apply(&mut latest, &update.key, &write, provisional);
                    self.transaction
                        .state(|state| state.observers.extend_from_slice(&update.observers));
                    self.members.push((member, Some(write)));
                }
                None if is_one_key && self.writes == 0 => {
                    member.finish(Outcome::Read { row: row.cloned(), version }, None);
                }
                None if is_one_key => self.members.push((member, None)),
                // Only a commit confirms a cached version. An unknown lease is left to the caller, which has its own error.
                _ => member.finish(unserved(&self.lane), None),
            }
        }
    }

    /// Adds a write and its conflict ranges to the transaction. Returns false if it names a lease that is not open.
    fn buffer(&self, key: &Key, write: &KeyWrite) -> bool {
        let transaction = &self.transaction;
        let mut result = match write {
            KeyWrite::Set(value, None) => transaction.set(key, value),
            KeyWrite::Set(value, Some(lease)) => {
                let record = record_key(*lease);
                if !matches!(self.rows.get(&record), Some(Some(_))) {
                    return false;
                }
                let guarded = transaction.add_removal_conflict(&record);
                guarded.and_then(|()| transaction.set_with_lease(key, value, *lease))
            }
            KeyWrite::Clear => transaction.clear(key),
        };
        if self.lane != Lane::Puts {
            result = result.and_then(|()| transaction.add_read_conflict(&KeyRange::single(key)));
        }

        // A transaction that has exceeded a limit does not commit.
        debug_assert!(result.is_ok(), "members and rounds are within the limits: {result:?}");
        result.is_ok()
    }

    /// Commits the round and responds to its members. Returns true if it has conflicted.
    async fn commit(mut self) -> bool {
        let now = Instant::now();
        for began in self.members.iter().filter_map(|(member, _)| member.commit_began.as_ref()) {
            began.get_or_init(|| now);
        }

        let deadline = self.deadline();
        let result = tokio::select! {
            biased;
            result = send(&self.transaction, &self.lane, self.writes, deadline) => result,
            // Like a lone commit, a group is not retried once nobody waits for it.
            () = until_abandoned(&mut self.members) => return false,
        };
        let times: StageTimes = timeline::stage_times().into();

        let outcome = match &result {
            Ok(last) => {
                self.respond(*last, &times);
                return false;
            }
            Err(ClientError::Conflict | ClientError::TooOld) => Outcome::Again,
            Err(
                error @ (ClientError::Unavailable { .. }
                | ClientError::CommitUnknownResult(_)
                | ClientError::CommitInDoubt(_)),
            ) => Outcome::Failed(error.clone()),
            // The reason for a refusal may concern only one member.
            Err(_) => unserved(&self.lane),
        };
        for (member, _) in self.members {
            member.finish(outcome.clone(), Some(&times));
        }
        matches!(result, Err(ClientError::Conflict))
    }

    /// The commit of updates has time of its own, since one that is cut short has an unknown outcome.
    fn deadline(&self) -> Deadline {
        let deadlines = self.members.iter().map(|(member, _)| member.deadline);
        let first = deadlines.min_by_key(|deadline| deadline.at).unwrap_or(Deadline::after(PEER));
        if self.lane == Lane::Puts { first } else { Deadline::after(first.within) }
    }

    /// Gives each member its version and its row. The response and the marker both have the last write's version.
    fn respond(mut self, last: Committed, times: &StageTimes) {
        // The commit proves that the rows were unchanged up to the version before the first write.
        let mut version = last.version.minus(self.writes.into());
        for (member, write) in self.members {
            let key = &member.update.key;
            let row = self.rows.get(key).cloned().flatten();
            if let Some(write) = &write {
                version = version.plus(1);
                apply(&mut self.rows, key, write, version);
            }

            let committed = Committed { version, ..last };
            let outcome = Outcome::Committed { row, committed, has_written: write.is_some() };
            member.finish(outcome, Some(times));
        }
    }
}

/// Returns the outcome for a member that a round of this lane cannot serve.
fn unserved(lane: &Lane) -> Outcome {
    match lane {
        Lane::Shard { .. } => Outcome::Again,
        Lane::Puts | Lane::Key(_) => Outcome::Alone,
    }
}

/// Replaces the row of a key, if the round has read it.
fn apply(rows: &mut Rows, key: &Key, write: &KeyWrite, version: Version) {
    if let Some(row) = rows.get_mut(key) {
        *row = write.applied_to(row.as_ref(), version);
    }
}

async fn send(
    transaction: &Transaction,
    lane: &Lane,
    writes: u16,
    deadline: Deadline,
) -> Result<Committed, ClientError> {
    let mut group = transaction.end(writes)?;
    // A reservation or flow control must not delay one key's members for another's sake.
    group.is_divisible = !matches!(lane, Lane::Key(_));

    let runtime = &transaction.database.env().runtime;
    if writes > 1 && *lane != Lane::Puts {
        runtime.mark("client.updates_share_a_commit");
    }
    faults::on_group(runtime, &mut group.reads, &mut group.mutations);
    transaction.database.commits().commit(group, deadline).await
}

async fn until_abandoned(members: &mut [(Member, Option<KeyWrite>)]) {
    for (member, _) in members {
        member.reply.closed().await;
    }
}
