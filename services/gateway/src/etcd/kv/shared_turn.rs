//! Decides a gateway's concurrent Txns on [one key](super::single_key) together (ADR 44).
//!
//! The first such Txn on a key runs like any other. Those that arrive meanwhile queue for a task, which serves them in rounds:
//!
//! 1. It takes a [turn](crate::etcd::turns) on the key, and reserves the key if recent rounds have conflicted.
//! 2. It takes the queued Txns, and only then a read version, which therefore follows all of their arrivals (invariant 8).
//! 3. It reads the row. The Txns ahead of the first put depend on nothing else, and get their responses.
//! 4. It evaluates the others in order, each against the puts before it, and commits those puts as a group that conflicts with
//!    every write of the key. Their responses wait for that commit, even if their compares have failed.
//!
//! After a conflict, steps 2 to 4 are repeated. If a round cannot serve a Txn and has written nothing for it, the Txn runs alone.

use std::collections::BTreeMap;
use std::slice;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use plinth_api::commit_proxy::GROUP_MEMBERS;
use plinth_client::{ClientError, Database, Transaction, timeline};
use plinth_etcd::{Status, TxnRequest, TxnResponse};
use plinth_runtime::{Runtime, Scope};
use plinth_types::{Key, KeyRange, Row, Version};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout, timeout_at};

use super::single_key::{self, KeyState, VALUE_BYTES};
use crate::core::engine::Scoped;
use crate::etcd::error::Error;
use crate::etcd::turns::{RESERVING_TURNS, Turns};
use crate::faults;

/// How long a task waits for the clients of a round to come back. Without it, the first of them would run alone, and conflict.
const LINGER: Duration = Duration::from_millis(20);
/// The maximum number of Txns that wait for one key. Further ones run alone.
const QUEUED_TXNS: usize = 4_096;

/// The keys with such Txns in flight. A clone shares them.
#[derive(Clone, Default)]
pub(crate) struct SharedTurns(Arc<Mutex<BTreeMap<Key, ActiveKey>>>);

/// Exists while one of its fields is set.
#[derive(Default)]
struct ActiveKey {
    has_first: bool,
    /// The queue of the key's task, while that runs.
    queue: Option<mpsc::Sender<Member>>,
}

struct Member {
    request: TxnRequest,
    /// No attempt begins after this.
    deadline: Instant,
    reply: oneshot::Sender<Outcome>,
}

/// `None` means that the Txn has had no effect, and must run alone.
type Outcome = Result<Option<TxnResponse>, Error>;

/// The place of a Txn that can share a turn.
pub(super) enum Arrival<'a> {
    First(FirstTxn<'a>),
    Queued(QueuedTxn),
}

/// Makes later Txns on a key queue, until it is dropped.
pub(super) struct FirstTxn<'a> {
    shared: &'a SharedTurns,
    key: Key,
}

/// A Txn that waits for a round.
pub(super) struct QueuedTxn {
    key: Key,
    outcome: oneshot::Receiver<Outcome>,
    limit: Instant,
}

impl SharedTurns {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<Key, ActiveKey>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes a validated and authorized Txn, or returns `None` if it cannot share a turn.
    pub(super) fn arrive(
        &self,
        scoped: &Scoped<'_>,
        turns: &Turns,
        request: &TxnRequest,
        deadline: Instant,
    ) -> Option<Arrival<'_>> {
        // A quota refuses only the branch that is taken, and a sampled request needs its own reads and commit in its trace.
        let key = single_key::key_of(request)?;
        if !scoped.database().supports_groups()
            || scoped.principal().may_store().is_err()
            || plinth_telemetry::current_traceparent().is_some()
        {
            return None;
        }

        let mut keys = self.lock();
        let Some(active) = keys.get_mut(&key) else {
            keys.insert(key.clone(), ActiveKey { has_first: true, queue: None });
            return Some(Arrival::First(FirstTxn { shared: self, key }));
        };

        let queue = active.queue.get_or_insert_with(|| self.start_task(scoped, turns, &key));
        let (reply, outcome) = oneshot::channel();
        queue.try_send(Member { request: request.clone(), deadline, reply }).ok()?;

        // A commit has time of its own, since one that is cut short has an unknown outcome.
        Some(Arrival::Queued(QueuedTxn { key, outcome, limit: deadline + scoped.deadline() }))
    }

    /// The rounds have their own task, so that a client that leaves does not affect the others.
    fn start_task(&self, scoped: &Scoped<'_>, turns: &Turns, key: &Key) -> mpsc::Sender<Member> {
        let (sender, queue) = mpsc::channel(QUEUED_TXNS);
        let context = scoped.context();
        let rounds = Rounds {
            runtime: context.runtime().clone(),
            scope: context.scope().clone(),
            database: scoped.database().clone(),
            commit_time: scoped.deadline(),
            key: key.clone(),
            queue,
            members: Vec::new(),
            reserving_rounds: 0,
        };
        drop(context.scope().spawn("shared turns", rounds.run(self.clone(), turns.clone())));
        sender
    }

    /// Removes a task's queue and returns true, unless a Txn has arrived. Txns are queued under the same lock.
    fn retire(&self, key: &Key, queue: &mpsc::Receiver<Member>) -> bool {
        let mut keys = self.lock();
        if !queue.is_empty() {
            return false;
        }
        match keys.get_mut(key) {
            Some(active) if active.has_first => active.queue = None,
            _ => drop(keys.remove(key)),
        }
        true
    }
}

impl Drop for FirstTxn<'_> {
    fn drop(&mut self) {
        let mut keys = self.shared.lock();
        match keys.get_mut(&self.key) {
            Some(active) if active.queue.is_some() => active.has_first = false,
            _ => drop(keys.remove(&self.key)),
        }
    }
}

impl QueuedTxn {
    /// Returns the Txn's response, or `None` if it has had no effect and must run alone.
    pub(super) async fn response(self) -> Result<Option<TxnResponse>, Error> {
        let _stage = timeline::enter(timeline::Stage::Conflicts);
        timeline::note_contention(&self.key);
        match timeout_at(self.limit, self.outcome).await {
            Ok(Ok(outcome)) => outcome,
            Ok(Err(_)) | Err(_) => Err(Status::TIMEOUT.into()),
        }
    }
}

/// The task of one key.
struct Rounds {
    runtime: Runtime,
    scope: Scope,
    database: Database,
    commit_time: Duration,
    key: Key,
    queue: mpsc::Receiver<Member>,
    /// The Txns of the current round that have no outcome yet, in the order of their evaluation.
    members: Vec<Member>,
    /// The number of following rounds that reserve the key. This outlasts the key's turns, which end between rounds.
    reserving_rounds: u8,
}

impl Rounds {
    async fn run(mut self, shared: SharedTurns, turns: Turns) {
        // Even the first Txn is queued after this task was spawned.
        let mut lingers = true;
        loop {
            let next = match lingers {
                true => timeout(LINGER, self.queue.recv()).await.ok().flatten(),
                false => self.queue.try_recv().ok(),
            };
            match next {
                Some(member) => lingers = self.serve(&turns, member).await > 1,
                None if shared.retire(&self.key, &self.queue) => return,
                None => {}
            }
        }
    }

    /// Runs one round, and returns the number of Txns that it has taken from the queue.
    async fn serve(&mut self, turns: &Turns, first: Member) -> usize {
        let (key, deadline, mut taken) = (self.key.clone(), first.deadline, 1);
        self.members.push(first);
        let Ok(turn) = timeout_at(deadline, turns.take(vec![&key])).await else {
            self.dismiss(&Ok(None));
            return taken;
        };

        let mut has_committed = false;
        while let Some(deadline) = self.drop_late_members() {
            let reserves = self.reserving_rounds > 0 || turn.needs_reservation();
            match self.attempt(deadline, reserves, &mut taken).await {
                Ok(committed) => has_committed = committed,
                Err(ClientError::Conflict) => self.reserving_rounds = RESERVING_TURNS,
                Err(ClientError::TooOld) => {}
                Err(
                    error @ (ClientError::CommitUnknownResult(_) | ClientError::CommitInDoubt(_)),
                ) => {
                    self.dismiss(&Err(error.into()));
                }
                // Nothing was written. Each Txn finds its own error, by its own deadline.
                Err(_) => self.dismiss(&Ok(None)),
            }
        }

        self.reserving_rounds = self.reserving_rounds.saturating_sub(1);
        turn.finish(has_committed);
        taken
    }

    /// Removes the Txns whose clients have left or whose time is over. Returns the earliest deadline of the rest.
    fn drop_late_members(&mut self) -> Option<Instant> {
        let now = Instant::now();
        for late in self.members.extract_if(.., |it| it.reply.is_closed() || it.deadline <= now) {
            let _ = late.reply.send(Err(Status::TIMEOUT.into()));
        }
        self.members.iter().map(|member| member.deadline).min()
    }

    /// Ends the round for all its remaining Txns.
    fn dismiss(&mut self, outcome: &Outcome) {
        for member in self.members.drain(..) {
            let _ = member.reply.send(outcome.clone());
        }
    }

    /// Decides the round's Txns, and returns true if that took a commit. After an error, the undecided ones remain.
    async fn attempt(
        &mut self,
        deadline: Instant,
        reserves: bool,
        taken: &mut usize,
    ) -> Result<bool, ClientError> {
        let left = || deadline.saturating_duration_since(Instant::now());
        let transaction = self.database.begin(left());
        let _reservation = if faults::on_reserving(&self.runtime, reserves) {
            let keys = vec![KeyRange::single(&self.key)];
            Some(transaction.reserve(&self.scope, keys.clone(), keys, false).await?)
        } else {
            None
        };

        // No Txn may join once the read version has been requested.
        while self.members.len() < usize::from(GROUP_MEMBERS)
            && let Ok(member) = self.queue.try_recv()
        {
            self.members.push(member);
            *taken += 1;
        }
        if self.drop_late_members().is_none() {
            return Ok(false);
        }

        let version = transaction.read_version().await?;
        let read =
            self.database.rows_at(slice::from_ref(&self.key), version, VALUE_BYTES as u32, left());
        let row = read.await?.pop().flatten();
        if row.as_ref().is_some_and(Row::is_value_omitted) {
            self.dismiss(&Ok(None));
            return Ok(false);
        }

        // The Txns ahead of the first put take effect at the read version, whatever becomes of the commit.
        let is_reader = |member: &&Member| {
            let succeeded = single_key::succeeds(&member.request, row.as_ref());
            single_key::written(&member.request, succeeded).is_none()
        };
        let readers = self.members.iter().take_while(is_reader).count();
        if readers > 0 {
            let revision = self.database.last_change(version, left()).await?;
            let mut state = KeyState { key: &self.key, row: row.clone(), revision };
            for member in self.members.drain(..readers) {
                let succeeded = single_key::succeeds(&member.request, row.as_ref());
                let _ = member.reply.send(Ok(Some(state.apply(&member.request, succeeded))));
            }
        }
        if self.members.is_empty() {
            return Ok(false);
        }

        self.commit(&transaction, row).await?;
        Ok(true)
    }

    /// Commits the puts of the round's Txns, of which the first has one, and then responds to all of them.
    async fn commit(
        &mut self,
        transaction: &Transaction,
        row: Option<Row>,
    ) -> Result<(), ClientError> {
        transaction.ignore_own_writes();
        if !self.runtime.fault("gateway.etcd_compare_without_conflict") {
            transaction.add_read_conflict(&KeyRange::single(&self.key))?;
        }

        // The versions are not known yet. No compare looks at them, but a row counts only writes at different versions.
        let is_stale = self.runtime.fault("gateway.etcd_shared_turn_stale");
        let (mut latest, mut puts) = (row.clone(), 0);
        let mut branches = Vec::with_capacity(self.members.len());
        for Member { request, .. } in &self.members {
            let seen = if is_stale { &row } else { &latest };
            let succeeded = single_key::succeeds(request, seen.as_ref());
            if let Some(value) = single_key::written(request, succeeded) {
                transaction.set(&self.key, &value)?;
                puts += 1;
                latest =
                    Some(Row::replacing(latest.as_ref(), value, Version(u64::MAX - puts), None));
            }
            branches.push(succeeded);
        }

        transaction.commit_as_group(self.commit_time).await?;
        let Some(last) = transaction.versionstamp() else {
            return Err(ClientError::CommitUnknownResult("the commit has no version".to_owned()));
        };

        // The commit proves that the row was unchanged up to the version before the first put.
        let mut state = KeyState { key: &self.key, row, revision: last.version.minus(puts) };
        for (member, succeeded) in self.members.drain(..).zip(branches) {
            let _ = member.reply.send(Ok(Some(state.apply(&member.request, succeeded))));
        }
        Ok(())
    }
}
