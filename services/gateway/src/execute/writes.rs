//! Transactions that are contained in one request.

use std::borrow::Cow;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use plinth_api::Retry;
use plinth_api::gateway::{Action, ReadResult, TransactionAnswer, Written};
use plinth_api::leases::{KeyLease, LeaseId};
use plinth_client::{FirstRead, Transaction};
use plinth_service::Failure;
use plinth_types::{LARGE_VALUE_LIMIT, Version};
use tokio::sync::Mutex;

use super::budget::Reservation;
use super::engine::Scoped;
use super::idempotency::Lookup;
use super::operations::{BodyError, change, check, read};
use crate::request::{IdempotencyKey, Plan, failed, max_range_bytes, outcome_unknown};

impl Scoped<'_> {
    /// Commits a plan that may have reads.
    pub(crate) async fn transact(
        &self,
        plan: &Plan,
        key: Option<&IdempotencyKey>,
    ) -> Result<(TransactionAnswer, Reservation), Failure> {
        let plan = &*self.admit(plan).await.map_err(before_lookup(key))?;
        // A retry loads the first attempt's results from their record, which is one value.
        let recorded = if key.is_some() && !plan.reads.is_empty() { LARGE_VALUE_LIMIT } else { 0 };
        let bytes = max_range_bytes(&plan.reads).max(recorded);
        let reservation = Mutex::new(if plan.actions.is_empty() && key.is_none() {
            self.begin_read(bytes).await?
        } else {
            self.reserve(bytes).await.map_err(before_lookup(key))?
        });
        let (answer, _) = self.commit_plan(plan, key, false, Some(&reservation)).await?;
        Ok((answer, reservation.into_inner()))
    }

    /// Commits a plan with one mutation, and reports the lease of its key.
    pub(crate) async fn write(
        &self,
        plan: &Plan,
        key: Option<&IdempotencyKey>,
    ) -> Result<Written, Failure> {
        let plan = &*self.admit(plan).await.map_err(before_lookup(key))?;
        let (grants_lease, existing) = match plan.actions.as_slice() {
            [Action::SetLeased(_, _, KeyLease::New { .. })] => (true, None),
            [Action::SetLeased(_, _, KeyLease::Granted(id))] => (false, Some(*id)),
            _ => (false, None),
        };
        let (answer, granted) = self.commit_plan(plan, key, grants_lease, None).await?;
        let versionstamp = answer.versionstamp.unwrap_or_default();
        Ok(Written { version: answer.version, versionstamp, lease: granted.or(existing) })
    }

    /// Authorizes a plan, and delays it if it grants leases while their expiry is behind.
    async fn admit<'p>(&self, plan: &'p Plan) -> Result<Cow<'p, Plan>, Failure> {
        let plan = self.authorize(plan).await?;
        self.engine.expiry.admit(plan.grants()).await.map_err(failed)?;
        Ok(plan)
    }

    /// Returns the time for all attempts at a plan. A plan that only reads may have used some of it waiting for memory.
    async fn time_left(&self, reservation: Option<&Mutex<Reservation>>) -> Duration {
        match reservation {
            Some(reservation) => reservation.lock().await.time_left(),
            None => self.engine.deadline,
        }
    }

    /// Commits an authorized plan exactly once, retrying after conflicts. With `reports_lease`, also returns the id of
    /// the one lease that the plan grants. A plan with reads needs a `reservation`, which each attempt adjusts.
    async fn commit_plan(
        &self,
        plan: &Plan,
        key: Option<&IdempotencyKey>,
        reports_lease: bool,
        reservation: Option<&Mutex<Reservation>>,
    ) -> Result<(TransactionAnswer, Option<LeaseId>), Failure> {
        let (database, within) = (&self.engine.database, self.time_left(reservation).await);
        let is_looked_up = AtomicBool::new(false);
        let first_read = if key.is_some() { FirstRead::Latest } else { plan.first_read() };
        // Steps that a blind write skips are boxed, because every request moves this future several times.
        let committed = database.run_from(first_read, within, async |transaction: Transaction| {
            is_looked_up.store(false, Ordering::Relaxed);
            if self.principal.reads_system_keys() {
                transaction.read_system_keys();
            }
            let mut lookup = match key {
                Some(key) => Some(Box::pin(self.look_up(&transaction, key)).await?),
                None => None,
            };
            let lease = reports_lease
                .then(|| lookup.as_ref().map_or_else(|| self.new_lease(), Lookup::lease));
            if let Some(earlier) = lookup.as_mut().and_then(|lookup| lookup.earlier.take()) {
                self.engine.context.runtime().mark("gateway.outcome_given_again");
                return Ok((transaction, earlier, lease));
            }
            is_looked_up.store(true, Ordering::Relaxed);
            let lookup = lookup.filter(|_| !plan.actions.is_empty() || self.may_record_reads());
            // After the lookup, so that a retry of the write that filled the quota still reports its success.
            if plan.stores() || (lookup.is_some() && !plan.reads.is_empty()) {
                self.principal.may_store()?;
            }
            let reads = if plan.checks.is_empty() && plan.reads.is_empty() {
                Vec::new()
            } else if let Some(reservation) = reservation {
                let mut reservation = reservation.lock().await;
                Box::pin(self.check_and_read(&transaction, plan, &mut reservation)).await?
            } else {
                let mut reservation = self.reserve(0).await?;
                Box::pin(self.check_and_read(&transaction, plan, &mut reservation)).await?
            };
            self.check_leases(&transaction, &plan.actions).await?;
            change(&transaction, &plan.actions, || lease.unwrap_or_else(|| self.new_lease()))?;
            let version = if plan.actions.is_empty() {
                transaction.read_version().await?
            } else {
                Version::ZERO
            };
            if let Some(lookup) = lookup {
                lookup.record(&transaction, &reads)?;
            }
            let answer = TransactionAnswer { version, versionstamp: None, reads };
            Ok::<_, BodyError>((transaction, answer, lease))
        });
        let (transaction, mut answer, lease) = committed.await.map_err(|error| {
            let failure = Failure::from(error);
            if key.is_some() && !is_settled(is_looked_up.load(Ordering::Relaxed), &failure) {
                return outcome_unknown(failure);
            }
            // The request contains the whole transaction, so resending it begins again.
            if failure.0.retry == Some(Retry::BeginAgain) {
                return Failure::from((*failure.0).but_retry(Retry::SameRequest));
            }
            failure
        })?;
        if plan.grants() > 0 {
            self.engine.expiry.granted();
        }
        if let Some(stamp) = transaction.versionstamp() {
            answer.version = stamp.version;
            answer.versionstamp = Some(stamp);
        }
        Ok((answer, lease))
    }

    /// Evaluates a plan's checks and performs its reads. Afterwards `reservation` covers only the results, so that a
    /// commit holds no more memory than it needs.
    pub(super) async fn check_and_read(
        &self,
        transaction: &Transaction,
        plan: &Plan,
        reservation: &mut Reservation,
    ) -> Result<Vec<ReadResult>, BodyError> {
        check(transaction, &plan.checks, reservation).await?;
        let reads = read(transaction, &plan.reads, self.presenter(), reservation).await?;
        reservation.shrink_to(reads.iter().map(ReadResult::size).sum());
        Ok(reads)
    }
}

/// Maps a failure that occurs before the idempotency key is looked up. A temporary one does not rule out that an
/// earlier attempt has committed.
pub(super) fn before_lookup(key: Option<&IdempotencyKey>) -> impl Fn(Failure) -> Failure {
    move |failure| match key {
        Some(_) if failure.0.retryable => outcome_unknown(failure),
        _ => failure,
    }
}

/// Returns true if a failure proves that no attempt with the idempotency key commits. The lookup rules out finished
/// attempts, but after a retryable failure one that is still in flight may yet commit.
fn is_settled(is_looked_up: bool, Failure(problem): &Failure) -> bool {
    is_looked_up && !problem.retryable
}

#[cfg(test)]
mod tests {
    use plinth_api::ErrorCode;

    use super::*;

    #[test]
    fn only_what_no_other_attempt_can_change_settles_a_name() {
        let is_settled = |is_looked_up, code| is_settled(is_looked_up, &Failure::new(code, ""));
        assert!(is_settled(true, ErrorCode::PreconditionFailed));
        assert!(!is_settled(false, ErrorCode::PreconditionFailed));
        for code in [ErrorCode::Conflict, ErrorCode::NotReady, ErrorCode::TransactionTooOld] {
            assert!(!is_settled(true, code), "{code:?}");
        }
    }
}
