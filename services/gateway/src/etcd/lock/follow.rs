//! Follows the keys of a lock or an election on behalf of a call that waits.

use std::time::Duration;

use plinth_api::ErrorCode;
use plinth_api::storage::RowChange;
use plinth_service::Failure;
use plinth_types::{KeyRange, Version};
use tokio::time::{sleep, timeout};

use crate::core::watch::{PreviousRows, RangeWatch, WatchGroup};
use crate::etcd::call::{Call, Effect};
use crate::etcd::error::Error;
use crate::etcd::patience::{PATIENCE, RETRY, cut_off, patiently};

/// How often a waiting call checks its caller's grant.
const CHECK: Duration = Duration::from_secs(5);
/// Bytes of changes that are read at a time, about.
const READ_BYTES: usize = 64 << 10;

pub(in crate::etcd) struct Follower(RangeWatch);

impl Follower {
    /// Follows the changes after the revision of a read.
    pub(in crate::etcd) async fn open(
        call: &Call,
        range: KeyRange,
        revision: i64,
    ) -> Result<Follower, Error> {
        let revision = Version(revision.unsigned_abs());
        let scoped = patiently(|| call.admit(Effect::Read)).await?;

        // The revision may be old, and the read's own version needs no history.
        let after = scoped.database().unchanged_span(revision).map_or(revision, |span| *span.end());
        Ok(Follower(scoped.watches().in_group(
            scoped.principal(),
            &WatchGroup::default(),
            range,
            after,
            None,
            PreviousRows::None,
        )?))
    }

    /// Waits for the next changes. Returns `None` if they are gone or unavailable, so that the keys must be read again.
    pub(in crate::etcd) async fn next(&mut self) -> Result<Option<Vec<RowChange>>, Error> {
        let mut contact = self.0.contact();
        // A waiter at a gateway that is cut off would keep its place, and block those behind it.
        let until_cut_off = async {
            while contact.lost().is_none() || timeout(PATIENCE, contact.changed()).await.is_ok() {
                if contact.lost().is_none() {
                    contact.changed().await;
                }
            }
        };
        tokio::select! {
            biased;
            changes = self.changes() => changes,
            () = until_cut_off => Err(cut_off()),
        }
    }

    async fn changes(&mut self) -> Result<Option<Vec<RowChange>>, Error> {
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
                Err(failure) => return Err(failure.into()),
            }
        }
    }

    /// Waits until a key may have been deleted.
    pub(super) async fn until_deletion(mut self) -> Result<(), Error> {
        while self.next().await?.is_some_and(|all| all.iter().all(|it| it.row.is_some())) {}
        Ok(())
    }
}
