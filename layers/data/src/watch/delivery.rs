//! One watcher's view of a batch that many share.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use plinth_api::storage::RowChange;
use plinth_types::{KeyRange, Version};

use super::buffers::{Batch, memory_to_send, size};
use super::index::RangeIndex;

/// The most runs that are recorded for one range.
const RUNS: usize = 16;
/// So many bytes of omitted values count as one towards the limit of a fragment, because each such fragment costs a read.
const OMITTED_PER_BYTE: usize = 64;

/// Consecutive changes of one version.
#[derive(Debug)]
pub struct Fragment {
    /// The version that made the changes.
    pub version: Version,
    /// The changed rows.
    pub changes: Vec<RowChange>,
    /// True if the version has no further changes in the watched range.
    pub is_last: bool,
}

/// The indexes of a batch that may concern a range, so that a watcher need not examine the others.
#[derive(Clone, Debug, Default)]
pub(super) struct Runs(VecDeque<Range<usize>>);

impl Runs {
    /// Returns every index of a batch of `count` changes.
    pub(super) fn all(count: usize) -> Runs {
        Runs(std::iter::once(0..count).filter(|run| !run.is_empty()).collect())
    }

    /// Adds an index above all earlier ones. Beyond the limit, the last run takes in the changes between.
    fn push(&mut self, index: usize) {
        let is_full = self.0.len() == RUNS;
        match self.0.back_mut() {
            Some(last) if last.end == index || is_full => last.end = index + 1,
            _ => self.0.push_back(index..index + 1),
        }
    }

    fn iter(&self) -> impl Iterator<Item = usize> {
        self.0.iter().flat_map(Range::clone)
    }

    /// Removes the indexes below `first`.
    fn skip_to(&mut self, first: usize) {
        while self.0.pop_front_if(|run| run.end <= first).is_some() {}
        if let Some(run) = self.0.front_mut() {
            run.start = run.start.max(first);
        }
    }
}

/// Returns the ranges of an index that some changes concern, each with the positions of its changes.
pub(super) fn runs_by_range<'a>(
    index: &'a RangeIndex,
    changes: &[RowChange],
) -> BTreeMap<&'a KeyRange, Runs> {
    let mut touched = BTreeMap::<&KeyRange, Runs>::new();
    for (at, change) in changes.iter().enumerate() {
        index
            .overlapping(&keys_of(change), &mut |range| touched.entry(range).or_default().push(at));
    }
    touched
}

/// The unread changes of one range in a batch.
pub(super) struct Delivery {
    pub(super) batch: Arc<Batch>,
    /// Begins with a change in the range, unless it is empty.
    unread: Runs,
}

impl Delivery {
    /// Delivers a batch of `count` changes that was fetched for this range alone.
    pub(super) fn whole(batch: Arc<Batch>, count: usize) -> Delivery {
        Delivery { batch, unread: Runs::all(count) }
    }

    /// Delivers the changes of `range` after a version, if there are any. `all` is the batch's content.
    pub(super) fn after(
        batch: &Arc<Batch>,
        all: &[RowChange],
        runs: &Runs,
        range: &KeyRange,
        version: Version,
    ) -> Option<Delivery> {
        let mut unread = runs.clone();
        unread.skip_to(all.partition_point(|change| change.version <= version));
        let first = unread.iter().find(|at| all.get(*at).is_some_and(|it| concerns(it, range)))?;
        unread.skip_to(first);
        Some(Delivery { batch: Arc::clone(batch), unread })
    }

    pub(super) fn is_finished(&self) -> bool {
        self.unread.0.is_empty()
    }

    /// Returns the version of the next change, or `None` if the batch is finished or evicted.
    pub(super) fn next_version(&self) -> Option<Version> {
        self.batch.with(|all| Some(all.get(self.unread.iter().next()?)?.version))?
    }

    /// Returns the part within `range` of the first unread change that satisfies a condition.
    pub(super) fn find(
        &self,
        range: &KeyRange,
        condition: impl Fn(&RowChange) -> bool,
    ) -> Option<RowChange> {
        self.batch.with(|all| {
            let mut changes = self.unread.iter().filter_map(|index| all.get(index));
            clipped(changes.find(|change| condition(change) && concerns(change, range))?, range)
        })?
    }

    /// Returns the memory that is needed to send the unread changes in `range`.
    pub(super) fn bytes(&self, range: &KeyRange) -> usize {
        let unread = |all: &[RowChange]| {
            let changes = self.unread.iter().filter_map(|index| all.get(index));
            memory_to_send(changes.filter(|change| concerns(change, range)))
        };
        self.batch.with(unread).unwrap_or(0)
    }

    /// Returns about `limit` bytes of the next version's changes, or `None` if the batch is finished or evicted.
    pub(super) fn read(&mut self, range: &KeyRange, limit: usize) -> Option<Fragment> {
        self.batch.with(|all| {
            let version = all.get(self.unread.iter().next()?)?.version;
            let mut fragment = Fragment { version, changes: Vec::new(), is_last: true };
            let (mut bytes, mut next) = (0, all.len());
            for index in self.unread.iter() {
                let change = all.get(index)?;
                if !concerns(change, range) {
                    continue;
                }
                if change.version != version || bytes >= limit {
                    fragment.is_last = change.version != version;
                    next = index;
                    break;
                }
                bytes += size(change) + change.omitted_bytes() / OMITTED_PER_BYTE;
                fragment.changes.push(clipped(change, range)?);
            }
            self.unread.skip_to(next);
            Some(fragment)
        })?
    }
}

/// Returns the keys that a change affects.
fn keys_of(change: &RowChange) -> KeyRange {
    match &change.to {
        None => KeyRange::single(&change.key),
        Some(to) => KeyRange::new(change.key.clone(), to.clone()),
    }
}

pub(super) fn concerns(change: &RowChange, range: &KeyRange) -> bool {
    match &change.to {
        None => range.contains(change.key.as_bytes()),
        Some(_) => keys_of(change).intersection(range).is_some(),
    }
}

/// Returns the part within `range` of a change that concerns it. The bounds of a removed range may be keys that only another
/// watcher is allowed to see.
fn clipped(change: &RowChange, range: &KeyRange) -> Option<RowChange> {
    if change.to.is_none() {
        return Some(change.clone());
    }
    let KeyRange { from, to } = keys_of(change).intersection(range)?;
    Some(RowChange { key: from, to, ..change.clone() })
}
