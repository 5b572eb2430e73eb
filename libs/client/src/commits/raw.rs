//! Access to rows as they are stored, for backups and restores.

use std::time::Duration;

use plinth_api::commit_proxy::StampPlace;
use plinth_api::storage::PastRows;
use plinth_runtime::Scope;
use plinth_types::{Key, KeyRange, Mutation, Value, Version};

use crate::attempts::Deadline;
use crate::commits::Commit;
use crate::database::Database;
use crate::error::ClientError;
use crate::reads::options::{RowOptions, RowPage};
use crate::reads::ranges::RangeReader;

/// A commit of rows as they are stored.
#[derive(Clone, Debug, Default)]
pub struct RawCommit {
    /// The ranges that it conflicts with.
    pub reads: Vec<KeyRange>,
    /// Its mutations. Only append to them, because versionstamps refer to them by position.
    pub mutations: Vec<Mutation>,
    pub(crate) stamps: Vec<StampPlace>,
}

impl Database {
    /// Returns a client that is also served while the whole cluster is being restored. Its tasks live in `scope`.
    #[must_use]
    pub fn for_restore(&self, scope: &Scope) -> Database {
        let mut followed = self.shared.followed.clone();
        followed.is_restorer = true;
        Database::following(followed, None, &self.shared.runtime, scope, self.shared.peers.clone())
    }

    /// Returns up to `limit` of the first rows of a range at a recent version, with the versions that wrote them. The range
    /// must have either only users' keys or only system keys.
    ///
    /// # Errors
    /// As [`Database::range_as_of`] and [`Transaction::get_range`](crate::Transaction::get_range).
    pub async fn scan(
        &self,
        range: &KeyRange,
        version: Version,
        limit: usize,
        within: Duration,
    ) -> Result<PastRows, ClientError> {
        self.scan_rows(range, version, limit, within).await.map(PastRows::from)
    }

    /// As [`Database::scan`], with whole rows. The result has at most about 4 MiB.
    ///
    /// # Errors
    /// As [`Database::scan`].
    pub async fn scan_rows(
        &self,
        range: &KeyRange,
        version: Version,
        limit: usize,
        within: Duration,
    ) -> Result<RowPage, ClientError> {
        if range.is_empty() {
            return Ok(RowPage::default());
        }
        let reader = match range.from.is_system() {
            true => RangeReader {
                with_headers: false,
                ..self.range_reader(version, Deadline::after(within))
            },
            false => self.history_reader(range, version, within).await?,
        };
        reader.chunk(range, RowOptions { limit, ..RowOptions::default() }).await
    }

    /// Returns the value of any key at a recent version.
    ///
    /// # Errors
    /// As [`Transaction::get`](crate::Transaction::get).
    pub async fn get_raw(
        &self,
        key: &Key,
        version: Version,
        within: Duration,
    ) -> Result<Option<Value>, ClientError> {
        self.get_at(version, key, Deadline::after(within)).await
    }

    /// Returns the values of any keys at a recent version.
    ///
    /// # Errors
    /// As [`Transaction::get`](crate::Transaction::get).
    pub async fn get_many_raw(
        &self,
        keys: &[Key],
        version: Version,
        within: Duration,
    ) -> Result<Vec<Option<Value>>, ClientError> {
        self.get_many_at(version, keys, Deadline::after(within)).await
    }

    /// Commits `mutations` unless one of `reads` was written after `version`. The mutations must write one of these keys,
    /// so that a repeated attempt conflicts with the first.
    ///
    /// # Errors
    /// As [`Transaction::commit`](crate::Transaction::commit). After [`ClientError::CommitInDoubt`], read that key.
    pub async fn commit_raw(
        &self,
        version: Version,
        reads: Vec<KeyRange>,
        mutations: Vec<Mutation>,
        within: Duration,
    ) -> Result<Version, ClientError> {
        self.commit_rows(version, RawCommit { reads, mutations, stamps: Vec::new() }, within).await
    }

    /// As [`Database::commit_raw`], for a commit that may also grant leases.
    ///
    /// # Errors
    /// As [`Database::commit_raw`].
    pub async fn commit_rows(
        &self,
        version: Version,
        RawCommit { reads, mutations, stamps }: RawCommit,
        within: Duration,
    ) -> Result<Version, ClientError> {
        let read_version = Some(version);
        let commit =
            Commit { read_version, reads, mutations, stamps, is_marked: true, ..Commit::default() };
        Ok(self.commit_once(commit, Deadline::after(within)).await?.version)
    }
}
