//! Transactions that are contained in one request.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use plinth_access::errors::failed;
use plinth_api::gateway::{Action, MutationResult, ReadResult, TransactionAnswer, Written};
use plinth_api::leases::{KeyLease, LeaseId};
use plinth_api::{ErrorCode, Problem, Retry};
use plinth_data::FirstRead;
use plinth_data::engine::Scoped;
use plinth_data::errors::{BodyError, invalid};
use plinth_data::leases::new_lease;
use plinth_data::memory::Reservation;
use plinth_data::transaction::{Committed, Transaction};
use plinth_service::Failure;
use plinth_system_config::Feature;
use plinth_types::{LARGE_VALUE_LIMIT, Version};
use tokio::sync::Mutex;

use super::idempotency::{Lookup, before_lookup, is_frozen, look_up};
use super::leases::check_leases;
use super::operations::{change, check, check_effects, read};
use super::results;
use crate::request::{
    IdempotencyKey, Plan, max_range_bytes, outcome_unknown, spares_other_attempts,
};

/// Commits a plan that may have reads. The reservation covers the response, or the reads of a failed check.
pub(crate) async fn transact(
    scoped: &Scoped<'_>,
    plan: &Plan,
    key: Option<&IdempotencyKey>,
) -> Result<(Result<TransactionAnswer, Failure>, Reservation), Failure> {
    admit(scoped, plan).await.map_err(before_lookup(key))?;
    // A retry loads the first attempt's results from their record, which is one value.
    let has_results = plan.returning || !plan.reads.is_empty();
    let recorded = if key.is_some() && has_results { LARGE_VALUE_LIMIT } else { 0 };
    let bytes = max_range_bytes(&plan.reads).max(recorded);
    let reservation = Mutex::new(if plan.actions.is_empty() && key.is_none() {
        scoped.begin_read(bytes).await?
    } else {
        scoped.reserve(bytes).await.map_err(before_lookup(key))?
    });
    let committed = commit_plan(scoped, plan, key, false, Some(&reservation)).await;
    Ok((committed.map(|(answer, _)| answer), reservation.into_inner()))
}

/// Commits a plan with one mutation, and reports the lease of its key. A reservation covers the mutation's result.
pub(crate) async fn write(
    scoped: &Scoped<'_>,
    plan: &Plan,
    key: Option<&IdempotencyKey>,
) -> Result<(Written, Option<Reservation>), Failure> {
    let (grants_lease, existing) = match plan.actions.as_slice() {
        [Action::SetLeased(_, _, KeyLease::New { .. })] => (true, None),
        [Action::SetLeased(_, _, KeyLease::Granted(id))] => (false, Some(*id)),
        _ => (false, None),
    };
    let (mut answer, granted, reservation) = if plan.returning {
        let (answer, reservation) = Box::pin(transact(scoped, plan, key)).await?;
        let answer = answer?;
        let granted = answer.results.first().and_then(|result| result.lease);
        (answer, granted, Some(reservation))
    } else {
        admit(scoped, plan).await.map_err(before_lookup(key))?;
        let (answer, granted) = commit_plan(scoped, plan, key, grants_lease, None).await?;
        (answer, granted, None)
    };

    let written = Written {
        version: answer.version,
        versionstamp: answer.versionstamp.unwrap_or_default(),
        lease: granted.or(existing),
        result: answer.results.pop(),
    };
    Ok((written, reservation))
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
async fn commit_plan<'s>(
    scoped: &'s Scoped<'s>,
    plan: &Plan,
    key: Option<&IdempotencyKey>,
    reports_lease: bool,
    reservation: Option<&Mutex<Reservation>>,
) -> Result<(TransactionAnswer, Option<LeaseId>), Failure> {
    let is_looked_up = &AtomicBool::new(false);
    let records_reads = &AtomicBool::new(key.is_some() && scoped.may_record_reads());
    let first_read = if key.is_some() { FirstRead::Latest } else { plan.first_read() };
    let was_frozen = key.is_some() && is_frozen(scoped).await;

    // Steps that a blind write skips are boxed, because every request moves this future several times.
    let attempt = |transaction: Transaction<'s>| async move {
        is_looked_up.store(false, Ordering::Relaxed);

        // A retry returns the recorded response and writes nothing.
        let mut lookup = match key {
            Some(key) => Some(Box::pin(look_up(scoped, &transaction, key)).await?),
            None => None,
        };
        let lease =
            reports_lease.then(|| lookup.as_ref().map_or_else(|| new_lease(scoped), Lookup::lease));
        if let Some(earlier) = lookup.as_mut().and_then(|lookup| lookup.earlier.take()) {
            scoped.context().runtime().mark("gateway.outcome_given_again");
            return Ok((earlier, lease));
        }
        is_looked_up.store(true, Ordering::Relaxed);
        let lookup =
            lookup.filter(|_| !plan.actions.is_empty() || records_reads.load(Ordering::Relaxed));

        // Checks and reads see the data from before the mutations.
        let is_blind = plan.checks.is_empty() && plan.reads.is_empty() && !plan.returning;
        let (reads, mut results) = if is_blind {
            (Vec::new(), Vec::new())
        } else if let Some(reservation) = reservation {
            let mut reservation = reservation.lock().await;
            Box::pin(check_and_read(&transaction, plan, &mut reservation)).await?
        } else {
            let mut reservation = scoped.reserve(0).await?;
            Box::pin(check_and_read(&transaction, plan, &mut reservation)).await?
        };

        let kept = check_leases(scoped, &transaction, &plan.actions).await?;
        if plan.has_atomics() {
            Box::pin(check_effects(&transaction, &plan.actions)).await?;
        }
        let next_lease = || lease.unwrap_or_else(|| new_lease(scoped));
        let granted = change(&transaction, &plan.actions, &kept, next_lease)?;
        if plan.returning {
            Box::pin(results::complete(&transaction, &plan.actions, granted, &mut results)).await?;
        }
        let version =
            if plan.actions.is_empty() { transaction.read_version().await? } else { Version::ZERO };

        // Record the response in the same commit as the mutations.
        if let Some(lookup) = lookup {
            lookup.record(&transaction, &reads, &results)?;
        }
        let answer = TransactionAnswer { version, versionstamp: None, reads, results };
        Ok::<_, BodyError>((answer, lease))
    };

    let committed = loop {
        let within = time_left(scoped, reservation).await;
        match scoped.transact(first_read, within, attempt).await {
            // A read is served without a record, and its retry reads again.
            Err(Failure(problem))
                if plan.actions.is_empty()
                    && problem.facts.contains_key("quota")
                    && records_reads.swap(false, Ordering::Relaxed) => {}
            committed => break committed,
        }
    };
    let is_looked_up = is_looked_up.load(Ordering::Relaxed);
    let Committed { value: (mut answer, lease), versionstamp } =
        committed.map_err(|failure| explain(failure, key.is_some(), is_looked_up, was_frozen))?;

    if plan.grants() > 0 {
        scoped.expiry().granted();
    }
    if let Some(stamp) = versionstamp {
        answer.version = stamp.version;
        answer.versionstamp = Some(stamp);
    }
    Ok((answer, lease))
}

/// Returns the error for a plan that has failed, with or without an idempotency key.
fn explain(failure: Failure, has_key: bool, is_looked_up: bool, was_frozen: bool) -> Failure {
    if has_key && !is_settled(is_looked_up, was_frozen, &failure) {
        return outcome_unknown(failure);
    }
    // The request contains the whole transaction, so resending it begins again.
    if failure.0.retry == Some(Retry::BeginAgain) {
        return Failure::from((*failure.0).but_retry(Retry::SameRequest));
    }
    failure
}

/// Evaluates a plan's checks and performs its reads, including those for `returning`. Afterwards `reservation` covers only
/// the results, so that a commit holds no more memory than it needs.
pub(super) async fn check_and_read(
    transaction: &Transaction<'_>,
    plan: &Plan,
    reservation: &mut Reservation,
) -> Result<(Vec<ReadResult>, Vec<MutationResult>), BodyError> {
    let unmet = match check(transaction, &plan.checks, reservation).await {
        Ok(()) => None,
        Err(BodyError::Failure(failure)) if failure.0.code == ErrorCode::CheckFailed => {
            Some(failure)
        }
        Err(error) => return Err(error),
    };

    // A failed check returns the reads, so that its caller can try again without another request.
    let reads = match read(transaction, &plan.reads, reservation).await {
        Err(BodyError::Failure(Failure(problem)))
            if unmet.is_some() && problem.code == ErrorCode::LimitExceeded =>
        {
            Vec::new()
        }
        reads => reads?,
    };
    let bytes: usize = reads.iter().map(ReadResult::size).sum();
    reservation.shrink_to(bytes);
    if let Some(mut failure) = unmet {
        failure.0.reads = reads;
        return Err(failure.into());
    }

    let mut results = Vec::new();
    if plan.returning {
        results =
            results::read_previous(transaction, &plan.actions, (&mut *reservation, bytes)).await?;
        reservation.shrink_to(bytes + results::size(&results));
    }
    Ok((reads, results))
}

/// Returns true if a failure proves that no attempt with the idempotency key commits. The lookup rules out finished
/// attempts, but one that is still in flight may yet commit, unless it must fail in the same way.
fn is_settled(is_looked_up: bool, was_frozen: bool, Failure(problem): &Failure) -> bool {
    is_looked_up && (!spares_other_attempts(problem) || (was_frozen && problem.is_read_only()))
}

/// Checks that the caller may read and write every range that a plan does, and that the plan means what its sender expects.
/// The transaction would refuse the same ranges, but only after its checks and its reads.
pub(super) async fn authorize(scoped: &Scoped<'_>, plan: &Plan) -> Result<(), Failure> {
    plan.read_ranges().try_for_each(|range| scoped.authorize_read(&range))?;
    scoped.authorize_writes(plan.write_ranges())?;

    if plan.actions.iter().any(|action| matches!(action, Action::StampedTextKey(..))) {
        let topology = Box::pin(scoped.topology()).await?;
        topology.live.recorded.config.require(Feature::TextStamps).map_err(Problem::from)?;
    }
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
    use super::*;

    #[test]
    fn a_read_of_damaged_data_leaves_an_earlier_attempt_unknown() {
        let damaged = || Failure::new(ErrorCode::Damaged, "").with("shard", 1);
        assert_eq!(explain(damaged(), true, true, false).0.code, ErrorCode::CommitUnknownResult);
        assert_eq!(explain(damaged(), false, true, false).0.code, ErrorCode::Damaged);

        let bad_record = Failure::new(ErrorCode::Damaged, "");
        assert_eq!(explain(bad_record, true, false, false).0.code, ErrorCode::Damaged);
    }

    #[test]
    fn only_what_no_other_attempt_can_change_settles_a_name() {
        let is_settled =
            |is_looked_up, code| is_settled(is_looked_up, false, &Failure::new(code, ""));
        assert!(is_settled(true, ErrorCode::PreconditionFailed));
        assert!(!is_settled(false, ErrorCode::PreconditionFailed));
        for code in [ErrorCode::Conflict, ErrorCode::NotReady, ErrorCode::TransactionTooOld] {
            assert!(!is_settled(true, code), "{code:?}");
        }
    }
}
