//! The deliberate bugs that need the private state of [`Quorum`]. The real runtime has none of them.

use plinth_runtime::Runtime;

use super::{Notice, Push, Quorum};
use crate::command::Work;

/// Pushes the newest batch to the logs that were skipped, however much is in flight to them.
pub(crate) fn on_pushes(runtime: &Runtime, quorum: &mut Quorum, pushes: &mut Vec<Push>) {
    if !runtime.fault("commit_proxy.unbounded_pushes") {
        return;
    }

    for (index, log) in quorum.logs.iter_mut().enumerate() {
        if let Some(entry) = log.unsent.take() {
            pushes.push(log.begin(index, entry));
        }
    }
    if let Some(pending) = quorum.pending.get_mut(&quorum.newest) {
        pending.is_awaited.fill(true);
    }
}

/// Loses the notices, which must only delay, or tells a log that whatever it has synced is committed.
pub(crate) fn on_notices(runtime: &Runtime, quorum: &mut Quorum, notices: &mut Vec<Notice>) {
    if !notices.is_empty()
        && (runtime.fault("commit_proxy.loses_notices")
            || runtime.fault("commit_proxy.announces_nothing"))
    {
        notices.drain(..).for_each(|notice| quorum.notice_ended(notice.log));
    }

    let Some((&oldest, _)) = quorum.pending.first_key_value() else { return };
    for (index, log) in quorum.logs.iter_mut().enumerate() {
        if log.durable >= oldest
            && log.notified < log.durable
            && runtime.fault("commit_proxy.notifies_uncommitted")
        {
            log.notified = log.durable;
            notices.push(Notice { log: index, version: log.durable });
        }
    }
}

/// Commits the oldest batch without a quorum: on one log, or on a majority of all logs, whichever tags they hold.
pub(crate) fn pop_uncommitted(runtime: &Runtime, quorum: &mut Quorum) -> Option<Work> {
    let oldest = quorum.pending.first_entry()?;
    let needed = if runtime.fault("commit_proxy.counts_one_log") {
        1
    } else if runtime.fault("commit_proxy.counts_all_logs") {
        quorum.logs.len() / 2 + 1
    } else {
        return None;
    };

    let synced = quorum.logs.iter().filter(|log| log.durable >= *oldest.key()).count();
    (synced >= needed).then(|| oldest.remove().batch)
}
