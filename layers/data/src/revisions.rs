//! etcd's revisions. The current one is the version of the last change of any user's key, and may be months old.
//!
//! A revision stands for all versions up to the next change. Storages may have dropped the first of them while they still
//! have later ones: with a backup, for example, the renewals of leases are part of the history and expire with it. A read at
//! a revision therefore uses the latest version that is known to be equivalent.

use std::pin::pin;
use std::slice;
use std::time::Duration;

use futures::future::{Either, select};
use plinth_api::ErrorCode;
use plinth_client::{ClientError, Database, RowOptions, RowPage};
use plinth_types::{KeyRange, Version};
use tokio::time::timeout;

/// How long a finished commit waits for its revision. Only a read of a busy storage takes longer, and the holder of a lease
/// must not miss its renewal for that.
const HEADER_WAIT: Duration = Duration::from_millis(200);
/// The time limit for finding an equivalent version in the change feed.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(2);
/// The most searches for one read. Each may get only as far as the oldest version of one shard.
const SEARCHES: usize = 8;

/// Runs a commit or read that changes no user's key, and meanwhile gets the current revision. That is `None` if it is late.
pub(super) async fn with_revision<T, E>(
    database: &Database,
    within: Duration,
    commit: impl Future<Output = Result<T, E>>,
) -> Result<(T, Option<Version>), E> {
    let commit = pin!(commit);
    let latest = Box::pin(database.latest_change(within));
    let (result, latest) = match select(commit, latest).await {
        Either::Left((result, latest)) => {
            (result?, timeout(HEADER_WAIT, latest).await.ok().and_then(Result::ok))
        }
        Either::Right((latest, commit)) => (commit.await?, latest.ok()),
    };
    Ok((result, latest.map(|it| it.last_change)))
}

/// Reads the first rows of a range at a revision.
pub(super) async fn rows_at(
    database: &Database,
    range: &KeyRange,
    revision: Version,
    options: RowOptions,
    within: Duration,
) -> Result<RowPage, ClientError> {
    let mut versions = EquivalentVersions::new(database, range, revision);
    loop {
        match database.rows_as_of(range, versions.current, options, within).await {
            Err(error) => versions.advance(error).await?,
            page => return page,
        }
    }
}

/// Counts the keys of a range at a revision.
pub(super) async fn count_at(
    database: &Database,
    range: &KeyRange,
    revision: Version,
    within: Duration,
) -> Result<u64, ClientError> {
    let mut versions = EquivalentVersions::new(database, range, revision);
    loop {
        match database.count_as_of(range, versions.current, within).await {
            Err(error) => versions.advance(error).await?,
            count => return count,
        }
    }
}

/// The versions at which a range has the same rows as at a revision.
struct EquivalentVersions<'a> {
    database: &'a Database,
    range: &'a KeyRange,
    current: Version,
    searches: usize,
}

impl<'a> EquivalentVersions<'a> {
    fn new(database: &'a Database, range: &'a KeyRange, revision: Version) -> Self {
        let current = database.unchanged_span(revision).map_or(revision, |span| *span.end());
        EquivalentVersions { database, range, current, searches: 0 }
    }

    /// Moves on after a read of the current version has failed, or returns its error if no other version would do better.
    ///
    /// This is needed if another gateway has named the revision, and a key has changed since. The feed knows from its summary
    /// of expired changes how long the range stayed the same.
    async fn advance(&mut self, error: ClientError) -> Result<(), ClientError> {
        let is_gone =
            matches!(&error, ClientError::Refused(it) if it.code == ErrorCode::HistoryGone);
        if !is_gone || self.searches == SEARCHES {
            return Err(error);
        }
        self.searches += 1;

        let ranges = slice::from_ref(self.range);
        let feed = self.database.row_changes(ranges, self.current, Duration::ZERO, SEARCH_TIMEOUT);
        let Ok(feed) = Box::pin(feed).await else { return Err(error) };
        let unchanged = feed.changes.first().map_or(feed.version, |it| it.version.minus(1));
        if unchanged <= self.current {
            return Err(error);
        }
        self.current = unchanged;
        Ok(())
    }
}
