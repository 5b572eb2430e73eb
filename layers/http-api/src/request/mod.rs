//! Validated requests for data. No I/O.

mod condition;
mod errors;
mod idempotency;
mod listing;
mod plan;
mod precheck;
mod session;

pub(crate) use condition::{Expected, tag};
pub(crate) use errors::{ended, outcome_unknown, spares_other_attempts, undecided};
pub(crate) use idempotency::{IdempotencyKey, fingerprinted};

pub(crate) use listing::{ANSWER_BYTES, Cursor, Listing, MAX_ROWS, bounded, max_bytes};
pub(crate) use plan::{Plan, READ_BYTES, ReadSpec, max_range_bytes, written_key};
pub(crate) use precheck::Precheck;
pub(crate) use session::{SessionId, Step};
