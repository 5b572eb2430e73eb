//! Follows the keys of a lock or an election on behalf of a request that waits.

use std::time::Duration;

use plinth_api::ErrorCode;
use plinth_api::storage::RowChange;
use plinth_service::Failure;
use tokio::time::{sleep, timeout};

use crate::watch::RangeWatch;

/// How long a waiter stays at a gateway that cannot reach the keys. Longer than a recovery, so that none ends a wait.
const CUT_OFF_LIMIT: Duration = Duration::from_secs(15);
/// The pause before a retry.
const RETRY: Duration = Duration::from_millis(250);
/// How often a waiting request checks its caller's grant.
const CHECK: Duration = Duration::from_secs(5);
/// Bytes of changes that are read at a time, about.
const READ_BYTES: usize = 64 << 10;

/// Why a wait has ended early.
pub enum WaitError {
    /// The gateway cannot reach the keys. Another one may.
    CutOff,
    /// A read or a watch of the queue has failed.
    Failed(Failure),
}

impl From<WaitError> for Failure {
    fn from(error: WaitError) -> Failure {
        match error {
            WaitError::CutOff => Failure::new(
                ErrorCode::NotReady,
                "this gateway cannot reach the lock's keys; retry, or use another gateway",
            ),
            WaitError::Failed(failure) => failure,
        }
    }
}

/// A watch that begins at the version of a read of the lock.
pub struct Follower(pub RangeWatch);

impl Follower {
    /// Waits for the next changes. Returns `None` if they are gone or unavailable, so that the keys must be read again.
    pub async fn next(&mut self) -> Result<Option<Vec<RowChange>>, WaitError> {
        let mut contact = self.0.contact();
        // A waiter at a gateway that is cut off would keep its place, and block those behind it.
        let until_cut_off = async {
            while contact.lost().is_none()
                || timeout(CUT_OFF_LIMIT, contact.changed()).await.is_ok()
            {
                if contact.lost().is_none() {
                    contact.changed().await;
                }
            }
        };
        tokio::select! {
            biased;
            changes = self.changes() => changes.map_err(WaitError::Failed),
            () = until_cut_off => Err(WaitError::CutOff),
        }
    }

    async fn changes(&mut self) -> Result<Option<Vec<RowChange>>, Failure> {
        loop {
            match self
                .0
                .wait(CHECK)
                .await
                .and_then(|_| self.0.read_versions(None, READ_BYTES, usize::MAX))
                .map(|(changes, _)| changes)
            {
                Ok(changes) if changes.is_empty() => {}
                Ok(changes) => return Ok(Some(changes)),
                Err(Failure(problem)) if problem.code == ErrorCode::HistoryGone => {
                    sleep(RETRY).await;
                    return Ok(None);
                }
                // The keys can be read although their changes cannot.
                Err(Failure(problem))
                    if problem.is_transient() && self.0.contact().lost().is_none() =>
                {
                    sleep(RETRY).await;
                    return Ok(None);
                }
                Err(Failure(problem)) if problem.is_transient() => sleep(RETRY).await,
                Err(failure) => return Err(failure),
            }
        }
    }

    /// Waits until a key may have been deleted.
    pub async fn until_deletion(mut self) -> Result<(), WaitError> {
        while self.next().await?.is_some_and(|all| all.iter().all(|it| it.row.is_some())) {}
        Ok(())
    }
}
