//! The state that a process's keeper and reaper share with its requests.

use std::sync::atomic::{AtomicBool, AtomicU64};

use tokio::sync::{Notify, watch};

use super::stored_clock::Reading;

#[derive(Debug, Default)]
pub(super) struct Shared {
    /// Ends the keeper's rest.
    pub(super) wake: Notify,
    /// How long the oldest due lease has waited. The leader measures it, and other processes read it with the clock.
    pub(super) lag_ms: AtomicU64,
    pub(super) reading: watch::Sender<Reading>,
    pub(super) is_stopping: AtomicBool,
    /// True while the keeper's steps succeed, and the stored clock may be minutes behind because the cluster is idle.
    pub(super) saves_rarely: watch::Sender<bool>,
}
