//! Authorizes and runs the requests of etcd's KV and Lease services.
//!
//! A revision is a version. The methods that this module adds to [`Scoped`](super::Scoped) take and return etcd's
//! messages, and set only the revision of each header.
//!
//! | module | job | I/O |
//! |---|---|---|
//! | `convert` | maps ranges, rows and lease ids | no |
//! | `validate` | refuses malformed requests, and lists the keys that a Txn may use | no |
//! | `compare` | evaluates a Txn's conditions | no |
//! | `selection` | filters, sorts and limits the rows of a Range | no |
//! | `overlay` | shows a Txn's earlier writes to its later reads | no |
//! | `counts` | remembers counts between the pages of a listing | no |
//! | `turns` | queues transactions that keep conflicting | no |
//! | `reader` | reads rows at a version, within the response budget | yes |
//! | `range`, `txn`, `compaction`, `leases` | the requests; `plan` is one attempt at a Txn | yes |

mod compaction;
mod compare;
mod convert;
mod counts;
mod leases;
mod overlay;
mod plan;
mod range;
mod reader;
mod selection;
mod turns;
mod txn;
mod validate;

pub(super) use convert::stored_lease_id;
pub(crate) use convert::{etcd_key_range, etcd_key_value, etcd_revision};
pub(super) use counts::Counts;
pub(super) use turns::Turns;
pub(crate) use validate::etcd_may_write;
