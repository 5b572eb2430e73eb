//! The storages' live data, history and garbage in status, and the remedy for a full disk.

use std::time::Duration;

use futures::future::join_all;
use plinth_api::foreman::NodeReport;
use plinth_api::shortcomings::Shortcoming;
use plinth_api::space::{ClusterSpace, HistoryHolder, STORAGE_SPACE, StorageSpace};
use plinth_api::{Nothing, Target};
use plinth_service::Context;
use plinth_types::ServiceKind;

use super::activity::workers;

/// A frozen storage must not delay the status.
const STORAGE_TIMEOUT: Duration = Duration::from_millis(300);
/// Storages do not rewrite a file for less garbage than about one byte in this many.
const LASTING_GARBAGE: u64 = 256;

/// Asks the storages for their figures.
pub(super) async fn survey(
    context: &Context,
    nodes: &[NodeReport],
    history_holder: Option<HistoryHolder>,
) -> ClusterSpace {
    let calls = workers(nodes, ServiceKind::Storage).into_iter().map(|(_, pid)| async move {
        let target = Target::from(&pid?);
        context.peers().call(&target, &STORAGE_SPACE, &Nothing {}, None, STORAGE_TIMEOUT).await.ok()
    });
    let storages = join_all(calls).await.into_iter().flatten().collect();
    ClusterSpace { storages, history_holder }
}

/// Returns the remedy for the full disk that lacks the most space, with the figures behind it.
pub(super) fn remedy(space: &ClusterSpace, full_disks: &[&Shortcoming]) -> String {
    let mut shortages = Vec::new();
    for found in full_disks {
        if let Shortcoming::FullDisk { service, free_mib, reserve_mib } = found
            && space.storages.iter().any(|storage| storage.service.node == service.node)
        {
            // Commits resume a quarter above the reserve.
            let missing_mib = (reserve_mib + reserve_mib / 4).saturating_sub(*free_mib);
            shortages.push((missing_mib.max(1), &service.node));
        }
    }
    let Some((missing, node)) = shortages.into_iter().max() else {
        return "delete keys or add disk space".to_owned();
    };

    let mib = |figure: fn(&StorageSpace) -> u64| {
        let storages = space.storages.iter().filter(|storage| storage.service.node == *node);
        storages.map(figure).sum::<u64>() >> 20
    };
    let live = mib(|storage| storage.live_bytes);
    let history = mib(|storage| storage.history_bytes);
    let held = mib(|storage| storage.held_bytes);
    let garbage = mib(|storage| storage.garbage_bytes);
    let removable = garbage.saturating_sub(live / LASTING_GARBAGE);

    let advice = if live + history + garbage < missing {
        "remove other files from the disk, or add disk space".to_owned()
    } else if history + removable < missing {
        "delete keys or add disk space".to_owned()
    } else if removable >= history {
        "wait while the storages remove garbage, and add disk space if this recurs".to_owned()
    } else if let Some(holder) = &space.history_holder
        && held > history / 2
    {
        format!("wait while the storages drop the history that {holder} holds, or add disk space")
    } else {
        "wait while the storages drop history, and lower `history_bytes` if this recurs".to_owned()
    };
    format!(
        "{advice} ({node} has {live} MiB of live data, {history} MiB of history and {garbage} MiB of garbage)"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_remedy_for_a_full_disk_follows_its_cause() {
        // The disk lacks 20 MiB.
        let service = "log-1@node-1".parse().unwrap();
        let full = Shortcoming::FullDisk { service, free_mib: 60, reserve_mib: 64 };

        for ([live, history, held, garbage], expected) in [
            ([300, 0, 0, 5], "delete keys"),
            ([25_600, 0, 0, 100], "delete keys"),
            ([200, 0, 0, 100], "remove garbage"),
            ([200, 100, 1, 0], "lower `history_bytes`"),
            ([200, 100, 90, 0], "that the backup holds"),
            ([3, 1, 0, 1], "other files"),
        ] {
            let storage = StorageSpace {
                service: "storage-1@node-1".parse().unwrap(),
                live_bytes: live << 20,
                history_bytes: history << 20,
                held_bytes: held << 20,
                garbage_bytes: garbage << 20,
            };
            let history_holder = Some(HistoryHolder { is_backup: true, gateway: None });
            let space = ClusterSpace { storages: vec![storage], history_holder };

            let text = remedy(&space, &[&full]);
            assert!(text.contains(expected), "{text}");
            assert_eq!(text.contains("delete keys"), expected == "delete keys", "{text}");
        }
    }
}
