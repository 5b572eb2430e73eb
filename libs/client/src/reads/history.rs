//! Reads at older versions, from the storages' history.

use std::time::Duration;

use plinth_api::storage::{PastRow, PastRows};
use plinth_api::{ErrorCode, Problem};
use plinth_types::{Key, KeyRange, KeyRow, Version};

use crate::attempts::Deadline;
use crate::database::Database;
use crate::error::ClientError;
use crate::reads::freshness::{Read, VersionedRead};
use crate::reads::options::{RowOptions, RowPage};
use crate::reads::ranges::RangeReader;
use crate::transaction::range_progress::RangeOptions;

impl From<RowPage> for PastRows {
    fn from(RowPage { rows, rest }: RowPage) -> PastRows {
        let row = |KeyRow { key, row }| PastRow { key, value: row.value, mod_version: row.changed };
        PastRows { rows: rows.into_iter().map(row).collect(), rest }
    }
}

impl Database {
    /// Returns a key as it was at `version`, which may be minutes old and of an earlier epoch.
    ///
    /// ```no_run
    /// # use std::time::Duration;
    /// # use plinth_client::{ClientError, Database};
    /// # async fn example(database: Database) -> Result<(), ClientError> {
    /// let within = Duration::from_secs(5);
    /// let before = database.read_version(within).await?;
    /// // Whatever is committed from here on:
    /// let then = database.get_as_of(&"hello".into(), before, within).await?;
    /// println!("{:?}", then.read.value);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`Database::range_as_of`].
    pub async fn get_as_of(
        &self,
        key: &Key,
        version: Version,
        within: Duration,
    ) -> Result<VersionedRead, ClientError> {
        let options = RangeOptions { limit: 1, ..RangeOptions::default() };
        let row =
            self.range_as_of(&KeyRange::single(key), version, options, within).await?.rows.pop();
        let mod_version = row.as_ref().and_then(|row| row.mod_version);
        Ok(VersionedRead { read: Read { version, value: row.map(|row| row.value) }, mod_version })
    }

    /// Returns the first keys of a range as they were at `version`. Continue with `rest` until it is `None`; a result may
    /// be short or empty before that.
    ///
    /// # Errors
    /// [`ClientError::Refused`] with `history_gone` if no storage keeps the version any more, and with `invalid_request`
    /// if it is newer than the latest commit or the range has system keys; [`ClientError::Unavailable`] at the deadline.
    pub async fn range_as_of(
        &self,
        range: &KeyRange,
        version: Version,
        options: RangeOptions,
        within: Duration,
    ) -> Result<PastRows, ClientError> {
        self.rows_as_of(range, version, options.into(), within).await.map(PastRows::from)
    }

    /// As [`Database::range_as_of`], with whole rows.
    ///
    /// # Errors
    /// As [`Database::range_as_of`].
    pub async fn rows_as_of(
        &self,
        range: &KeyRange,
        version: Version,
        options: RowOptions,
        within: Duration,
    ) -> Result<RowPage, ClientError> {
        self.history_reader(range, version, within).await?.page(range, options).await
    }

    /// Returns the number of keys that a range had at `version`.
    ///
    /// # Errors
    /// As [`Database::range_as_of`].
    pub async fn count_as_of(
        &self,
        range: &KeyRange,
        version: Version,
        within: Duration,
    ) -> Result<u64, ClientError> {
        self.history_reader(range, version, within).await?.count(range).await
    }

    pub(crate) async fn history_reader(
        &self,
        range: &KeyRange,
        version: Version,
        within: Duration,
    ) -> Result<RangeReader<'_>, ClientError> {
        let deadline = Deadline::after(within);
        if !range.is_empty() && !KeyRange::user_keys().covers(range) {
            return Err(refused(
                ErrorCode::InvalidRequest,
                "system keys have no history".to_owned(),
            ));
        }
        self.check_committed(version, deadline).await?;
        Ok(RangeReader { is_past: true, ..self.range_reader(version, deadline) })
    }

    /// Refuses a version that later commits could still change.
    async fn check_committed(
        &self,
        version: Version,
        deadline: Deadline,
    ) -> Result<(), ClientError> {
        let cached = self
            .topology()
            .and_then(|it| self.shared.read_versions.recent(it.epoch(), Duration::MAX));
        if cached.is_some_and(|cached| version <= cached) {
            return Ok(());
        }
        let latest = self.read_version_by(deadline).await?;
        if version > latest {
            let detail = format!("version {version} is newer than the cluster's latest, {latest}");
            return Err(refused(ErrorCode::InvalidRequest, detail));
        }
        Ok(())
    }
}

fn refused(code: ErrorCode, detail: String) -> ClientError {
    ClientError::Refused(Box::new(Problem::new(code, detail)))
}
