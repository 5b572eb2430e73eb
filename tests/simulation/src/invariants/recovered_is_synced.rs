//! Invariant 6: a layout is recorded only after a quorum of every tag's logs has joined its epoch, and has synced everything
//! up to its recovery version.

use plinth_types::{Epoch, Version};

use super::acknowledged_is_synced::{SyncedLog, missing_quorum};

/// The name under which violations are reported.
pub const NAME: &str = "recovered_is_synced";

/// Describes the violation, if the layout of `epoch` is recorded while its logs are in this state.
#[must_use]
pub fn check(
    logs: &[SyncedLog<'_>],
    is_majority: bool,
    epoch: Epoch,
    recovery_version: Version,
) -> Option<String> {
    let lack = missing_quorum(logs, is_majority, recovery_version)?;
    Some(format!("epoch {epoch} is recorded with recovery version {recovery_version}, but {lack}"))
}

#[cfg(test)]
mod tests {
    use plinth_types::{ServiceRef, Tag};

    use super::*;

    fn holds(ends: [Option<u64>; 3], recovery_version: u64) -> bool {
        let names = ["log-1@a", "log-1@b", "log-1@c"].map(|it| it.parse::<ServiceRef>().unwrap());
        let logs = [0, 1, 2].map(|log: usize| SyncedLog {
            service: &names[log],
            tags: &[Tag::SYSTEM],
            end: ends[log].map(Version),
        });
        check(&logs, true, Epoch(2), Version(recovery_version)).is_none()
    }

    #[test]
    fn only_logs_that_have_joined_and_caught_up_count() {
        assert!(holds([Some(7), Some(7), Some(0)], 7));
        assert!(!holds([Some(7), Some(6), Some(0)], 7));
        assert!(!holds([Some(0), None, None], 0));
    }
}
