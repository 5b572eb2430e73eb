//! The epoch that a director serves: its appointment, what all its parts share, and what is told of it.

pub(crate) mod change_queue;
pub(crate) mod check_state;
pub(crate) mod context;
pub(crate) mod coordinators;
pub(crate) mod failed_logs;
pub(crate) mod fatal;
mod followers;
pub(crate) mod handle;
pub(crate) mod health;
pub(crate) mod history;
pub(crate) mod initial;
mod keep_requests;
pub(crate) mod keeping;
mod layout_updates;
pub(crate) mod live;
pub(crate) mod log_plan;
pub(crate) mod plan;
pub(crate) mod progress;
pub(crate) mod registry;
pub(crate) mod standby;
pub(crate) mod storages;
pub(crate) mod team_changes;
