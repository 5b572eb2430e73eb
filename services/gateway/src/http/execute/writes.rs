//! Transactions that are contained in one request.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use plinth_api::Retry;
use plinth_api::gateway::{Action, ReadResult, TransactionAnswer, Written};
use plinth_api::leases::{KeyLease, LeaseId};
use plinth_client::{FirstRead, Transaction};
use plinth_service::Failure;
use plinth_types::{LARGE_VALUE_LIMIT, Version};
use tokio::sync::Mutex;

use super::idempotency::{Lookup, before_lookup, look_up, may_record_reads};
use super::leases::check_leases;
use super::operations::{change, check, check_effects, read};
use crate::access::RECORD_BYTES;
use crate::core::engine::Scoped;
use crate::core::held_slot::HeldSlot;
use crate::core::leases::new_lease;
use crate::core::memory::Reservation;
use crate::errors::{BodyError, failed, invalid};
use crate::http::request::{
    IdempotencyKey, Plan, max_range_bytes, outcome_unknown, spares_other_attempts,
};

/// Commits a plan that may have reads.
pub(crate) async fn transact(
    scoped: &Scoped<'_>,
    plan: &Plan,
    key: Option<&IdempotencyKey>,
    slot: &HeldSlot<'_>,
) -> Result<(TransactionAnswer, Reservation), Failure> {
    admit(scoped, plan).await.map_err(before_lookup(key))?;
    // A retry loads the first attempt's results from their record, which is one value.
    let recorded = if key.is_some() && !plan.reads.is_empty() { LARGE_VALUE_LIMIT } else { 0 };
    let bytes = max_range_bytes(&plan.reads).max(recorded);
    let reservation = Mutex::new(if plan.actions.is_empty() && key.is_none() {
        scoped.begin_read(bytes).await?
    } else {
        scoped.reserve(bytes).await.map_err(before_lookup(key))?
    });
    let (answer, _) = commit_plan(scoped, plan, key, false, Some(&reservation), slot).await?;
    Ok((answer, reservation.into_inner()))
}

/// Commits a plan with one mutation, and reports the lease of its key.
pub(crate) async fn write(
    scoped: &Scoped<'_>,
    plan: &Plan,
    key: Option<&IdempotencyKey>,
    slot: &HeldSlot<'_>,
) -> Result<Written, Failure> {
    admit(scoped, plan).await.map_err(before_lookup(key))?;
    let (grants_lease, existing) = match plan.actions.as_slice() {
        [Action::SetLeased(_, _, KeyLease::New { .. })] => (true, None),
        [Action::SetLeased(_, _, KeyLease::Granted(id))] => (false, Some(*id)),
        _ => (false, None),
    };
    let (answer, granted) = commit_plan(scoped, plan, key, grants_lease, None, slot).await?;
    let versionstamp = answer.versionstamp.unwrap_or_default();
    Ok(Written { version: answer.version, versionstamp, lease: granted.or(existing) })
}

/// Authorizes a plan, and delays it if it grants leases while their expiry is behind.
async fn admit(scoped: &Scoped<'_>, plan: &Plan) -> Result<(), Failure> {
    authorize(scoped, plan).await?;
    scoped.count(plan.accesses());
    scoped.expiry().admit(plan.grants()).await.map_err(failed)?;
    Ok(())
}

/// Returns the time for all attempts at a plan. A plan that only reads may have used some of it waiting for memory.
async fn time_left(scoped: &Scoped<'_>, reservation: Option<&Mutex<Reservation>>) -> Duration {
    match reservation {
        Some(reservation) => reservation.lock().await.time_left(),
        None => scoped.deadline(),
    }
}

/// Commits an authorized plan exactly once, retrying after conflicts. With `reports_lease`, also returns the id of
/// the one lease that the plan grants. A plan with reads needs a `reservation`, which each attempt adjusts.
async fn commit_plan(
    scoped: &Scoped<'_>,
    plan: &Plan,
    key: Option<&IdempotencyKey>,
    reports_lease: bool,
    reservation: Option<&Mutex<Reservation>>,
    slot: &HeldSlot<'_>,
) -> Result<(TransactionAnswer, Option<LeaseId>), Failure> {
    let (database, within) = (scoped.database(), time_left(scoped, reservation).await);
    let is_looked_up = AtomicBool::new(false);
    let first_read = if key.is_some() { FirstRead::Latest } else { plan.first_read() };

    // Steps that a blind write skips are boxed, because every request moves this future several times.
    let committed = database.run_from(first_read, within, async |transaction: Transaction| {
        is_looked_up.store(false, Ordering::Relaxed);
        if scoped.principal().reads_system_keys() {
            transaction.read_system_keys();
        }

        // A retry returns the recorded response and writes nothing.
        let mut lookup = match key {
            Some(key) => Some(Box::pin(look_up(scoped, &transaction, key)).await?),
            None => None,
        };
        let lease =
            reports_lease.then(|| lookup.as_ref().map_or_else(|| new_lease(scoped), Lookup::lease));
        if let Some(earlier) = lookup.as_mut().and_then(|lookup| lookup.earlier.take()) {
            scoped.context().runtime().mark("gateway.outcome_given_again");
            return Ok((transaction, earlier, lease));
        }
        is_looked_up.store(true, Ordering::Relaxed);
        let mut lookup = lookup.filter(|_| !plan.actions.is_empty() || may_record_reads(scoped));

        // Checks and reads see the data from before the mutations.
        let reads = if plan.checks.is_empty() && plan.reads.is_empty() {
            Vec::new()
        } else if let Some(reservation) = reservation {
            let mut reservation = reservation.lock().await;
            Box::pin(check_and_read(&transaction, plan, &mut reservation)).await?
        } else {
            let mut reservation = scoped.reserve(0).await?;
            Box::pin(check_and_read(&transaction, plan, &mut reservation)).await?
        };

        // Charge the quota after the lookup, so that a retry of the write that filled the quota still reports its success.
        if let Some(quota) = scoped.principal().quota()
            && (plan.stores() || (lookup.is_some() && !reads.is_empty()))
        {
            let bytes = record_bytes(plan, lookup.is_some(), &reads);
            match Box::pin(quota.charge_puts(plan.puts(), bytes, within, || slot.finish())).await {
                Ok(charge) => transaction.observe(&charge),
                // A read is served without a record, and its retry reads again.
                Err(_) if plan.actions.is_empty() => lookup = None,
                Err(failure) => return Err(BodyError::from(failure)),
            }
        }

        check_leases(scoped, &transaction, &plan.actions).await?;
        if plan.has_atomics() {
            Box::pin(check_effects(&transaction, &plan.actions)).await?;
        }
        change(&transaction, &plan.actions, || lease.unwrap_or_else(|| new_lease(scoped)))?;
        let version =
            if plan.actions.is_empty() { transaction.read_version().await? } else { Version::ZERO };

        // Record the response in the same commit as the mutations.
        if let Some(lookup) = lookup {
            lookup.record(&transaction, &reads)?;
        }
        let answer = TransactionAnswer { version, versionstamp: None, reads };
        Ok::<_, BodyError>((transaction, answer, lease))
    });

    let (transaction, mut answer, lease) = committed.await.map_err(|error| {
        explain(Failure::from(error), key.is_some(), is_looked_up.load(Ordering::Relaxed))
    })?;

    if plan.grants() > 0 {
        scoped.expiry().granted();
    }
    if let Some(stamp) = transaction.versionstamp() {
        answer.version = stamp.version;
        answer.versionstamp = Some(stamp);
    }
    Ok((answer, lease))
}

/// Returns about the bytes that a plan stores beside its keys and values. An idempotency key's record has the results of
/// its reads.
fn record_bytes(plan: &Plan, is_recorded: bool, reads: &[ReadResult]) -> u64 {
    let read_bytes: usize = reads.iter().map(ReadResult::size).sum();
    plan.lease_bytes() + if is_recorded { RECORD_BYTES + read_bytes as u64 } else { 0 }
}

/// Returns the error for a plan that has failed, with or without an idempotency key.
fn explain(failure: Failure, has_key: bool, is_looked_up: bool) -> Failure {
    if has_key && !is_settled(is_looked_up, &failure) {
        return outcome_unknown(failure);
    }
    // The request contains the whole transaction, so resending it begins again.
    if failure.0.retry == Some(Retry::BeginAgain) {
        return Failure::from((*failure.0).but_retry(Retry::SameRequest));
    }
    failure
}

/// Evaluates a plan's checks and performs its reads. Afterwards `reservation` covers only the results, so that a
/// commit holds no more memory than it needs.
pub(super) async fn check_and_read(
    transaction: &Transaction,
    plan: &Plan,
    reservation: &mut Reservation,
) -> Result<Vec<ReadResult>, BodyError> {
    check(transaction, &plan.checks, reservation).await?;
    let reads = read(transaction, &plan.reads, reservation).await?;
    reservation.shrink_to(reads.iter().map(ReadResult::size).sum());
    Ok(reads)
}

/// Returns true if a failure proves that no attempt with the idempotency key commits. The lookup rules out finished
/// attempts, but one that is still in flight may yet commit, unless it must fail in the same way.
fn is_settled(is_looked_up: bool, Failure(problem): &Failure) -> bool {
    is_looked_up && !spares_other_attempts(problem)
}

/// Checks that the caller may read and write every range that a plan does, and that the plan means what its sender expects.
pub(super) async fn authorize(scoped: &Scoped<'_>, plan: &Plan) -> Result<(), Failure> {
    plan.read_ranges().try_for_each(|range| scoped.authorize_read(&range))?;
    scoped.authorize_writes(plan.write_ranges())?;

    if plan.lacks_offset {
        let topology = Box::pin(scoped.topology()).await?;
        if topology.live.recorded.config.parameters.legacy_versionstamps != 0 {
            return Err(invalid(
                "offset",
                "a versionstamp needs an offset, because one without it used to replace the first ten bytes in this \
                 cluster: send \"offset\": 0 for that. To have it appended, run `plinth config set legacy_versionstamps=0` \
                 once no client relies on the old meaning",
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use plinth_api::ErrorCode;

    use super::*;

    #[test]
    fn a_read_of_damaged_data_leaves_an_earlier_attempt_unknown() {
        let damaged = || Failure::new(ErrorCode::Damaged, "").with("shard", 1);
        assert_eq!(explain(damaged(), true, true).0.code, ErrorCode::CommitUnknownResult);
        assert_eq!(explain(damaged(), false, true).0.code, ErrorCode::Damaged);

        let bad_record = Failure::new(ErrorCode::Damaged, "");
        assert_eq!(explain(bad_record, true, false).0.code, ErrorCode::Damaged);
    }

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
