//! Authorizes and runs the HTTP API's requests for data. Nothing here reads or writes HTTP itself.

mod idempotency;
pub(super) mod interactive;
pub(super) mod key_watch;
pub(super) mod leased_keys;
pub(super) mod leases;
pub(super) mod locks;
mod operations;
mod pages;
pub(super) mod reads;
mod results;
mod rows;
pub(super) mod sessions;
pub(super) mod writes;
