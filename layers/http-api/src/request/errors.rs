//! Errors about the outcome of interactive transactions and of requests with an idempotency key.

use plinth_api::{ErrorCode, Problem};
use plinth_service::Failure;

/// The interactive transaction is no longer open.
pub(crate) fn ended() -> Failure {
    Failure::new(
        ErrorCode::TransactionEnded,
        "there is no such transaction: it was committed or rolled back, exceeded 5 s, or lost its gateway",
    )
}

/// The interactive transaction is no longer open, and an earlier request may have committed it.
pub(crate) fn undecided() -> Failure {
    Failure::new(
        ErrorCode::CommitUnknownResult,
        "the transaction has ended, and an earlier request may have committed it; commit with an Idempotency-Key to make the outcome retrievable",
    )
}

/// Returns true if another attempt at the same request may get past this problem. A read that a
/// shard's replicas have refused is not retryable, but an attempt in flight may have read the data
/// before it was damaged.
pub(crate) fn spares_other_attempts(problem: &Problem) -> bool {
    problem.retryable || (problem.code == ErrorCode::Damaged && problem.facts.contains_key("shard"))
}

/// Rewrites the failure of a request with an idempotency key, whose earlier attempt may have committed, so that the
/// caller does not conclude that nothing happened. Failures that a retry cannot resolve are kept.
pub(crate) fn outcome_unknown(Failure(problem): Failure) -> Failure {
    match problem.code {
        ErrorCode::TransactionEnded
        | ErrorCode::IdempotencyMismatch
        | ErrorCode::Unauthenticated
        | ErrorCode::Forbidden => Failure(problem),
        ErrorCode::Damaged if !spares_other_attempts(&problem) => Failure(problem),
        // The caller must learn that it has to wait for an operator, or ask the primary.
        _ if problem.is_from_standby() || problem.is_read_only() || problem.is_from_follower() => {
            let detail = format!("{}; this attempt has changed nothing", problem.detail);
            let mut failure = Failure::new(ErrorCode::CommitUnknownResult, detail);
            failure.0.facts = problem.facts;
            failure
        }
        _ => {
            let detail = format!(
                "the outcome of the commit is not known yet ({}); only a request with the same idempotency key is safe to repeat",
                problem.detail
            );
            Failure::new(ErrorCode::CommitUnknownResult, detail)
        }
    }
}
