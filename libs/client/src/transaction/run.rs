//! Begins transactions, and runs them again until they commit.
//!
//! These methods of [`Database`] are here because a [`Transaction`] is built on a database, and not the other way round.

use std::time::Duration;

use tokio::time::sleep;

use super::Transaction;
use crate::attempts::{Deadline, jitter};
use crate::database::Database;
use crate::error::{ClientError, TransactionError};
use crate::timeline::{self, Stage};

/// The longest that a transaction waits before it is run again for the second time; it doubles each
/// time.
const BACKOFF: Duration = Duration::from_millis(4);

/// The longest wait of all.
const MAX_BACKOFF: Duration = Duration::from_millis(500);

/// At which version the first attempt of [`Database::run_from`] reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FirstRead {
    /// One that it asks for.
    Latest,
    /// One that this client knows from a recent read, commit or watch, unless such attempts keep conflicting. That saves the
    /// request for a version. The attempt counts only if it commits, which proves that its reads were still current.
    /// Otherwise it is run again at once, at the latest version. Not for a body that reads with
    /// [`Isolation::Snapshot`](crate::Isolation::Snapshot), which no commit checks.
    Cached,
}

/// # Transactions
impl Database {
    /// A transaction, which must have been committed after `within`.
    #[must_use]
    pub fn begin(&self, within: Duration) -> Transaction {
        Transaction::new(self.clone(), Deadline::after(within))
    }

    /// Begins a transaction at a version that this client already knows, if one is suitable. As with
    /// [`FirstRead::Cached`], its reads are valid only if it commits.
    #[must_use]
    pub fn begin_cached(&self, within: Duration) -> Option<Transaction> {
        let version = self.versions().for_first_attempt()?;
        let transaction = self.begin(within);
        transaction.use_cached(version);
        Some(transaction)
    }

    /// Runs `body` in a transaction and commits it. Where that conflicts, or took longer than the
    /// window, both are done again, after a random wait that grows with each attempt.
    /// The transaction takes effect once, whatever fails on the way, so `body` itself should change
    /// nothing else.
    ///
    /// # Errors
    /// What `body` answers, or the last [`ClientError`] at the deadline;
    /// [`ClientError::CommitUnknownResult`] where an earlier attempt may have taken effect, and
    /// `body` has not looked its idempotency id up since.
    pub async fn run<T, E, F, Fut>(&self, within: Duration, body: F) -> Result<T, E>
    where
        E: TransactionError,
        F: FnMut(Transaction) -> Fut,
        Fut: Future<Output = Result<T, E>>,
    {
        self.run_from(FirstRead::Latest, within, body).await
    }

    /// The same, with a choice of the first attempt's read version.
    ///
    /// # Errors
    /// As [`Database::run`].
    pub async fn run_from<T, E, F, Fut>(
        &self,
        first_read: FirstRead,
        within: Duration,
        mut body: F,
    ) -> Result<T, E>
    where
        E: TransactionError,
        F: FnMut(Transaction) -> Fut,
        Fut: Future<Output = Result<T, E>>,
    {
        let deadline = Deadline::after(within);
        let mut backoff = BACKOFF;
        let mut doubt: Option<String> = None;
        // True once conflicts have used up most of the time.
        let mut is_starved = false;
        let mut cached = match first_read {
            FirstRead::Latest => None,
            FirstRead::Cached => self.versions().for_first_attempt(),
        };
        loop {
            let transaction = Transaction::new(self.clone(), deadline);
            let is_cached = cached.take().map(|version| transaction.use_cached(version)).is_some();
            let error = match body(transaction.clone()).await {
                Ok(value) => match transaction.commit().await {
                    // Without a commit nothing proves that it read what is current (invariant 8, reads follow real time).
                    Ok(()) if is_cached && transaction.versionstamp().is_none() => continue,
                    Ok(()) => return Ok(value),
                    // The cached version was outdated. That is no sign of contention, so there is nobody to wait for.
                    Err(ClientError::Conflict | ClientError::TooOld) if is_cached => continue,
                    Err(error) => E::from(error),
                },
                Err(_) if is_cached => {
                    timeline::forget_contention();
                    continue;
                }
                Err(error) => error,
            };
            // Looking up the id settles the outcome of the earlier rounds.
            if transaction.has_looked_up() {
                doubt = None;
            }
            if let Some(ClientError::CommitInDoubt(why)) = error.client_error() {
                doubt = Some(why.clone());
            }
            // The cluster is not to blame if the little time that conflicts have left was too short.
            let error = match error.client_error() {
                Some(ClientError::Unavailable { .. }) if is_starved => {
                    E::from(ClientError::Conflict)
                }
                _ => error,
            };
            is_starved = matches!(error.client_error(), Some(ClientError::Conflict))
                && deadline.left() < within / 2;
            let again = error.client_error().is_some_and(ClientError::is_retryable);
            let wait = jitter(&self.env().runtime, backoff);
            if !again || wait >= deadline.left() {
                let unknown = |why| E::from(ClientError::CommitUnknownResult(why));
                return Err(doubt.map_or(error, unknown));
            }
            let is_conflict = matches!(error.client_error(), Some(ClientError::Conflict));
            let _stage = timeline::enter(if is_conflict { Stage::Conflicts } else { Stage::Retry });
            sleep(wait).await;
            backoff = (backoff * 2).min(MAX_BACKOFF);
        }
    }
}
