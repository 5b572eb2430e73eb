//! Reads the history of events from the system shard.

use std::time::Duration;

use plinth_api::events::{ClusterEvent, ClusterEvents};
use plinth_client::{ClientError, RangeOptions};

use super::readiness::Readiness;

const PAGE_ROWS: usize = 500;

/// Returns up to `limit` matching events below the id `before`, newest first. Only administrators may see them.
///
/// Times need not increase with ids, so a filter may scan the whole history, which its quotas keep small.
pub(crate) async fn read_events(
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

    let has_more = events.len() > limit;
    events.truncate(limit);
    let next = events.last().filter(|_| has_more).map(|event| event.id.clone());
    Ok(ClusterEvents { events, next })
}
