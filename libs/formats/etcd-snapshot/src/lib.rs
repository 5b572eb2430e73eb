//! Writes and reads the files of `etcdctl snapshot save`, in bounded memory. All calls may block on a disk.
//!
//! A snapshot is a bbolt database followed by its SHA-256. etcd orders rows by revision and Plinth by key, so both
//! directions sort, with a temporary file if the data exceeds [`Scratch::memory_bytes`].
//!
//! | module | job |
//! |---|---|
//! | `writer` | collects keys, leases and users in any order, and produces the file in chunks |
//! | `reader` | checks a file, and lists its latest keys, its history, its leases and its users |
//! | `schema` | etcd's buckets and records |
//! | `bolt` | bbolt's pages |
//! | `sorter` | an external merge sort |

mod bolt;
mod reader;
mod schema;
mod sorter;
#[cfg(test)]
mod tests;
mod writer;

pub use bolt::is_snapshot;
pub use reader::{
    HEAD_BYTES, PastChange, Producer, Snapshot, accounts_of, history_of, stated_bytes,
};
pub use schema::{Accounts, LeaseRecord, RoleRecord, UserRecord};
pub use sorter::Scratch;
pub use writer::{Builder, Encoder};
