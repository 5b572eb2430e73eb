//! The commands that explain a running cluster: `slow`, `top`, `du`, `events` and `lease list`.
//!
//! Their tables show keys and names that any client can choose, so each passes through `cells` on its way to the terminal.

pub(crate) mod activity;
mod cells;
pub(crate) mod events;
pub(super) mod leases;
mod query;
pub(crate) mod space;
