//! Protects each attempt at a Txn better against concurrent writers than the one before (ADR 32).

use plinth_data::engine::Scoped;
use plinth_data::transaction::Transaction;
use plinth_data::{KeyReservation, timeline};
use plinth_etcd::{Status, TxnRequest};
use plinth_system_config::Permission;
use plinth_types::{Key, KeyRange};
use tokio::time::{Instant, timeout_at};

use super::lookahead::compared_ranges;
use super::validate::Footprint;
use crate::error::Error;
use crate::faults;
use crate::turns::{Turn, Turns};

/// The number of contended attempts that fail if their deletes might find nothing. Later ones may commit without an event, so
/// that a Txn finishes while others keep deleting and creating its keys.
const ATTEMPTS_WITH_EVENT: u32 = 8;

/// How an attempt treats concurrent writers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Stage {
    /// Reads at a cached version, so the attempt counts only if it commits.
    Cached,
    /// Reads at the latest version.
    Latest,
    /// Conflicts with the keys themselves, because a large deletion has removal conflicts with keys that it leaves alone.
    Exact,
    /// Has a turn on the keys that the caller may write, and reserves them if that is not enough. Leaves deletes
    /// unchecked, so that they finish while others keep writing their keys.
    Contended,
    /// Also reserves the keys that the caller may only read. This comes last, because the proxy paces such reservations.
    Starved,
}

/// The stage and the turn of one Txn.
pub(super) struct Contender<'a> {
    scoped: &'a Scoped<'a>,
    turns: &'a Turns,
    footprint: &'a Footprint,
    stage: Stage,
    turn: Option<Turn<'a>>,
    /// True if the next attempt reserves its keys.
    reserves: bool,
    /// True once an attempt at the latest version has been repeated because that version was too old.
    has_repeated: bool,
    /// The number of attempts that have failed since the Txn took its turn.
    contended_attempts: u32,
}

impl<'a> Contender<'a> {
    pub(super) fn new(
        scoped: &'a Scoped<'a>,
        turns: &'a Turns,
        footprint: &'a Footprint,
    ) -> Contender<'a> {
        let stage = if footprint.suits_cached_version() { Stage::Cached } else { Stage::Latest };
        Contender {
            scoped,
            turns,
            footprint,
            stage,
            turn: None,
            reserves: false,
            has_repeated: false,
            contended_attempts: 0,
        }
    }

    /// Returns the stage of an attempt with this reservation.
    pub(super) fn stage(&self, reservation: Option<&KeyReservation>) -> Stage {
        // Without one, it must not conflict with more writes of the keys that it may only read than it has to.
        if reservation.is_some_and(KeyReservation::is_granted) {
            self.stage
        } else {
            self.stage.min(Stage::Contended)
        }
    }

    /// Returns true if the next attempt may commit only if it changes a key.
    pub(super) fn needs_event(&self) -> bool {
        self.stage >= Stage::Contended && self.contended_attempts < ATTEMPTS_WITH_EVENT
    }

    /// Waits for the Txns that are already queued for the keys.
    pub(super) async fn wait_for_others(&mut self, deadline: Instant) -> Result<(), Status> {
        let footprint = self.footprint;

        // Optimistic attempts of such a Txn would fail, or make the one whose turn it is fail.
        let contested = footprint.written_keys().filter(|key| footprint.guards.contains(*key));
        if footprint.depends_on_contents && self.turns.are_committing(contested) {
            return Box::pin(self.take_turn(deadline)).await;
        }
        wait_for_turns(self.turns, footprint, deadline).await
    }

    /// Begins the transaction of the next attempt.
    pub(super) fn begin<'s>(
        &mut self,
        scoped: &'s Scoped<'s>,
        deadline: Instant,
    ) -> Transaction<'s> {
        let left = deadline.saturating_duration_since(Instant::now());
        if self.stage == Stage::Cached {
            match scoped.begin_cached(left) {
                Some(transaction) => return transaction,
                None => self.stage = Stage::Latest,
            }
        }
        scoped.begin(left)
    }

    /// If necessary, keeps the writers at other gateways and of other APIs from making `transaction` conflict.
    pub(super) async fn reserve(
        &self,
        transaction: &Transaction<'_>,
        request: &TxnRequest,
    ) -> Result<Option<KeyReservation>, Error> {
        let context = self.scoped.context();
        let reserves = self.reserves && !self.footprint.guards.is_empty();
        if !faults::on_reserving(context.runtime(), reserves) {
            return Ok(None);
        }

        let mut reads = compared_ranges(request);
        reads.retain(|range| self.stage == Stage::Starved || self.may_write(range));
        reads.extend(self.writable_guards().into_iter().map(KeyRange::single));

        let writes = self.footprint.written_ranges().cloned().collect();
        Ok(Some(Box::pin(transaction.reserve(reads, writes)).await?))
    }

    /// Prepares another attempt. `has_lost` is false if the last one ended before its commit, for which other writers are
    /// not to blame.
    pub(super) async fn escalate(
        &mut self,
        has_lost: bool,
        is_too_old: bool,
        deadline: Instant,
    ) -> Result<(), Status> {
        match self.stage {
            Stage::Cached => self.stage = Stage::Latest,
            // A recovery fails all Txns in flight. They are not contended, and must not all queue for reservations.
            Stage::Latest if is_too_old && !self.has_repeated => self.has_repeated = true,
            // One conflict at the latest version is normal: a lost compare-and-swap then fails its compare.
            Stage::Latest => self.stage = Stage::Exact,
            Stage::Exact => Box::pin(self.take_turn(deadline)).await?,
            Stage::Contended | Stage::Starved => {
                if has_lost && (self.reserves || self.writable_guards().is_empty()) {
                    self.stage = Stage::Starved;
                }
                if has_lost && let Some(turn) = &self.turn {
                    turn.record_conflict();
                }
                self.reserves = has_lost;
                self.contended_attempts += 1;
            }
        }
        Ok(())
    }

    /// Passes the turn on.
    pub(super) fn finish(self, has_committed: bool) {
        if let Some(turn) = self.turn {
            turn.finish(has_committed);
        }
    }

    async fn take_turn(&mut self, deadline: Instant) -> Result<(), Status> {
        self.scoped.context().runtime().mark("gateway.etcd_contended");
        if let Some(key) = self.footprint.guards.first()
            && timeline::contended_key().is_none()
        {
            timeline::note_contention(key);
        }

        let _stage = timeline::enter(timeline::Stage::Conflicts);
        let turn = timeout_at(deadline, self.turns.take(self.writable_guards())).await;
        let turn = turn.map_err(|_| Status::TIMEOUT)?;

        // The turn suffices if all writers use this gateway, and a reservation would halve their rate.
        self.reserves = turn.needs_reservation();
        (self.stage, self.turn) = (Stage::Contended, Some(turn));
        Ok(())
    }

    /// Returns the guards whose writers the caller may delay without limit, in ascending order.
    fn writable_guards(&self) -> Vec<&'a Key> {
        self.footprint.guards.iter().filter(|key| self.may_write(&KeyRange::single(key))).collect()
    }

    fn may_write(&self, range: &KeyRange) -> bool {
        self.scoped.principal().may(Permission::Write, range).is_ok()
    }
}

/// Waits for the present turns on the keys that a Txn may write.
pub(super) async fn wait_for_turns(
    turns: &Turns,
    footprint: &Footprint,
    deadline: Instant,
) -> Result<(), Status> {
    let Some(others) = turns.ahead_of(footprint.written_keys()) else { return Ok(()) };
    let _stage = timeline::enter(timeline::Stage::Conflicts);
    Box::pin(timeout_at(deadline, others)).await.map_err(|_| Status::TIMEOUT)
}
