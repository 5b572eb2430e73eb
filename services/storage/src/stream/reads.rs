//! Reads of one tag at a version, and the rows that reads and entries need from the disk.

use plinth_api::FenceError;
use plinth_api::log::{Entry, Generation};
use plinth_api::storage::RangeAnswer;
use plinth_store::{Reader, StoreError};
use plinth_types::{Epoch, Key, KeyRange, Value, Version};

use super::Stream;
use crate::mutations::applied;
use crate::pins::WindowPin;
use crate::records::{self, OnDisk};
use crate::refusal::Refusal;
use crate::window::{Cut, Lookup};

impl Stream {
    /// Keeps every change that is not durable yet in the window for as long as the pin lives.
    pub(crate) fn pin(&mut self) -> WindowPin {
        self.pins.pin(self.durable.version)
    }

    /// Whether a pin still holds. A copy invalidates all pins.
    pub(crate) fn is_pinned_by(&self, pin: &WindowPin) -> bool {
        self.pins.contains(pin)
    }

    /// Returns the lookup that reading a key is likely to need.
    pub(crate) fn lookup_to_read(&self, key: &Key) -> Option<Lookup> {
        self.window.lookup_to_read(key)
    }

    /// Returns the lookups that applying the next entries is likely to need.
    pub(crate) fn lookups_to_apply<'a>(
        &self,
        entries: impl Iterator<Item = &'a Entry>,
    ) -> Vec<Lookup> {
        let Some(mut rows) = self.rows else { return Vec::new() };
        let mut lookups = Vec::new();
        for entry in entries {
            let scope = self.scope(entry.version);
            let mutations = applied(entry.version, entry.messages.clone(), &scope, &mut rows);
            let with_version = rows.versions_since.is_some();
            let lookup = |mutation| self.window.lookup_to_apply(mutation, with_version);
            lookups.extend(mutations.into_iter().filter_map(lookup));
        }
        lookups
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
        if self.is_joining() || self.copy.is_some() {
            return Err(Refusal::Joining(self.tag));
        }
        let in_gap = version > recovery_version && version < first_version;
        if version < self.oldest || in_gap {
            Err(Refusal::TooOld { asked: version, oldest: self.oldest })
        } else if version > self.version {
            Err(Refusal::Future { asked: version, at: self.version })
        } else {
            Ok(())
        }
    }

    /// A key's value at a readable version.
    ///
    /// # Errors
    /// The store can't be read.
    pub fn get(
        &self,
        key: &Key,
        version: Version,
        store: &dyn Reader,
    ) -> Result<Option<Value>, StoreError> {
        let base = OnDisk { store, table: records::table(self.tag) };
        self.window.get(&base, key, version)
    }

    /// A range at a readable version.
    ///
    /// # Errors
    /// The store can't be read.
    pub fn range(
        &self,
        range: &KeyRange,
        version: Version,
        cut: Cut,
        store: &dyn Reader,
    ) -> Result<RangeAnswer, StoreError> {
        let base = OnDisk { store, table: records::table(self.tag) };
        self.window.range(&base, range, version, cut)
    }
}
