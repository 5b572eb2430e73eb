//! One watch of several ranges.
//!
//! A transaction may change `jobs/` and `workers/`, whose watches hear of it at different times. A
//! cache of both must get it whole, and after all earlier ones. A version is therefore delivered
//! only when every watch has either reached it, or has changes of that or a later version ready.

use std::collections::VecDeque;
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::{select_all, try_join_all};
use futures::stream::FuturesUnordered;
use plinth_service::Failure;
use plinth_types::{KeyRange, Version};

use super::contact::Contact;
use super::delivery::Fragment;
use super::range::RangeWatch;
use super::round::overloaded;

/// How long one wait lets the other ranges reach a version that is known to be committed.
const ALIGNMENT: Duration = Duration::from_secs(2);

/// Has the methods of a [`RangeWatch`], and is used in the same way.
pub struct MergedWatch {
    /// The watches of disjoint ranges, in key order.
    watches: Vec<RangeWatch>,
    /// The indexes of the watches that have unread changes of the version being delivered.
    due: VecDeque<usize>,
    /// True if only some changes of that version have been read.
    is_mid_version: bool,
    /// The last version that has been read whole.
    delivered: Version,
}

impl MergedWatch {
    pub(super) fn new(watches: Vec<RangeWatch>) -> MergedWatch {
        let due = VecDeque::new();
        MergedWatch { watches, due, is_mid_version: false, delivered: Version::ZERO }
    }

    /// Returns the watched ranges, which are disjoint and in order.
    pub fn ranges(&self) -> Vec<KeyRange> {
        self.watches.iter().map(|watch| watch.range().clone()).collect()
    }

    /// Returns a signal for a stream to report that part of the ranges cannot be read.
    pub fn contact(&self) -> Contacts {
        Contacts(self.watches.iter().map(RangeWatch::contact).collect())
    }

    /// Returns the version after which a new watch would resume this one.
    pub fn version(&self) -> Version {
        let slowest = self.watches.iter().map(RangeWatch::version).min();
        self.delivered.max(slowest.unwrap_or_default())
    }

    /// Returns the memory that is needed to send the changes that are ready to read.
    pub fn pending_bytes(&self) -> usize {
        self.watches.iter().map(RangeWatch::pending_bytes).sum()
    }

    /// Waits for changes like [`RangeWatch::wait`], and returns true if there are some to read.
    pub async fn wait(&mut self, within: Duration) -> Result<bool, Failure> {
        if let [only] = self.watches.as_mut_slice() {
            return only.wait(within).await;
        }
        // Boxed, so that the many idle watches of one range need not carry this future.
        Box::pin(self.wait_for_all(within)).await
    }

    async fn wait_for_all(&mut self, within: Duration) -> Result<bool, Failure> {
        if self.next_version().is_none() {
            let mut waits = FuturesUnordered::new();
            for watch in &mut self.watches {
                waits.push(watch.wait(within));
            }
            while let Some(has_changes) = waits.next().await {
                if has_changes? {
                    break;
                }
            }
        }
        let Some(goal) = self.next_version() else { return Ok(false) };

        // This also checks that the caller still has access to each range.
        let mut waits = Vec::new();
        for watch in &mut self.watches {
            waits.push(watch.wait_until(Some(goal), ALIGNMENT));
        }
        try_join_all(waits).await?;
        self.find_due();
        Ok(!self.due.is_empty())
    }

    /// Returns the earliest version of which any watch has changes ready.
    fn next_version(&mut self) -> Option<Version> {
        self.watches.iter_mut().filter_map(RangeWatch::next_version).min()
    }

    /// Chooses the watches to read next, unless one may still get changes up to their version.
    fn find_due(&mut self) {
        self.due.clear();
        let Some(version) = self.next_version() else { return };
        for (index, watch) in self.watches.iter_mut().enumerate() {
            match watch.next_version() {
                Some(next) if next == version => self.due.push_back(index),
                None if watch.version() < version => return self.due.clear(),
                Some(_) | None => {}
            }
        }
    }

    /// Returns about `limit` bytes of the changes that are ready. Those of a version are in key order.
    ///
    /// # Errors
    /// As [`RangeWatch::read`].
    pub fn read(&mut self, limit: usize) -> Result<Option<Fragment>, Failure> {
        if let [only] = self.watches.as_mut_slice() {
            return only.read(limit);
        }

        let Some(&index) = self.due.front() else { return Ok(None) };
        let Some(mut fragment) = self.watches[index].read(limit)? else {
            // The batch was evicted.
            self.due.clear();
            return if self.is_mid_version { Err(overloaded()) } else { Ok(None) };
        };
        debug_assert!(self.delivered < fragment.version, "a version was delivered twice");

        if fragment.is_last {
            self.due.pop_front();
        }
        fragment.is_last = self.due.is_empty();
        self.is_mid_version = !fragment.is_last;
        if fragment.is_last {
            self.delivered = fragment.version;
            self.find_due();
        }
        Ok(Some(fragment))
    }
}

/// A [`Contact`] for several ranges. It is lost while any of them cannot be read.
pub struct Contacts(Vec<Contact>);

impl Contacts {
    /// Returns the reason if contact is lost.
    pub fn lost(&mut self) -> Option<String> {
        // Each contact must note the state that it has reported.
        let mut reason = None;
        for contact in &mut self.0 {
            reason = reason.or(contact.lost());
        }
        reason
    }

    /// Waits until contact with some range is lost or regained.
    pub async fn changed(&mut self) {
        if let [only] = self.0.as_mut_slice() {
            return only.changed().await;
        }
        let mut waits = Vec::new();
        for contact in &mut self.0 {
            waits.push(Box::pin(contact.changed()));
        }
        select_all(waits).await;
    }
}
