//! The problem codes that the OpenAPI document lists for data routes.

use plinth_api::ErrorCode;

/// Codes of every request for data.
pub(super) const READ: &[ErrorCode] = &[
    ErrorCode::InvalidRequest,
    ErrorCode::SystemKey,
    ErrorCode::LimitExceeded,
    ErrorCode::TransactionTooOld,
    ErrorCode::Overloaded,
    ErrorCode::NotReady,
    ErrorCode::PeerUnavailable,
    ErrorCode::NoQuorum,
    ErrorCode::FutureVersion,
    ErrorCode::Damaged,
];
/// Additional codes of commits.
pub(super) const COMMIT: &[ErrorCode] =
    &[ErrorCode::Conflict, ErrorCode::CommitUnknownResult, ErrorCode::DiskFull];
/// Additional codes of requests with an idempotency key.
pub(super) const ONCE: &[ErrorCode] = &[ErrorCode::IdempotencyMismatch];
/// Additional codes of requests in an interactive transaction.
pub(super) const ENDED: &[ErrorCode] = &[ErrorCode::TransactionEnded];
