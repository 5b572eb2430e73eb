//! A transaction's reads: the rows at its read version, under its own writes.

use std::collections::BTreeMap;

use plinth_api::storage::KeyValue;
use plinth_types::{Key, KeyRange, Row, SYSTEM_KEYSPACE, Value, Version};

use super::Transaction;
use crate::error::ClientError;
use crate::faults;
use crate::reads::options::{Isolation, RangeOptions, RowOptions, RowPage};
use crate::reads::ranges::RangeView;
use crate::transaction::overlay::Known;
use crate::transaction::range_progress::{RangeProgress, RangeResult};
use crate::transaction::selector::KeySelector;

impl Transaction {
    /// A key's value.
    ///
    /// # Errors
    /// As [`Transaction::read_version`]; [`ClientError::TooOld`] once the version is older than the
    /// window, [`ClientError::Unreadable`] where the value depends on the versionstamp.
    pub async fn get(&self, key: &Key) -> Result<Option<Value>, ClientError> {
        self.get_with(key, Isolation::Serializable).await
    }

    /// A key's value, with a choice of whether that conflicts.
    ///
    /// # Errors
    /// As [`Transaction::get`].
    pub async fn get_with(
        &self,
        key: &Key,
        isolation: Isolation,
    ) -> Result<Option<Value>, ClientError> {
        Ok(self.get_row(key, isolation).await?.map(|row| row.value))
    }

    /// Returns a key's row. A row that the transaction has written itself has no version and no lease.
    ///
    /// # Errors
    /// As [`Transaction::get`].
    pub async fn get_row(
        &self,
        key: &Key,
        isolation: Isolation,
    ) -> Result<Option<Row>, ClientError> {
        let known = self.state(|state| {
            state.may_go_on()?;
            state.may_read(&KeyRange::single(key))?;
            Ok::<_, ClientError>(state.own().look(key))
        })?;
        let mut stored = None;
        if matches!(known, Known::Base(_)) {
            let version = self.read_version().await?;
            stored = self.database.reads().keys.row(version, key, u32::MAX, self.deadline).await?;
            let reads = (isolation == Isolation::Serializable).then(|| KeyRange::single(key));
            self.state(|state| state.has_read(reads))?;
        }
        known.over(stored)
    }

    /// Values of many keys, in order: the storages are asked for them together.
    ///
    /// # Errors
    /// As [`Transaction::get`].
    pub async fn get_many(
        &self,
        keys: &[Key],
        isolation: Isolation,
    ) -> Result<Vec<Option<Value>>, ClientError> {
        let rows = self.get_rows(keys, isolation, u32::MAX).await?;
        Ok(rows.into_iter().map(|row| row.map(|row| row.value)).collect())
    }

    /// Returns the rows of many keys, in order, as [`Transaction::get_row`] does. Values of more than `value_limit` bytes
    /// are left out.
    ///
    /// # Errors
    /// As [`Transaction::get`].
    pub async fn get_rows(
        &self,
        keys: &[Key],
        isolation: Isolation,
        value_limit: u32,
    ) -> Result<Vec<Option<Row>>, ClientError> {
        // A key that is named many times is read once, and its value worked out once.
        let known = self.state(|state| {
            state.may_go_on()?;
            keys.iter().try_for_each(|key| state.may_read(&KeyRange::single(key)))?;
            let known = keys.iter().map(|key| (key, state.own().look(key)));
            Ok::<_, ClientError>(known.collect::<BTreeMap<_, _>>())
        })?;
        // An atomic operation needs the stored value, however long that is.
        let (mut plain, mut operated) = (Vec::new(), Vec::new());
        for (&key, known) in &known {
            match known {
                Known::Base(ops) if ops.is_empty() || value_limit == u32::MAX => {
                    plain.push(key.clone())
                }
                Known::Base(_) => operated.push(key.clone()),
                Known::Value(_) => {}
                Known::Unreadable => return Err(ClientError::Unreadable),
            }
        }
        let mut stored = BTreeMap::new();
        for (keys, value_limit) in [(plain, value_limit), (operated, u32::MAX)] {
            if keys.is_empty() {
                continue;
            }
            let version = self.read_version().await?;
            let rows =
                self.database.reads().keys.rows(version, &keys, value_limit, self.deadline).await?;
            let reads = keys.iter().filter(|_| isolation == Isolation::Serializable);
            self.state(|state| state.has_read(reads.map(KeyRange::single)))?;
            stored.extend(keys.into_iter().zip(rows));
        }
        let mut rows = BTreeMap::new();
        for (key, known) in known {
            let row = known.over(stored.remove(key).flatten())?;
            rows.insert(key, row.map(|row| row.limited(value_limit)));
        }
        Ok(keys.iter().map(|key| rows.get(key).cloned().flatten()).collect())
    }

    /// The versions of keys' last changes, in order. None where a key has no value, where the transaction itself has
    /// written it, and where it was last changed before the cluster had format level 7.
    ///
    /// # Errors
    /// As [`Transaction::get`].
    pub async fn mod_versions(&self, keys: &[Key]) -> Result<Vec<Option<Version>>, ClientError> {
        let is_own: Vec<bool> = self.state(|state| {
            state.may_go_on()?;
            keys.iter().try_for_each(|key| state.may_read(&KeyRange::single(key)))?;
            let is_unwritten =
                |key| matches!(state.own().look(key), Known::Base(ops) if ops.is_empty());
            Ok::<_, ClientError>(keys.iter().map(|key| !is_unwritten(key)).collect())
        })?;
        let version = self.read_version().await?;
        let reader = &self.database.reads().keys;
        let rows = reader.rows(version, keys, 0, self.deadline).await?;
        self.state(|state| state.has_read(keys.iter().map(KeyRange::single)))?;
        Ok(rows
            .into_iter()
            .zip(is_own)
            .map(|(row, is_own)| row.filter(|_| !is_own)?.changed)
            .collect())
    }

    /// The keys of a range with their values.
    ///
    /// ```no_run
    /// # use plinth_client::{ClientError, KeyRange, RangeOptions, Transaction};
    /// # async fn example(transaction: Transaction) -> Result<(), ClientError> {
    /// let last_ten = RangeOptions { limit: 10, reverse: true, ..RangeOptions::default() };
    /// let page = transaction.get_range(&KeyRange::of_prefix(&"jobs/".into()), last_ten).await?;
    /// for item in page.items {
    ///     println!("{} = {}", item.key, item.value);
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`Transaction::get`]; [`ClientError::InvertedRange`].
    pub async fn get_range(
        &self,
        range: &KeyRange,
        options: RangeOptions,
    ) -> Result<RangeResult, ClientError> {
        let progress = self.read_range(range, options.into()).await?;
        let items =
            progress.page.rows.into_iter().map(|it| KeyValue { key: it.key, value: it.row.value });
        Ok(RangeResult { items: items.collect(), more: progress.is_full })
    }

    /// Returns the first rows of a range, as [`Transaction::get_row`] does. `rest` is `None` unless a limit was reached.
    ///
    /// # Errors
    /// As [`Transaction::get_range`].
    pub async fn get_row_range(
        &self,
        range: &KeyRange,
        options: RowOptions,
    ) -> Result<RowPage, ClientError> {
        Ok(self.read_range(range, options).await?.page)
    }

    /// Returns the number of keys that a range has at the read version. The transaction's own writes are not counted.
    ///
    /// # Errors
    /// As [`Transaction::get_range`].
    pub async fn count(&self, range: &KeyRange, isolation: Isolation) -> Result<u64, ClientError> {
        let count = self.range_view(range).await?.count(range).await?;
        let conflicts = isolation == Isolation::Serializable && !range.is_empty();
        self.state(|state| state.has_read(conflicts.then(|| range.clone())))?;
        Ok(count)
    }

    async fn read_range(
        &self,
        range: &KeyRange,
        options: RowOptions,
    ) -> Result<RangeProgress, ClientError> {
        let view = self.range_view(range).await?;
        let mut progress = RangeProgress::new(range, options);
        while let Some((rest, options)) = self.state(|state| progress.next(state.own())) {
            let chunk = view.chunk(&rest, options).await?;
            self.state(|state| progress.add(state.own(), rest, chunk))?;
        }
        self.state(|state| state.has_read(progress.take_conflicts()))?;
        Ok(progress)
    }

    /// Checks that the transaction may read a range, and returns a view at its read version.
    async fn range_view(&self, range: &KeyRange) -> Result<RangeView<'_>, ClientError> {
        self.state(|state| {
            state.may_go_on()?;
            state.may_read(range)
        })?;
        if range.to.as_ref().is_some_and(|to| *to < range.from) {
            return Err(ClientError::InvertedRange);
        }
        Ok(self.database.reads().ranges.at(self.read_version().await?, self.deadline))
    }

    /// The key that a selector names.
    ///
    /// # Errors
    /// As [`Transaction::get`].
    pub async fn get_key(
        &self,
        selector: &KeySelector,
        isolation: Isolation,
    ) -> Result<Key, ClientError> {
        let all = if self.state(|state| state.reads_system) {
            KeyRange::all()
        } else {
            KeyRange::user_keys()
        };
        let (range, reverse, number) = selector.search(&all);
        let number = faults::on_selector(&self.database.env().runtime, number);
        let options = RowOptions {
            limit: number,
            reverse,
            isolation,
            value_limit: 0,
            ..RowOptions::default()
        };
        let page = self.read_range(&range, options).await?.page;
        let key = page.rows.into_iter().nth(number.saturating_sub(1)).map(|item| item.key);
        Ok(key.unwrap_or_else(|| match (reverse, all.to) {
            (true, _) => all.from,
            (false, Some(to)) => to,
            (false, None) => Key::from_static(SYSTEM_KEYSPACE),
        }))
    }
}
