//! The tags that a log holds: their members, how far each has popped, and where their remaining data is.
//!
//! A tag's popped version is the lowest of its members' (invariant 9), and never goes back while the log holds the tag.

use std::collections::BTreeMap;

use plinth_api::log::{Entry, MemberBacklog, PopRequest, TagExtent, TagMembers, TagMutations};
use plinth_types::{StoreId, Tag, Version};

use crate::backlog::{Sizes, TagRecord};
use crate::refusal::Refusal;

#[derive(Debug, Default)]
pub(crate) struct Tags {
    records: BTreeMap<Tag, TagRecord>,
    sizes: Sizes,
}

impl Tags {
    pub(crate) const fn new(records: BTreeMap<Tag, TagRecord>, sizes: Sizes) -> Tags {
        Tags { records, sizes }
    }

    pub(crate) const fn records(&self) -> &BTreeMap<Tag, TagRecord> {
        &self.records
    }

    pub(crate) fn get(&self, tag: Tag) -> Result<&TagRecord, Refusal> {
        self.records.get(&tag).ok_or(Refusal::UnknownTag(tag))
    }

    /// Returns the version that all tags have popped, unless there are none.
    pub(crate) fn least_popped(&self) -> Option<Version> {
        self.records.values().map(|record| record.popped).min()
    }

    /// Returns the messages of an entry that some member has not popped.
    pub(crate) fn needed_messages<'a>(
        &'a self,
        entry: &'a Entry,
    ) -> impl Iterator<Item = &'a TagMutations> {
        entry.messages.iter().filter(|message| {
            self.records.get(&message.tag).is_some_and(|record| record.popped < entry.version)
        })
    }

    /// Returns at least the size of the data that some member has not popped.
    pub(crate) fn needed_bytes(&self) -> u64 {
        self.records.keys().map(|tag| self.sizes.stored_bytes(*tag)).sum()
    }

    /// Returns a lower bound for the version of the tag's first entry above `after`, or `None` if there is no such entry.
    pub(crate) fn next_entry(&self, tag: Tag, after: Version) -> Option<Version> {
        self.sizes.next(tag, after)
    }

    pub(crate) fn extents(&self) -> Vec<TagExtent> {
        let extents = self.records.iter().map(|(&tag, record)| {
            let bytes = self.sizes.above(tag, record.popped);
            TagExtent { tag, popped: record.popped, bytes }
        });
        extents.collect()
    }

    /// Returns how far each member of the assigned tags is behind.
    pub(crate) fn backlogs(&self) -> Vec<MemberBacklog> {
        let assigned = self.records.iter().filter(|(_, record)| record.assigned);
        let backlogs = assigned.flat_map(|(&tag, record)| {
            record.members.iter().map(move |(&store, &popped)| {
                let bytes = self.sizes.above(tag, popped);
                let batches = self.sizes.entries_above(tag, popped);
                MemberBacklog { tag, store, popped, bytes, batches }
            })
        });
        backlogs.collect()
    }

    /// Counts an entry that is newer than all others.
    pub(crate) fn count(&mut self, entry: &Entry) {
        self.sizes.add(entry);
    }

    /// Takes the sizes of a tag's entries from its copy.
    pub(crate) fn replace_sizes(&mut self, tag: Tag, sizes: Sizes) {
        self.sizes.replace(tag, sizes);
    }

    /// Forgets the entries above a recovery version.
    pub(crate) fn truncate(&mut self, recovery_version: Version) {
        self.sizes.drop_above(recovery_version);
    }

    /// Begins a tag above `popped`, without members, in place of any earlier record.
    pub(crate) fn insert(&mut self, tag: Tag, popped: Version) {
        self.records.insert(tag, TagRecord { popped, ..TagRecord::default() });
    }

    /// Removes the tags that `keeps` rejects. Returns true if there were any.
    pub(crate) fn retain(&mut self, keeps: impl Fn(Tag, &TagRecord) -> bool) -> bool {
        let before = self.records.len();
        for (tag, _) in self.records.extract_if(.., |tag, record| !keeps(*tag, record)) {
            self.sizes.forget(tag);
        }
        self.records.len() < before
    }

    /// Takes a new epoch's tags. Its layout may never be recorded, so the earlier tags and members stay.
    pub(crate) fn assign(&mut self, teams: &[TagMembers]) {
        for record in self.records.values_mut() {
            record.assigned = false;
        }

        for team in teams {
            let record = self.records.entry(team.tag).or_default();
            record.assigned = true;
            for store in &team.members {
                record.members.entry(*store).or_insert(record.popped);
            }
        }
    }

    /// Replaces the members of an assigned tag. A new one begins at the tag's popped version. Returns true if that has advanced.
    pub(crate) fn set_members(&mut self, tag: Tag, stores: &[StoreId]) -> bool {
        let Some(record) = self.records.get_mut(&tag).filter(|record| record.assigned) else {
            return false;
        };

        record.members.retain(|store, _| stores.contains(store));
        for store in stores {
            record.members.entry(*store).or_insert(record.popped);
        }
        let least = record.members.values().copied().min();
        least.is_some_and(|least| self.advance_popped(tag, least))
    }

    /// Removes members, for a deliberate fault. The next pop then advances the tag's popped version.
    pub(crate) fn remove_members(&mut self, tag: Tag, is_gone: impl Fn(StoreId) -> bool) {
        if let Some(record) = self.records.get_mut(&tag) {
            record.members.retain(|store, _| !is_gone(*store));
        }
    }

    /// Records a member's pop. Returns true if the tag's popped version has advanced.
    pub(crate) fn pop(&mut self, request: &PopRequest) -> Result<bool, Refusal> {
        let tag = request.tag;
        let record = self.records.get_mut(&tag).ok_or(Refusal::UnknownTag(tag))?;

        // A store that is not a recorded member has no say in what may be dropped.
        let Some(popped) = record.members.get_mut(&request.store) else {
            return Ok(false);
        };
        *popped = request.version.max(*popped);
        let least = record.members.values().copied().min();
        Ok(least.is_some_and(|least| self.advance_popped(tag, least)))
    }

    /// Records that every member has the tag up to `popped`. Returns true if that was not known.
    pub(crate) fn advance_popped(&mut self, tag: Tag, popped: Version) -> bool {
        let Some(record) = self.records.get_mut(&tag).filter(|record| record.popped < popped)
        else {
            return false;
        };

        record.popped = popped;
        record.members.values_mut().for_each(|member| *member = popped.max(*member));
        self.sizes.drop_through(tag, popped);
        true
    }
}
