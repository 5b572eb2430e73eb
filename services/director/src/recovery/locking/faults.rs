//! Deliberate bugs in counting logs, which the simulation's checks must notice. The real runtime has none of them.

use std::collections::BTreeMap;

use plinth_api::log::{Generation, LockAnswer, TagExtent};
use plinth_runtime::Runtime;
use plinth_system_config::Recorded;
use plinth_types::{ServiceRef, StoreId, Version};

use super::machine::{LockSet, Verdict};
use crate::epoch::log_plan::LockedLog;
use crate::epoch::registry::{Registry, WorkerStatus};

/// Misleads one [`LockSet`], by the bugs that were switched on when it began.
pub(super) struct Miscount<'a> {
    runtime: &'a Runtime,
    recorded: &'a Recorded,
    /// A log is its name: another directory under it counts, whatever it has.
    by_name: bool,
    /// A log with a torn end counts like any other.
    torn: bool,
    /// As many locks are needed as logs are desired now.
    as_desired: bool,
    /// No storage is asked for its commits.
    without_storages: bool,
    /// The responses as they were before their disguise, by the directory that the layout names.
    disguised: BTreeMap<StoreId, LockAnswer>,
}

impl<'a> Miscount<'a> {
    pub(super) fn begin(
        runtime: &'a Runtime,
        recorded: &'a Recorded,
        set: &mut LockSet<'_>,
    ) -> Miscount<'a> {
        let by_name = runtime.fault("director.counts_logs_by_name");
        let torn = runtime.fault("director.counts_torn_logs");

        // One log of each tag is enough, although the layout committed on a majority.
        let one_lock = runtime.fault("director.locks_one_log");
        if one_lock {
            set.locks_needed.values_mut().for_each(|needed| *needed = 1);
        }

        // The storages would make up for the other bugs.
        let without_storages =
            runtime.fault("director.ignores_storages") || by_name || torn || one_lock;
        let as_desired = runtime.fault("director.counts_desired_logs");
        let disguised = BTreeMap::new();
        Miscount { runtime, recorded, by_name, torn, as_desired, without_storages, disguised }
    }

    /// Returns true if the storages' testimony is not heard, so that only their refusal of the epoch can show a loss.
    pub(super) fn skips_testimony(&self) -> bool {
        self.without_storages || self.runtime.fault("director.misses_testimony")
    }

    /// Takes the worker that has a lost log's name for that log.
    pub(super) fn on_status<'n>(
        &self,
        nodes: &'n Registry,
        service: &ServiceRef,
        status: &mut WorkerStatus<'n>,
    ) {
        if self.by_name
            && matches!(status, WorkerStatus::Lost(_))
            && let Some(pid) = nodes.named(service)
        {
            *status = WorkerStatus::Up(pid);
        }
    }

    /// Disguises a response as that of an intact log in the directory `store`.
    pub(super) fn on_answer(&mut self, store: StoreId, answer: &mut LockAnswer) {
        if !self.by_name && !self.torn {
            return;
        }
        if self.by_name {
            // The choice of the version would otherwise find the contradiction.
            answer.known_committed = Version::ZERO;
        }
        self.disguised.insert(store, answer.clone());

        if self.torn {
            answer.torn_end = false;
        }
        if self.by_name {
            let layout = &self.recorded.config.layout;
            let logs = layout.logs.iter().filter(|log| log.store == store);
            let extent = |&tag| TagExtent { tag, popped: Version::ZERO, bytes: 0 };
            answer.tags = logs.flat_map(|log| &log.tags).map(extent).collect();
            answer.store = store;
            answer.end = answer.end.max(layout.recovery_version);
            answer.generation = Some(Generation {
                epoch: layout.epoch,
                recovery_version: layout.recovery_version,
                first_version: layout.first_version,
            });
        }
    }

    /// Demands a lock for each desired log, even if the layout has fewer.
    pub(super) fn on_verdict(&self, set: &LockSet<'_>, verdict: &mut Verdict) {
        let desired = self.recorded.config.parameters.logs as usize;
        if self.as_desired
            && matches!(verdict, Verdict::Enough | Verdict::Grace { .. })
            && set.locked().len() < desired
        {
            let lacking = format!("fewer than {desired} logs are locked");
            *verdict = Verdict::NotEnough { lacking };
        }
    }

    /// Removes the disguises from the logs that have counted, so that the recovery continues with what they really hold.
    pub(super) fn on_locked(mut self, logs: &mut [LockedLog]) {
        for log in logs {
            if let Some(answer) = self.disguised.remove(&log.answer.store) {
                log.answer = answer;
            }
        }
    }
}
