//! Validated requests for data, independent of the protocol that carried them. No I/O.

mod condition;
mod errors;
mod etcd_error;
mod idempotency;
mod listing;
mod plan;
mod precheck;
mod session;

pub(crate) use condition::{Expected, tag};
pub(crate) use errors::{ended, failed, invalid, outcome_unknown, system_key, undecided};
pub(crate) use etcd_error::EtcdError;
pub(crate) use idempotency::IdempotencyKey;
pub(crate) use listing::{ANSWER_BYTES, Cursor, Listing, MAX_ROWS, max_bytes, range_of};
pub(crate) use plan::{Plan, READ_BYTES, ReadSpec, max_range_bytes};
pub(crate) use precheck::Precheck;
pub(crate) use session::{SessionId, Step};
