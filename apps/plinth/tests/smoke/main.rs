//! The real clusters of `make test`: the README's tour, etcd's port, the commands' habits, a cold start, a warm start from storage, a failed system
//! transaction and a restart of everything.
//!
//! These tests must pass on an unoptimised executable, and need no programs but `bash`, `curl` and `jq`. All other tests of real
//! clusters belong in `tests/processes`.

#![cfg(feature = "rocksdb")]

mod access;
mod command_line;
mod etcd;
mod executable;
mod founding;
mod lifecycle;
mod system_transaction;
mod tour;
mod transfer;

type Outcome = anyhow::Result<()>;
