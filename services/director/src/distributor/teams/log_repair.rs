//! Finds the logs that an epoch commits without, and their replacements.
//!
//! A log that was only slow, paused or cut off catches up within the epoch. Any other returns, or is replaced, in a recovery.
//! The epoch ends for that only once the replacement stands by, and the replacement catches up after the pause.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use plinth_api::log::Status;
use plinth_api::shortcomings::{LogLag, Shortcoming, few_logs};
use plinth_types::{NodeId, Pid, ServiceRef, Version};
use tokio::time::Instant;

use super::change::Relocation;
use super::sites::Sites;
use super::zones::log_on;
use crate::epoch::log_plan::LogRecruit;
use crate::epoch::registry::{Registry, WorkerStatus};

/// How long a running log may be silent, or lack commits without advancing, before it is given up.
const GIVE_UP_AFTER: Duration = Duration::from_secs(5);

/// The state of a log that lacks commits, or may.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum LogTrouble {
    /// The log may still catch up.
    Behind,
    /// The log's process may be running, but makes no progress.
    Stuck,
    /// The log's process has ended. This one has opened its directory since.
    Ended(Option<Pid>),
}

/// The troubled logs of the layout.
pub(crate) type LogTroubles = BTreeMap<ServiceRef, LogTrouble>;

/// Follows the logs' progress from one observation to the next.
#[derive(Default)]
pub(crate) struct LogTracker {
    /// The newest version that any log knew to be committed in the previous observation.
    committed: Version,
    /// Each log's last known end, and when it last advanced or had every commit.
    progress: BTreeMap<ServiceRef, (Version, Instant)>,
}

impl LogTracker {
    /// Records the statuses of the logs, which are in the same order. A log that has not responded has none.
    pub(crate) fn note(
        &mut self,
        logs: &[LogRecruit],
        statuses: &[Option<Status>],
        nodes: &Registry,
        now: Instant,
    ) -> LogTroubles {
        let mut troubles = LogTroubles::new();
        for (log, status) in logs.iter().zip(statuses) {
            let service = &log.peer.service;
            let end = status.as_ref().filter(|it| it.open && !it.disk_full).map(|it| it.end);
            let is_current = end.is_some_and(|end| end >= self.committed);

            let last = self.progress.entry(service.clone()).or_insert((Version::ZERO, now));
            if let Some(end) = end.filter(|end| is_current || *end > last.0) {
                *last = (end, now);
            }

            let trouble = match nodes.find(service, log.store) {
                _ if is_current => continue,
                WorkerStatus::Up(pid) if pid.incarnation != log.peer.pid.incarnation => {
                    LogTrouble::Ended(Some(pid.clone()))
                }
                WorkerStatus::Lost(_) if status.is_none() => LogTrouble::Ended(None),
                _ if now - last.1 >= GIVE_UP_AFTER => LogTrouble::Stuck,
                _ => LogTrouble::Behind,
            };
            troubles.insert(service.clone(), trouble);
        }

        let known = statuses.iter().flatten().map(|status| status.known_committed);
        self.committed = known.fold(self.committed, Version::max);
        troubles
    }
}

/// Returns the logs that will not catch up within the epoch.
pub(crate) fn given_up(troubles: &LogTroubles) -> Vec<ServiceRef> {
    let lost = troubles.iter().filter(|(_, trouble)| **trouble != LogTrouble::Behind);
    lost.map(|(log, _)| log.clone()).collect()
}

/// Returns a shortcoming for each troubled log, and one if tags have too few logs.
pub(crate) fn describe(sites: &Sites<'_>, troubles: &LogTroubles) -> Vec<Shortcoming> {
    let lagging = troubles.iter().map(|(log, trouble)| {
        let reason = match trouble {
            LogTrouble::Behind => LogLag::Behind,
            LogTrouble::Stuck => LogLag::Stuck,
            LogTrouble::Ended(_) => LogLag::Ended,
        };
        Shortcoming::LaggingLog { service: log.clone(), reason }
    });
    lagging.chain(few_logs(sites.recorded)).collect()
}

/// Returns a log with which the next epoch would have a tag's working logs on more nodes. Unless `is_light`, a log is added
/// to a working layout only if it need not copy the others' data before that epoch begins.
pub(crate) fn missing_log(
    sites: &Sites<'_>,
    troubles: &LogTroubles,
    is_light: bool,
) -> Option<Relocation> {
    let config = &sites.recorded.config;
    let lost = given_up(troubles);
    let logs = config.layout.logs.iter().map(|log| &log.service);
    let working: BTreeSet<&NodeId> =
        logs.filter(|it| !lost.contains(it)).map(|it| &it.node).collect();
    let is_short = config.parameters.majority_commit != 0
        && working.len() < config.parameters.log_copies() as usize;
    if lost.is_empty() && !is_short {
        return None;
    }

    // A restarted log has most of the data already.
    let is_available = |node: &NodeId| {
        sites.is_usable(node) && !sites.unable.contains(node) && !sites.excluded.contains(node)
    };
    for (log, trouble) in troubles.iter().filter(|(log, _)| is_available(&log.node)) {
        if let LogTrouble::Ended(Some(pid)) = trouble
            && !sites.damaged.contains(&pid.incarnation)
        {
            return Some(Relocation::Ready(vec![(log.clone(), pid.clone())]));
        }
    }

    // A node with a working log can still stand in for a lost one whose tags it lacks. Without a majority in the next layout,
    // it would copy them during the pause.
    let working_zones: Vec<_> = working.iter().map(|it| sites.zone(it)).collect();
    let may_share_node = is_light || config.parameters.allows_majority(&working_zones);
    let lacks_lost_tag = |node: &NodeId| {
        let (gone, others): (Vec<_>, Vec<_>) =
            config.layout.logs.iter().partition(|log| lost.contains(&log.service));
        let is_here =
            |tag| others.iter().any(|it| it.service.node == *node && it.tags.contains(tag));
        !gone.iter().flat_map(|log| &log.tags).all(is_here)
    };
    let helps = |node: &NodeId| {
        let zones: Vec<_> =
            working.iter().copied().chain([node]).map(|it| sites.zone(it)).collect();
        match lost.is_empty() {
            true => {
                !working.contains(node) && (is_light || config.parameters.allows_majority(&zones))
            }
            false => {
                !working.contains(node)
                    || lost.iter().any(|log| log.node == *node)
                    || (may_share_node && lacks_lost_tag(node))
            }
        }
    };
    let by_zone = sites.count_by_zone(working.iter().copied());
    let count = |node: &NodeId| by_zone.get(&sites.zone(node)).copied().unwrap_or(0);

    let hosts = sites.usable().filter(|report| report.settled && helps(&report.node));
    let candidates = hosts.filter_map(|report| Some((&report.node, log_on(sites, report)?)));
    let best = candidates.min_by_key(|(node, log)| {
        let is_new = matches!(log, Relocation::Make(_));
        (working.contains(node), count(node), sites.registry.is_nearly_full(node), is_new, *node)
    });
    best.map(|(_, log)| log)
}
