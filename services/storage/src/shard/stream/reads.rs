//! Reads of one tag at a version, and the rows that reads and entries need from the disk.

use std::collections::BTreeMap;

use plinth_api::FenceError;
use plinth_api::log::{Entry, Generation};
use plinth_store::{Reader, Table};
use plinth_types::{AtomicOp, Epoch, Key, KeyRange, Mutation, Row, Tag, VALUE_LIMIT, Version};

use super::Stream;
use super::counts::CountedState;
use crate::format::page::RangePage;
use crate::format::tables::{self, OnDisk};
use crate::format::value_files::without_place;
use crate::refusal::Refusal;
use crate::shard::mutations::applied;
use crate::shard::pins::{PinFence, WindowPin};
use crate::shard::window::Lookup;

impl Stream {
    /// Keeps every change that is not durable yet in the window for as long as the pin lives.
    pub(crate) fn pin(&mut self) -> WindowPin {
        self.pins.pin(self.durable().version)
    }

    /// Returns a fence behind the requests that have fetched rows so far.
    pub(crate) fn fence_pins(&mut self) -> PinFence {
        self.pins.fence()
    }

    /// Forgets the pins that have been dropped, so that fences notice it.
    pub(crate) fn prune_pins(&mut self) {
        self.pins.lowest();
    }

    /// Whether a pin still holds. A copy invalidates all pins.
    pub(crate) fn is_pinned_by(&self, pin: &WindowPin) -> bool {
        self.pins.contains(pin)
    }

    /// Adds the lookups that reading a key at a version is likely to need.
    pub(crate) fn lookups_to_read(
        &self,
        key: &Key,
        version: Version,
        wants_value: bool,
        lookups: &mut Vec<(Table, Lookup)>,
    ) {
        let owner = owner_of_lease_row(key);
        let mut table = tables::table(self.tag);
        if !wants_value && owner.is_none() {
            table = tables::headers_of(table);
        }
        self.window.lookups_to_read((table, key), version, lookups);
        if let Some(owner) = owner {
            lookups.push((tables::HEADERS, Lookup::Row(owner)));
        }
    }

    /// Returns the lookups that applying the next entries, up to a version, is likely to need.
    pub(crate) fn lookups_to_apply<'a>(
        &self,
        entries: impl Iterator<Item = &'a Entry>,
        through: Version,
    ) -> Vec<Lookup> {
        let Some(mut rows) = self.kept_rows else { return Vec::new() };
        let (mut parts, mut row_fields) = (Vec::new(), true);
        for entry in entries {
            row_fields &= entry.row_fields;
            for (version, own) in self.unapplied(entry).into_iter().filter(|(it, _)| *it <= through)
            {
                parts.push(applied(version, own, &self.scope(version), &mut rows));
            }
        }
        // All mutations of a key share the fetched row. An atomic operation treats all values alike that are longer than
        // its operand and begin with the same bytes, and an append all that are too long to append to.
        let mut operands = BTreeMap::<Key, usize>::new();
        for mutation in parts.iter().flat_map(|part| part.iter()) {
            if let Mutation::Atomic { key, op, operand } = mutation {
                let bytes =
                    if *op == AtomicOp::AppendIfFits { VALUE_LIMIT } else { operand.0.len() };
                let most = operands.entry(key.clone()).or_default();
                *most = (*most).max(bytes + 1);
            }
        }
        if row_fields && rows.leases {
            parts.push(
                operands.keys().map(|key| Mutation::Clear { key: key.lease_row() }).collect(),
            );
        }
        let has_large_rows = row_fields && self.tag != Tag::SYSTEM;
        let prefix = |key: &Key| has_large_rows.then(|| operands.get(key).copied().unwrap_or(0));
        let mutations = parts.iter().flat_map(|part| part.iter());
        mutations.filter_map(|it| self.window.lookup_to_apply(it, prefix)).collect()
    }

    /// Whether a version can be read now.
    ///
    /// # Errors
    /// [`Refusal::Future`] if it may be read later, [`Refusal::TooOld`] if it never will.
    pub fn readable(&self, version: Version) -> Result<(), Refusal> {
        let Some(Generation { recovery_version, first_version, .. }) = self.generation() else {
            let (asked, serving) = (Epoch::ZERO, Epoch::ZERO);
            return Err(Refusal::EpochFence(FenceError::NotBegun { asked, serving }));
        };
        self.check_whole()?;
        let in_gap = version > recovery_version && version < first_version;
        if self.is_before_loss(version) {
            Err(Refusal::ReadBeforeLoss(version))
        } else if version < self.positions.oldest() || in_gap {
            Err(Refusal::TooOld { asked: version, oldest: self.positions.oldest() })
        } else if version > self.version() {
            Err(Refusal::Future { asked: version, at: self.version() })
        } else {
            Ok(())
        }
    }

    /// Returns a key's row at a readable version. A lease row that is not stored is derived from its key's header.
    ///
    /// # Errors
    /// The store can't be read, or the key's row of that version was not kept.
    pub fn get(
        &self,
        key: &Key,
        version: Version,
        store: &dyn Reader,
    ) -> Result<Option<Row>, Refusal> {
        if self.archive().refuses_key(key, version) {
            return Err(Refusal::RangeGone(version));
        }
        let base = OnDisk { store, table: tables::table(self.tag) };
        let row = self.window.get(&base, key, version)?;
        let Some(owner) = owner_of_lease_row(key).filter(|_| row.is_none()) else { return Ok(row) };

        if self.archive().refuses_key(&owner, version) {
            return Err(Refusal::RangeGone(version));
        }
        let headers = OnDisk { store, table: tables::HEADERS };
        let lease = self.window.header(&headers, &owner, version)?.and_then(|row| row.lease);
        Ok(lease.map(|lease| Row::new(lease.to_value(), None)))
    }

    /// As [`Stream::get`], but leaves a large value in its file, where it may be damaged.
    pub(crate) fn header(
        &self,
        key: &Key,
        version: Version,
        store: &dyn Reader,
    ) -> Result<Option<Row>, Refusal> {
        if owner_of_lease_row(key).is_some() {
            return self.get(key, version, store);
        }
        if self.archive().refuses_key(key, version) {
            return Err(Refusal::RangeGone(version));
        }
        let headers = OnDisk { store, table: tables::headers_of(tables::table(self.tag)) };
        Ok(self.window.header(&headers, key, version)?.map(without_place))
    }

    /// Adds the first rows of a range at a readable version to a page.
    ///
    /// # Errors
    /// The store can't be read, or some of the range's rows of that version were not kept.
    pub fn range(
        &self,
        range: &KeyRange,
        version: Version,
        page: &mut RangePage,
        store: &dyn Reader,
    ) -> Result<(), Refusal> {
        if self.archive().refuses(range, version) {
            return Err(Refusal::RangeGone(version));
        }
        let base = OnDisk { store, table: page.table(self.tag) };
        // Prefetched rows lack the flushes since their pin was taken.
        let durable = self.pins.lower_bound().unwrap_or(self.durable().version);
        let scan = |range: &KeyRange, page: &mut RangePage| {
            self.window.range(&base, range, version, durable, page)
        };
        if page.is_forward_count() {
            let state =
                CountedState { window: &self.window, durable: self.durable().version, version };
            Ok(self.counter.count(range, state, page, scan)?)
        } else {
            Ok(scan(range, page)?)
        }
    }

    /// Refuses the window's reads below a durable version, so that the values which only they need can be deleted.
    pub fn refuse_reads_below(&mut self, version: Version) {
        assert!(
            version <= self.durable().version,
            "the store would not have the oldest readable version"
        );
        self.positions.advance_oldest(version);
    }
}

/// Returns the user's key whose lease row this is. The two are always in one shard.
fn owner_of_lease_row(row: &Key) -> Option<Key> {
    row.of_lease_row().filter(|key| !key.is_system())
}
