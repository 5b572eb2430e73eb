//! Reads the rows with which the cluster's history begins, to learn when the cluster's predecessor wrote them last.
//!
//! Those rows expire like any others. The latest ones then stand in for them, provided that no key has been deleted since.

use std::time::Duration;

use plinth_api::ErrorCode;
use plinth_client::{ClientError, Database};
use plinth_types::{KeyRange, Version};

/// The most rows that are read to settle a doubt about one range of the summary.
const EXAMINED_ROWS: usize = 10_000;
const PAGE_ROWS: usize = 500;

/// The rows with which the cluster's history begins.
pub(crate) struct FirstRows<'a> {
    pub(crate) database: &'a Database,
    /// The version at which the history begins.
    pub(crate) start: Version,
    pub(crate) within: Duration,
}

impl FirstRows<'_> {
    /// Returns true if the only key of the range exists, and was last written at or before `version`.
    pub(crate) async fn is_key_older(
        &self,
        range: &KeyRange,
        version: Version,
    ) -> Result<bool, ClientError> {
        Ok(self.last_write(range).await?.is_some_and(|written| written <= version))
    }

    /// Returns the version of the newest row in a range, or `None` if it has no rows. If that cannot be told any more, or the
    /// range has too many rows, returns the start of the history, which no row exceeds.
    pub(crate) async fn last_write(
        &self,
        range: &KeyRange,
    ) -> Result<Option<Version>, ClientError> {
        match self.last_write_at(range, self.start).await {
            Err(error) if is_history_gone(&error) => {}
            result => return result,
        }

        // A single key that still has a row needs no look at the feed, because the row's version shows any later change.
        let latest = self.database.read_version(self.within).await?;
        if range.as_single().is_some() {
            return Ok(self.last_write_at(range, latest).await?.or(Some(self.start)));
        }
        match self.has_changed(range, latest).await {
            Ok(false) => self.last_write_at(range, latest).await,
            Err(error) if !is_history_gone(&error) => Err(error),
            Ok(true) | Err(_) => Ok(Some(self.start)),
        }
    }

    async fn last_write_at(
        &self,
        range: &KeyRange,
        version: Version,
    ) -> Result<Option<Version>, ClientError> {
        let (mut rest, mut examined, mut newest) = (Some(range.clone()), 0, None);
        while let Some(range) = rest {
            if examined > EXAMINED_ROWS {
                return Ok(Some(self.start));
            }
            let page = self.database.scan_rows(&range, version, PAGE_ROWS, self.within).await?;
            for found in &page.rows {
                newest = newest.max(Some(found.row.changed.unwrap_or(self.start)));
            }
            examined += page.rows.len();
            rest = page.rest;
        }
        Ok(newest)
    }

    /// Returns false if the range has no change between the start of the history and `latest`.
    async fn has_changed(&self, range: &KeyRange, latest: Version) -> Result<bool, ClientError> {
        let (ranges, mut after) = (std::slice::from_ref(range), self.start);
        while after < latest {
            let page =
                self.database.row_changes(ranges, after, Duration::ZERO, self.within).await?;
            if !page.changes.is_empty() {
                return Ok(true);
            }
            after = after.max(page.version);
        }
        Ok(false)
    }
}

pub(crate) fn is_history_gone(error: &ClientError) -> bool {
    matches!(error, ClientError::Refused(problem) if problem.code == ErrorCode::HistoryGone)
}
