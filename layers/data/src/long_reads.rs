//! The reads at one gateway that take many requests at one version. No I/O.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use plinth_types::Version;
use tokio::time::Instant;

/// A shorter read needs no hold, and so causes no commit.
const SHORT: Duration = Duration::from_secs(1);
/// A hold outlasts its last page by this fraction of the timeout, since a lost response makes the client ask again.
const RETRY_FRACTION: u32 = 5;
/// Bounds the memory for listings that nobody continues. Only the oldest version matters, so the newest are left out.
const MAX_VERSIONS: usize = 4_096;

/// The versions at which a gateway's exports and snapshots are reading. The cluster holds the history after the oldest.
/// Clones share their state.
#[derive(Clone)]
pub struct LongReads {
    timeout: Duration,
    versions: Arc<Mutex<BTreeMap<Version, Readers>>>,
}

/// Holds the history of a version until it is dropped.
#[must_use]
pub struct HeldVersion {
    _call: Arc<()>,
}

struct Readers {
    since: Instant,
    /// Has a clone in each [`HeldVersion`].
    calls: Arc<()>,
    /// The listings that have not reached their last page.
    listings: u32,
    /// The time at which they count as abandoned.
    until: Instant,
}

impl Readers {
    fn new(now: Instant) -> Readers {
        Readers { since: now, calls: Arc::new(()), listings: 0, until: now }
    }

    fn is_long(&self, now: Instant) -> bool {
        now >= self.since + SHORT
    }
}

impl LongReads {
    /// Creates an empty set. A listing is abandoned if it requests no page for `timeout`.
    #[must_use]
    pub fn new(timeout: Duration) -> LongReads {
        LongReads { timeout, versions: Arc::default() }
    }

    /// Holds a version for a call that runs in this gateway.
    pub fn hold(&self, version: Version) -> HeldVersion {
        let mut versions = self.versions.lock();
        let readers = versions.entry(version).or_insert_with(|| Readers::new(Instant::now()));
        HeldVersion { _call: Arc::clone(&readers.calls) }
    }

    /// Holds a version for a client that has been sent a page of a listing, and will ask for the next.
    pub fn continue_listing(&self, version: Version, is_first_page: bool) {
        let now = Instant::now();
        let mut versions = self.versions.lock();
        let is_newest = versions.last_key_value().is_some_and(|(newest, _)| *newest < version);
        if versions.len() >= MAX_VERSIONS && is_newest {
            return;
        }
        let readers = versions.entry(version).or_insert_with(|| Readers::new(now));

        // The listing may have begun at another gateway.
        readers.listings = readers.listings.saturating_add(is_first_page.into()).max(1);
        readers.until = now + self.timeout;
    }

    /// Records that a listing of several pages has been sent its last one.
    pub fn end_listing(&self, version: Version) {
        let now = Instant::now();
        let mut versions = self.versions.lock();
        let Some(readers) = versions.get_mut(&version) else { return };

        readers.listings = readers.listings.saturating_sub(1);
        if readers.listings == 0 {
            readers.until =
                if readers.is_long(now) { now + self.timeout / RETRY_FRACTION } else { now };
        }
    }

    /// Forgets the reads that have ended, and returns the oldest version of the others.
    pub fn oldest(&self) -> Option<Version> {
        let now = Instant::now();
        let mut versions = self.versions.lock();
        versions.retain(|_, it| Arc::strong_count(&it.calls) > 1 || now < it.until);
        versions.iter().find(|(_, readers)| readers.is_long(now)).map(|(version, _)| *version)
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(100);
    const OLD: Version = Version(1);
    const NEW: Version = Version(2);

    #[tokio::test(start_paused = true)]
    async fn a_call_holds_until_it_ends_and_a_listing_until_it_is_abandoned() {
        let reads = LongReads::new(TIMEOUT);
        let call = reads.hold(NEW);
        reads.continue_listing(OLD, true);
        assert_eq!(reads.oldest(), None, "short reads hold nothing");

        for _ in 0..3 {
            sleep(TIMEOUT - SHORT).await;
            assert_eq!(reads.oldest(), Some(OLD));
            reads.continue_listing(OLD, false);
        }
        sleep(TIMEOUT).await;
        assert_eq!(reads.oldest(), Some(NEW));
        drop(call);
        assert_eq!(reads.oldest(), None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_version_is_released_soon_after_its_last_listing_ends() {
        let reads = LongReads::new(TIMEOUT);
        reads.continue_listing(OLD, true);
        reads.end_listing(OLD);
        reads.continue_listing(NEW, true);
        reads.continue_listing(NEW, true);
        sleep(SHORT).await;
        assert_eq!(reads.oldest(), Some(NEW));

        reads.end_listing(NEW);
        sleep(TIMEOUT / 2).await;
        reads.end_listing(NEW);
        assert_eq!(reads.oldest(), Some(NEW));
        sleep(TIMEOUT / RETRY_FRACTION).await;
        assert_eq!(reads.oldest(), None);
    }
}
