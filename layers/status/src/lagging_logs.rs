//! Asks the logs whether they have the latest commits.
//!
//! If commits wait for all logs, a read version shows that. With the majority, a log can be closed, stuck or far behind while
//! the cluster serves, and is then a missing copy of the latest commits.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use plinth_api::shortcomings::LogLag;
use plinth_api::{Nothing, Target, log};
use plinth_client::Topology;
use plinth_service::Peers;
use plinth_system_config::LogEntry;
use plinth_types::{ServiceRef, VERSIONS_PER_SECOND, Version};
use tokio::time::sleep;

/// The time limit for a log's response, which is the director's too.
const LIMIT: Duration = Duration::from_millis(500);
/// The time that a log gets for the batch that it is syncing. After a quiet period, one batch spans many versions.
const SYNC_TIME: Duration = Duration::from_millis(100);
/// A log has caught up if it is within this many versions of the newest commit. A merely slow one never gets closer.
const MAX_LAG: u64 = 2 * VERSIONS_PER_SECOND;

/// The logs that lack commits, each with the reason.
pub(super) type LaggingLogs = BTreeMap<ServiceRef, LogLag>;

/// Returns the layout's logs that hold a tag, but are not open in its epoch or have not caught up.
pub(super) async fn survey(peers: &Peers, topology: &Topology) -> LaggingLogs {
    let layout = &topology.live.recorded.config.layout;
    let mut calls = Vec::new();
    for entry in layout.logs.iter().filter(|it| layout.majority && !it.tags.is_empty()) {
        calls.push(async move { (entry, ask(peers, topology, entry).await) });
    }
    let responses = join_all(calls).await;

    let statuses = responses.iter().filter_map(|(_, status)| status.as_ref());
    let committed = statuses.map(|it| it.known_committed).max().unwrap_or_default();
    let least_end: Version = committed.minus(MAX_LAG).max(layout.first_version);

    let mut lagging = LaggingLogs::new();
    for (entry, mut status) in responses {
        if status.as_ref().is_some_and(|it| it.end < least_end) {
            sleep(SYNC_TIME).await;
            status = ask(peers, topology, entry).await;
        }

        let reason = match status {
            None => LogLag::Absent,
            Some(status) if status.disk_full => LogLag::DiskFull,
            Some(status) if status.end < least_end => LogLag::Behind,
            Some(_) => continue,
        };
        lagging.insert(entry.service.clone(), reason);
    }
    lagging
}

/// Returns a log's status, or `None` unless it is open in the layout's epoch. A log that has restarted is not.
async fn ask(
    peers: &Peers,
    topology: &Topology,
    entry: &LogEntry<ServiceRef>,
) -> Option<log::Status> {
    let placed = topology.live.directory.iter().find(|it| it.service == entry.service)?;
    let target = Target::from(&placed.pid);
    let status = peers.call(&target, &log::STATUS, &Nothing {}, None, LIMIT).await.ok()?;
    (status.store == entry.store && status.open && status.locked == topology.epoch())
        .then_some(status)
}
