//! Watches of a range, which report every committed change once and in order.

use std::sync::Arc;
use std::time::Duration;

use plinth_api::ErrorCode;
use plinth_client::Database;
use plinth_service::Failure;
use plinth_types::Version;
use tokio::time::timeout;

use super::buffers::Buffers;
use super::contact::Contact;
use super::feed::{Delivery, Fragment, Subscription, WITHIN};
use super::feeds::Feeds;
use super::permit::WatchPermit;
use crate::request::failed;

/// Alternate between [`RangeWatch::wait`] and calling [`RangeWatch::read`] until it returns `None`.
pub(crate) struct RangeWatch {
    permit: WatchPermit,
    contact: Contact,
    database: Database,
    feeds: Arc<Feeds>,
    buffers: Arc<Buffers>,
    /// All changes up to this version have been read.
    at: Version,
    previous: bool,
    subscription: Option<Subscription>,
    pending: Option<Delivery>,
    /// True if only some changes of the next version have been read.
    is_mid_version: bool,
}

impl RangeWatch {
    pub(super) fn new(
        permit: WatchPermit,
        contact: Contact,
        database: Database,
        feeds: Arc<Feeds>,
        buffers: Arc<Buffers>,
        at: Version,
        previous: bool,
    ) -> RangeWatch {
        RangeWatch {
            permit,
            contact,
            database,
            feeds,
            buffers,
            at,
            previous,
            subscription: None,
            pending: None,
            is_mid_version: false,
        }
    }

    /// Returns a signal for a stream to report that part of the range cannot be read.
    pub(crate) fn contact(&self) -> Contact {
        self.contact.clone()
    }

    /// Returns the version after which a new watch would resume this one.
    pub(crate) fn version(&self) -> Version {
        self.at
    }

    /// Returns the size of the changes that are ready to read.
    pub(crate) fn pending_bytes(&self) -> usize {
        self.pending.as_ref().map_or(0, |delivery| delivery.bytes(&self.permit.range))
    }

    /// Waits up to `within` for changes, and returns true if there are some to read.
    ///
    /// # Errors
    /// `history_gone` if the watch is too far behind, or a refusal if the caller has lost access.
    pub(crate) async fn wait(&mut self, within: Duration) -> Result<bool, Failure> {
        while self.pending.is_none() {
            let Some(subscription) = &mut self.subscription else {
                self.catch_up().await?;
                continue;
            };
            match timeout(within, subscription.deliveries.recv()).await {
                Ok(None) => self.subscription = None,
                Ok(delivery) => self.pending = delivery,
                Err(_) => {
                    self.at = self.at.max(subscription.progress().unwrap_or_default());
                    break;
                }
            }
        }
        // Discard the changes on a refusal, so that `read` cannot return them.
        self.permit.check().inspect_err(|_| (self.pending, self.subscription) = (None, None))?;
        Ok(self.pending.is_some())
    }

    /// Returns about `limit` bytes of the changes that are ready.
    ///
    /// # Errors
    /// `overloaded` if the rest of a partly read version was evicted. Replicas may describe a commit differently, so
    /// the caller must discard that version's fragments and open a new watch.
    pub(crate) fn read(&mut self, limit: usize) -> Result<Option<Fragment>, Failure> {
        let Some(mut delivery) = self.pending.take() else { return Ok(None) };
        let Some(mut fragment) = delivery.read(&self.permit.range, limit) else {
            // The queue continues after the evicted batch, so catch up from a storage instead.
            self.subscription = None;
            return if self.is_mid_version { Err(overloaded()) } else { Ok(None) };
        };
        self.is_mid_version = !fragment.is_last;
        if fragment.is_last {
            self.at = fragment.version;
        }
        match delivery.next {
            Some(_) => self.pending = Some(delivery),
            None => self.at = delivery.batch.version,
        }
        if !self.previous {
            fragment.changes.iter_mut().for_each(|change| change.previous = None);
        }
        Ok(Some(fragment))
    }

    /// Fetches one batch of past changes, and subscribes to the feed if it was the last.
    async fn catch_up(&mut self) -> Result<(), Failure> {
        // Every new watch needs one of a few fetch permits, so no permit may be held while waiting for a lost shard.
        if timeout(WITHIN, self.until_readable()).await.is_err() {
            return Err(unavailable(self.contact.lost()));
        }
        let range = &self.permit.range;
        let fetch = async {
            let permit = self.buffers.fetch_permit(WITHIN).await.ok_or_else(overloaded)?;
            let ranges = std::slice::from_ref(range);
            let answer = self.database.changes(ranges, self.at, Duration::ZERO, WITHIN).await;
            Ok::<_, Failure>((permit, answer.map_err(failed)?))
        };
        let (_permit, answer) = tokio::select! {
            biased;
            fetched = fetch => fetched?,
            () = self.contact.until_lost() => return Err(unavailable(self.contact.lost())),
        };
        if answer.changes.is_empty() {
            self.at = answer.version;
        } else {
            let batch = self.buffers.store(answer.changes, answer.version).await;
            self.pending = Some(Delivery { batch, next: Some(0) });
        }
        if !answer.more {
            self.subscription = Some(self.feeds.subscribe(range.clone(), answer.version));
        }
        Ok(())
    }

    /// Waits while a shard of the range is known to be lost. The layout also shows a loss that the monitor has not
    /// noticed because nobody was watching the shard.
    async fn until_readable(&mut self) {
        self.contact.until_established().await;
        self.database.until_served(&self.permit.range).await;
    }
}

fn unavailable(reason: Option<String>) -> Failure {
    let unserved = || "a shard of the range has no running storage; see `plinth status`".to_owned();
    Failure::new(ErrorCode::NotReady, reason.unwrap_or_else(unserved))
}

fn overloaded() -> Failure {
    Failure::new(ErrorCode::Overloaded, "the watch buffers of this gateway are full: retry shortly")
}
