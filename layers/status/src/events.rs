//! Reads the history of events from the system shard, and keeps the latest ones for an outage.

use std::time::Duration;

use parking_lot::Mutex;
use plinth_api::events::{ClusterEvent, ClusterEvents};
use plinth_client::{ClientError, RangeOptions};

use super::readiness::Readiness;

const PAGE_ROWS: usize = 500;
const CACHED_EVENTS: usize = 100;
const REFRESH_TIMEOUT: Duration = Duration::from_secs(1);

/// This gateway's copy of the latest events, newest first.
#[derive(Default)]
pub struct EventCache(Mutex<Vec<ClusterEvent>>);

impl EventCache {
    /// Reads the latest events. Returns false, and keeps the old ones, if that fails.
    pub(super) async fn refresh(&self, readiness: &Readiness) -> bool {
        let read = read_events(readiness, None, CACHED_EVENTS, |_| true, REFRESH_TIMEOUT).await;
        let Ok(ClusterEvents { events, .. }) = read else { return false };
        *self.0.lock() = events;
        true
    }

    /// Returns what [`read_events`] would, if the history consisted of the copy.
    pub fn select(
        &self,
        before: Option<&str>,
        limit: usize,
        matches: impl Fn(&ClusterEvent) -> bool,
    ) -> ClusterEvents {
        let events = self.0.lock();
        let older = events.iter().filter(|event| before.is_none_or(|id| event.id.as_str() < id));
        first_page(older.filter(|event| matches(event)).cloned().collect(), limit)
    }
}

/// Returns up to `limit` matching events below the id `before`, newest first. Only administrators may see them.
///
/// Times need not increase with ids, so a filter may scan the whole history, which its quotas keep small.
pub async fn read_events(
    readiness: &Readiness,
    before: Option<&str>,
    limit: usize,
    matches: impl Fn(&ClusterEvent) -> bool,
    within: Duration,
) -> Result<ClusterEvents, ClientError> {
    let transaction = readiness.database().begin(within);
    transaction.read_system_keys();
    let mut range = ClusterEvent::rows();
    range.to = before.map(ClusterEvent::key).or(range.to);

    // One event beyond the limit shows that there is another page.
    let mut events = Vec::new();
    while events.len() <= limit && !range.is_empty() {
        let options = RangeOptions { limit: PAGE_ROWS, reverse: true, ..RangeOptions::default() };
        let page = transaction.get_range(&range, options).await?;
        let decoded = page.items.iter().filter_map(|row| ClusterEvent::decode(&row.value));
        events.extend(decoded.filter(&matches));

        let Some(last) = page.items.last().filter(|_| page.more) else { break };
        range.to = Some(last.key.clone());
    }

    Ok(first_page(events, limit))
}

fn first_page(mut events: Vec<ClusterEvent>, limit: usize) -> ClusterEvents {
    let has_more = events.len() > limit;
    events.truncate(limit);
    let next = events.last().filter(|_| has_more).map(|event| event.id.clone());
    ClusterEvents { events, next }
}
