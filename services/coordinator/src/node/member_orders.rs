//! Serializes membership changes.

use std::sync::{Arc, PoisonError};

use plinth_api::ErrorCode;
use plinth_api::members::OrderMember;
use plinth_service::Failure;
use tokio::sync::OwnedMutexGuard;

use super::Node;

impl Node {
    /// The learner that is being prepared; nobody takes it out meanwhile.
    #[must_use]
    pub(crate) fn wanted(&self) -> Option<u64> {
        *self.wanted.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Prepares a learner for as long as what is returned is kept.
    #[must_use]
    pub(crate) fn want(&self, raft_id: u64) -> Wanted<'_> {
        *self.wanted.lock().unwrap_or_else(PoisonError::into_inner) = Some(raft_id);
        Wanted(self)
    }

    /// Waits until an order about the membership may be carried out: one is at a time.
    ///
    /// # Errors
    /// Another one is being carried out. The same one is waited for.
    pub(crate) async fn turn(&self, order: &OrderMember) -> Result<OwnedMutexGuard<()>, Failure> {
        let under_way = || self.under_way.lock().unwrap_or_else(PoisonError::into_inner);
        if let Ok(turn) = Arc::clone(&self.ordering).try_lock_owned() {
            *under_way() = Some(order.clone());
            return Ok(turn);
        }
        let other = under_way().clone();
        match other {
            Some(other) if other != *order => {
                let detail = format!(
                    "another change is in progress: {}. Retry when it is complete",
                    other.describe()
                );
                Err(Failure::new(ErrorCode::Unsatisfiable, detail).with("field", "service"))
            }
            _ => {
                let turn = Arc::clone(&self.ordering).lock_owned().await;
                *under_way() = Some(order.clone());
                Ok(turn)
            }
        }
    }
}

/// A learner that is being prepared.
pub(crate) struct Wanted<'a>(&'a Node);

impl Drop for Wanted<'_> {
    fn drop(&mut self) {
        *self.0.wanted.lock().unwrap_or_else(PoisonError::into_inner) = None;
    }
}
