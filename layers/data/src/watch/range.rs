//! Watches of a range, which report every committed change once and in order.

use std::sync::Arc;
use std::time::Duration;

use plinth_access::errors::failed;
use plinth_api::storage::{ChangeFilter, OLDEST_VERSION, RowChange};
use plinth_api::{ErrorCode, Problem};
use plinth_service::Failure;
use plinth_types::{KeyRange, Version};
use tokio::time::timeout;

use super::buffers::memory_to_send;
use super::contact::Contact;
use super::delivery::{Delivery, Fragment};
use super::feed::{Subscription, Update};
use super::feeds::Feeds;
use super::group::{GroupPermit, WatchGroup};
use super::permit::WatchPermit;
use super::round::{Progress, Request, WITHIN, overloaded};

/// The replaced rows that a watcher gets with its changes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum PreviousRows {
    /// The watcher gets no replaced rows.
    None,
    /// The rows that the feed includes. The others are marked as lost, which still shows that the key existed.
    AtHand,
    /// All that the history has. Those that the feed lacks come without their values: see
    /// [`PreviousValues`](super::PreviousValues).
    All,
}

/// How much a watcher must be told of each transaction. Its watch ends before the first one of which the history has less.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Detail {
    /// A very large deletion may be told as the removal of a range.
    Ranges,
    /// Each changed key.
    Keys,
    /// Each changed key, with its previous value.
    Previous,
}

impl Detail {
    fn is_lacking_in(self, change: &RowChange) -> bool {
        match self {
            Detail::Ranges => false,
            Detail::Keys => change.to.is_some(),
            Detail::Previous => change.to.is_some() || change.lacks_previous(),
        }
    }

    /// Returns the error of a watcher whose next change lacks this detail.
    fn refusal(self, change: &RowChange) -> Failure {
        let alternative = match (self, &change.to) {
            (Detail::Previous, None) => "watch without `previous=true`",
            (Detail::Previous, Some(_)) => "watch with `watch=ranges` and without `previous=true`",
            _ => "watch with `watch=ranges`",
        };
        change.history_gone(alternative).into()
    }
}

/// Alternate between waiting and reading until nothing is left. Poll a wait until it ends, or drop it: it may hold
/// permits that other watches need.
pub struct RangeWatch {
    permit: WatchPermit,
    contact: Contact,
    feeds: Arc<Feeds>,
    group: WatchGroup,
    /// The version after which the watch began.
    start: Version,
    /// The version at which some of the range was last imported as a prefix, when the watch began.
    imported_at: Version,
    /// All changes up to this version have been read.
    at: Version,
    previous: PreviousRows,
    detail: Detail,
    filter: Option<ChangeFilter>,
    subscription: Option<Subscription>,
    pending: Option<Delivery>,
    /// The first change that lacks the required detail. The watch fails once the earlier versions have been read.
    gap: Option<Box<RowChange>>,
    /// Held while `pending` is a batch of past changes.
    group_permit: Option<Arc<GroupPermit>>,
    /// True if only some changes of the next version have been read.
    is_mid_version: bool,
    /// True if the next changes are known to lack previous rows that the watcher needs.
    needs_completion: bool,
}

impl RangeWatch {
    pub(super) fn new(
        permit: WatchPermit,
        feeds: Arc<Feeds>,
        group: WatchGroup,
        at: Version,
        previous: PreviousRows,
    ) -> RangeWatch {
        let topology = feeds.database.topology();
        RangeWatch {
            imported_at: topology
                .map_or(Version::ZERO, |now| now.backups().imported_at(&permit.range)),
            contact: feeds.monitor.subscribe(permit.range.clone()),
            permit,
            feeds,
            group,
            start: at,
            at,
            previous,
            detail: Detail::Ranges,
            filter: None,
            subscription: None,
            pending: None,
            gap: None,
            group_permit: None,
            is_mid_version: false,
            needs_completion: false,
        }
    }

    /// Joins the feed at once if the watch begins near its position or near `latest`, which saves a request to a
    /// storage. The first wait then no longer finds out how far the range is unchanged.
    pub(super) fn skipping_catch_up(mut self, latest: Option<Version>) -> RangeWatch {
        self.subscription = self.feeds.subscribe_if_near(&self.permit.range, self.at, latest);
        self
    }

    /// Makes the watch fail before a transaction that lacks some detail.
    pub(super) fn requiring(self, detail: Detail) -> RangeWatch {
        RangeWatch { detail, ..self }
    }

    /// Lets the watch continue past expired changes that its owner would drop. It still gets those that have not expired.
    /// The owner must also handle changes with `is_previous_lost`.
    pub fn with_filter(self, filter: ChangeFilter) -> RangeWatch {
        RangeWatch { filter: Some(filter), ..self }
    }

    /// Returns the watched keys.
    pub fn range(&self) -> &KeyRange {
        &self.permit.range
    }

    /// Returns a signal for a stream to report that part of the range cannot be read.
    pub fn contact(&self) -> Contact {
        self.contact.clone()
    }

    /// Returns the version after which a new watch would resume this one.
    pub fn version(&self) -> Version {
        self.at
    }

    /// Returns the last change of any user's key up to the watch's version that the gateway has heard of.
    pub fn known_last_change(&self) -> Option<Version> {
        self.feeds.database.known_last_change(self.at)
    }

    /// Returns true if changes are ready to read.
    pub fn has_pending(&self) -> bool {
        self.pending.is_some()
    }

    /// Returns the version of the changes that are ready to read. Call it only between versions.
    pub(super) fn next_version(&mut self) -> Option<Version> {
        let next = self.pending.as_ref()?.next_version();
        if next.is_none() {
            // The batch was evicted. A read notices that, and makes the next wait fetch it again.
            let _ = self.read(0);
        }
        next
    }

    /// Returns the memory that is needed to send the changes that are ready to read.
    pub fn pending_bytes(&self) -> usize {
        self.pending.as_ref().map_or(0, |delivery| delivery.bytes(&self.permit.range))
    }

    /// Returns the oldest version whose changes a new watch can get, after this one has failed with `history_gone`.
    pub async fn oldest_start(&self, refusal: &Problem) -> Version {
        let oldest = match refusal.oldest_version() {
            Some(after) => after.plus(1),
            // Only a refusal by a storage is sure to report it.
            None => self.feeds.database.read_version(WITHIN).await.unwrap_or_default(),
        };
        oldest.max(self.at.plus(2))
    }

    /// Waits up to `within` for changes, and returns true if there are some to read.
    ///
    /// # Errors
    /// `history_gone` if the watch is too far behind or the next transaction lacks its [`Detail`], or a refusal if the caller has lost access.
    pub async fn wait(&mut self, within: Duration) -> Result<bool, Failure> {
        self.wait_until(None, within).await
    }

    /// Waits like [`RangeWatch::wait`], but also returns once the watch has reached `goal`, a committed version. The
    /// feed then does not wait for further changes.
    pub async fn wait_until(
        &mut self,
        goal: Option<Version>,
        within: Duration,
    ) -> Result<bool, Failure> {
        self.check_import()?;
        while self.pending.is_none() && self.gap.is_none() && goal.is_none_or(|goal| self.at < goal)
        {
            let Some(subscription) = &mut self.subscription else {
                // Boxed, because most watches are waiting for the feed and need not carry this future.
                Box::pin(self.catch_up(goal)).await?;
                continue;
            };
            match timeout(within, subscription.next(goal)).await {
                Ok(Update::Changes(delivery)) => self.accept(delivery),
                Ok(Update::Reached(version)) => self.at = self.at.max(version),
                Ok(Update::Dropped) => self.subscription = None,
                Err(_) => {
                    self.at = self.at.max(subscription.progress().unwrap_or_default());
                    break;
                }
            }
        }

        self.permit.until_fresh().await;
        self.check_valid()?;
        match &self.gap {
            Some(change) if self.pending.is_none() => Err(self.detail.refusal(change)),
            _ => Ok(self.pending.is_some()),
        }
    }

    /// Takes the next changes, unless they lack previous rows that the watcher needs. It then fetches them again.
    fn accept(&mut self, delivery: Delivery) {
        if self.previous == PreviousRows::All
            && delivery.find(&self.permit.range, RowChange::lacks_previous).is_some()
        {
            // The range had no change before these, however long it has been quiet.
            self.at = self.at.max(delivery.next_version().unwrap_or_default().minus(1));
            (self.subscription, self.needs_completion) = (None, true);
        } else {
            self.begin(delivery);
        }
    }

    /// Makes changes ready to read, up to the first transaction that lacks the required detail.
    fn begin(&mut self, delivery: Delivery) {
        let detail = self.detail;
        if detail != Detail::Ranges {
            self.gap =
                delivery.find(&self.permit.range, |it| detail.is_lacking_in(it)).map(Box::new);
        }
        self.keep_unread(delivery);
    }

    /// Keeps the unread changes of a batch, unless none is left before its end or the gap.
    fn keep_unread(&mut self, delivery: Delivery) {
        if delivery.is_finished() {
            self.at = delivery.batch.version;
        } else if let Some(gap) = &self.gap
            && delivery.next_version() == Some(gap.version)
        {
            (self.at, self.subscription) = (gap.version.minus(1), None);
        } else {
            self.pending = Some(delivery);
        }
    }

    /// Checks the caller's access and the cluster's origin. Discards the changes on a refusal, so that they cannot be read.
    fn check_valid(&mut self) -> Result<(), Failure> {
        self.permit.check().and_then(|()| self.check_origin()).inspect_err(|_| {
            (self.pending, self.group_permit, self.subscription) = (None, None, None);
        })
    }

    /// Fails if the watch may begin at a revision of an imported etcd. It would miss the keys that etcd has deleted since.
    fn check_import(&self) -> Result<(), Failure> {
        if self.start >= self.imported_at {
            return Ok(());
        }
        let detail =
            "some of these keys were imported after the watch's version: read the keys again";
        Err(Failure::new(ErrorCode::HistoryGone, detail).with(OLDEST_VERSION, self.imported_at.0))
    }

    /// Fails if the cluster was restored after the watch began. Restored keys have no changes, and the feed may have
    /// passed the end of the restore before this gateway hears of it.
    fn check_origin(&self) -> Result<(), Failure> {
        self.check_import()?;
        let topology = self.feeds.database.topology();

        // The permit checks the fence only when the watch begins, and the keys of a prefix's import are ordinary changes.
        let import = topology.as_ref().and_then(|it| it.backups().prefix_import());
        if import.is_some_and(|it| it.range().intersection(&self.permit.range).is_some()) {
            let detail = "some of these keys are being imported: read the keys again afterwards";
            return Err(Failure::new(ErrorCode::HistoryGone, detail));
        }

        match topology.as_ref().and_then(|it| it.backups().origin.as_ref()) {
            Some(origin) if self.start < origin.completed => {
                let detail = "the cluster was restored after this watch began: read the keys again";
                Err(Failure::new(ErrorCode::HistoryGone, detail)
                    .with(OLDEST_VERSION, origin.completed.0))
            }
            _ => Ok(()),
        }
    }

    /// Returns about `limit` bytes of the changes that are ready.
    ///
    /// # Errors
    /// `overloaded` if the rest of a partly read version was evicted. Replicas may describe a commit differently, so
    /// the caller must discard that version's fragments and open a new watch.
    pub fn read(&mut self, limit: usize) -> Result<Option<Fragment>, Failure> {
        let Some(mut delivery) = self.pending.take() else { return Ok(None) };
        let group_permit = self.group_permit.take();
        let Some(mut fragment) = delivery.read(&self.permit.range, limit) else {
            // The queue continues after the evicted batch, so catch up from a storage instead.
            (self.subscription, self.gap) = (None, None);
            return if self.is_mid_version { Err(overloaded()) } else { Ok(None) };
        };
        debug_assert!(self.at < fragment.version, "a version was delivered twice");
        self.is_mid_version = !fragment.is_last;
        if fragment.is_last {
            self.at = fragment.version;
        }
        self.keep_unread(delivery);
        self.group_permit = group_permit.filter(|_| self.has_pending());
        if self.previous == PreviousRows::None {
            fragment.changes.iter_mut().for_each(|change| change.previous = None);
        }
        Ok(Some(fragment))
    }

    /// Returns about `limit` bytes of whole versions without waiting, none of them above `through`, and their size.
    /// That is at most `room`, which must cover [`RangeWatch::pending_bytes`].
    ///
    /// # Errors
    /// A refusal if the caller has lost access.
    pub fn read_versions(
        &mut self,
        through: Option<Version>,
        limit: usize,
        room: usize,
    ) -> Result<(Vec<RowChange>, usize), Failure> {
        self.check_valid()?;
        let (mut changes, mut bytes) = (Vec::new(), 0);
        while bytes < limit {
            if self.pending.is_none() {
                if let Some(delivery) = self.subscription.as_mut().and_then(Subscription::try_next)
                {
                    self.accept(delivery);
                }
                if bytes + self.pending_bytes() > room {
                    break;
                }
            }
            if let Some(next) = self.pending.as_ref().and_then(Delivery::next_version)
                && let Some(through) = through.filter(|through| *through < next)
            {
                self.at = self.at.max(through);
                break;
            }
            let Some(fragment) = self.read(usize::MAX)? else { break };
            bytes += memory_to_send(fragment.changes.iter());
            if changes.is_empty() {
                changes = fragment.changes;
            } else {
                changes.extend(fragment.changes);
            }
        }
        Ok((changes, bytes))
    }

    /// Fetches one batch of past changes, and subscribes to the feed if it was the last.
    async fn catch_up(&mut self, goal: Option<Version>) -> Result<(), Failure> {
        // The watcher must move to the primary, which it would not do while it waits for a lost shard.
        let topology = self.feeds.database.topology();
        if let Some(refusal) = topology.and_then(|it| plinth_api::standby::refusal(it.fence()?)) {
            return Err(refusal.into());
        }

        // Every new watch needs one of a few fetch permits, so no permit may be held while waiting for a lost shard.
        if timeout(WITHIN, self.until_readable()).await.is_err() {
            return Err(unavailable(self.contact.lost()));
        }
        if self.needs_completion {
            return self.fetch_with_previous_rows().await;
        }

        let request = Request {
            range: self.permit.range.clone(),
            after: self.at,
            goal,
            needs_previous: self.previous == PreviousRows::All,
            filter: self.filter,
            group: self.group.clone(),
        };
        let Progress { changes, version, is_current } = tokio::select! {
            biased;
            progress = self.feeds.catch_up.step(request) => progress?,
            () = self.contact.until_lost() => return Err(unavailable(self.contact.lost())),
        };
        debug_assert!(self.at <= version, "a round has ended before a member's position");

        match changes {
            Some((delivery, permit)) => {
                self.accept(delivery);
                self.group_permit = self.has_pending().then_some(permit);
            }
            None => self.at = version,
        }
        if is_current && !self.needs_completion && self.gap.is_none() {
            self.subscription = Some(self.feeds.subscribe(self.permit.range.clone(), version));
        }
        Ok(())
    }

    async fn fetch_with_previous_rows(&mut self) -> Result<(), Failure> {
        let Feeds { database, buffers, completer, .. } = &*self.feeds;
        let delivery = completer.fetch(database, buffers, &self.permit.range, self.at).await;
        self.begin(delivery.map_err(failed)?);
        self.needs_completion = false;
        Ok(())
    }

    /// Waits while a shard of the range is known to be lost. The layout also shows a loss that the monitor has not
    /// noticed because nobody was watching the shard.
    async fn until_readable(&mut self) {
        self.contact.until_established().await;
        self.feeds.database.until_served(&self.permit.range).await;
    }
}

fn unavailable(reason: Option<String>) -> Failure {
    let unserved = || "a shard of the range has no running storage; see `plinth status`".to_owned();
    Failure::new(ErrorCode::NotReady, reason.unwrap_or_else(unserved))
}
