//! Authorizes and runs requests for data, whichever protocol carried them.
//!
//! The database is private to this module. Other modules use the methods of [`Scoped`], each of which checks its
//! arguments against the caller's grants before it touches data.

mod budget;
mod engine;
mod etcd;
mod idempotency;
mod import;
mod interactive;
mod large_keys;
mod leased_keys;
mod leases;
mod operations;
mod pages;
mod reads;
mod rows;
mod sessions;
mod watch;
mod writes;

pub(crate) use budget::{Reservation, ResponseBudget};
pub(crate) use engine::{Engine, Scoped};
pub(crate) use etcd::{etcd_key_range, etcd_key_value, etcd_may_write, etcd_revision};
pub(crate) use import::{Importer, version_floor};
pub(crate) use interactive::{Remote, Routed, StepResult};
pub(crate) use leased_keys::LeasePage;
pub(crate) use reads::EventBuffer;
pub(crate) use watch::{Fragment, KeyWatch, PreviousRows, RangeWatch, WatchGroup};
