//! Follows every write of every log, and checks invariants 4, 6 and 17 against what is on the disks.
//!
//! | when | check |
//! |---|---|
//! | a user's put is acknowledged, or a log writes a known committed version from an entry or a notice | [`acknowledged_is_synced`] |
//! | the first log begins to keep a new layout, just after that was recorded | [`recovered_is_synced`] |
//! | a log begins to keep any configuration | [`copies_are_apart`] |
//! | a log has written anything, or has opened its store | [`logs_share_one_history`] |
//!
//! The first two checks use what each log has ever synced, so a disk that is later wiped or rolled back needs no exemption.
//!
//! A violation does not end the run, and is reported only with its results. These checks notice many deliberate bugs long before
//! a user could, and would otherwise keep the controls from showing that the other checks work.

mod watched;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use plinth_log::records::{Found, Row};
use plinth_store::{Disk, Durability};
use plinth_system_config::{Layout, LogEntry, Recorded, decode_stored};
use plinth_types::{Epoch, ServiceRef, Version};

use self::watched::WatchedDisk;
use crate::findings::{Findings, now};
use crate::invariants::acknowledged_is_synced::{self, SyncedLog};
use crate::invariants::logs_share_one_history::{self, LogContents};
use crate::invariants::{copies_are_apart, recovered_is_synced};

/// The name under which a write that cannot be decoded is reported.
const UNREADABLE: &str = "log_disks";

/// The disks of all logs. A clone refers to the same ones.
#[derive(Clone, Default)]
pub(crate) struct LogDisks(Arc<Mutex<Observations>>);

#[derive(Default)]
struct Observations {
    /// A log that could not read its store has no entry.
    contents: BTreeMap<ServiceRef, LogContents>,
    /// The highest end that each log has synced in each epoch that it has joined.
    synced: BTreeMap<Epoch, BTreeMap<ServiceRef, Version>>,
    /// The newest layout, as it was first recorded.
    layout: Option<Layout<ServiceRef>>,
    /// The last epoch before the run, whose writes were not followed.
    earlier_epoch: Epoch,
    /// The format levels of the configurations that logs have kept for later epochs.
    format_levels: BTreeSet<u32>,
    /// The newest acknowledged version that has been checked.
    checked: Version,
    /// The first violation of each check.
    violations: BTreeMap<&'static str, String>,
}

impl LogDisks {
    fn lock(&self) -> MutexGuard<'_, Observations> {
        self.0.lock()
    }

    /// Returns a view of a disk through which a log's writes are followed.
    pub(crate) fn watch(&self, log: &ServiceRef, disk: Arc<dyn Disk>) -> Arc<dyn Disk> {
        Arc::new(WatchedDisk { disk, log: log.clone(), log_disks: self.clone() })
    }

    /// Leaves out the layouts up to this epoch, which ended before the run.
    pub(crate) fn begin_after(&self, epoch: Epoch) {
        self.lock().earlier_epoch = epoch;
    }

    /// Returns every format level that an epoch of the run has had.
    pub(crate) fn format_levels(&self) -> BTreeSet<u32> {
        self.lock().format_levels.clone()
    }

    /// Checks a commit that has just been acknowledged.
    pub(crate) fn acknowledged(&self, version: Version) {
        self.lock().acknowledged(version);
    }

    /// Moves the violations so far to the run's findings.
    pub(crate) fn report(&self, findings: &Findings) {
        let violations = std::mem::take(&mut self.lock().violations);
        for (name, seen) in violations {
            findings.report(name, seen);
        }
    }
}

impl Observations {
    fn note(&mut self, name: &'static str, violation: Option<String>) {
        if let Some(seen) = violation {
            let at = now().unwrap_or_default();
            self.violations.entry(name).or_insert_with(|| format!("at {at:?}, {seen}"));
        }
    }

    fn synced_logs<'a>(&self, layout: &'a Layout<ServiceRef>) -> Vec<SyncedLog<'a>> {
        let ends = self.synced.get(&layout.epoch);
        let mut logs = Vec::new();
        for LogEntry { service, tags, .. } in &layout.logs {
            let end = ends.and_then(|ends| ends.get(service)).copied();
            logs.push(SyncedLog { service, tags, end });
        }
        logs
    }

    fn acknowledged(&mut self, version: Version) {
        // A commit of an earlier epoch may owe its quorum to the recovery, which `recorded` has checked.
        let Some(layout) = self.layout.as_ref().filter(|it| it.first_version <= version) else {
            return;
        };
        if version <= self.checked {
            return;
        }

        let violation =
            acknowledged_is_synced::check(&self.synced_logs(layout), layout.majority, version);
        self.note(acknowledged_is_synced::NAME, violation);
        self.checked = version;
    }

    fn recorded(&mut self, recorded: Recorded) {
        let mut layout = recorded.config.layout;
        if layout.epoch <= self.earlier_epoch {
            return;
        }
        self.format_levels.insert(recorded.config.format_level);

        let doubled = layout.storage_teams.iter().find_map(copies_are_apart::check);
        self.note(copies_are_apart::NAME, doubled);
        if self.layout.as_ref().is_some_and(|newest| newest.epoch >= layout.epoch) {
            return;
        }

        // An operator who has not chosen the majority was promised all logs, whatever the layout says.
        layout.majority &= recorded.config.parameters.majority_commit != 0;

        let Layout { majority, epoch, recovery_version, .. } = layout;
        let logs = self.synced_logs(&layout);
        let violation = recovered_is_synced::check(&logs, majority, epoch, recovery_version);
        self.note(recovered_is_synced::NAME, violation);
        (self.layout, self.checked) = (Some(layout), Version::ZERO);
    }

    /// Replaces a log's contents with what it has found in its store. A crash may have kept any part of its last writes.
    fn opened(&mut self, log: &ServiceRef, found: Option<Found>) {
        self.contents.remove(log);
        let Some(Found { state, entries, .. }) = found else { return };

        let entries = entries.into_iter().map(|entry| (entry.version, Arc::new(entry))).collect();
        self.contents.insert(log.clone(), LogContents { state, entries });
        self.compare(log, Version::ZERO);
    }

    /// Checks what a write shows about other services, before the write itself can change the result.
    fn queued(&mut self, rows: &[Row]) {
        for row in rows {
            match row {
                Row::Entry(entry) => self.acknowledged(entry.known_committed),
                Row::State(state) => self.acknowledged(state.known_committed),
                Row::Config(bytes) => match decode_stored::<Recorded>(bytes) {
                    Ok(recorded) => self.recorded(recorded),
                    Err(error) => self.note(UNREADABLE, Some(error.to_string())),
                },
                _ => {}
            }
        }
    }

    /// Applies a completed write.
    fn written(&mut self, log: &ServiceRef, rows: Vec<Row>, durability: Durability) {
        let Some(contents) = self.contents.get_mut(log) else { return };
        let (old_generation, old_end) = (contents.generation(), contents.end());
        for row in rows {
            match row {
                Row::State(state) => contents.state = state,
                Row::Entry(entry) => drop(contents.entries.insert(entry.version, entry)),
                Row::DropThrough { after, through } => {
                    contents.entries.retain(|version, _| *version <= after || *version > through);
                }
                Row::DropAbove(last) => contents.entries.retain(|version, _| *version <= last),
                _ => {}
            }
        }

        let (Some(generation), end) = (contents.generation(), contents.end()) else { return };
        if durability == Durability::Synced {
            let ends = self.synced.entry(generation.epoch).or_default();
            let highest = ends.entry(log.clone()).or_default();
            *highest = end.max(*highest);
        }

        // Of two logs, the one that gets a version later compares it. Each version is thus compared once for each pair.
        let is_same_generation = old_generation == Some(generation);
        self.compare(log, if is_same_generation { old_end } else { Version::ZERO });
    }

    /// Compares what a log has above `after` with the other logs of its generation.
    fn compare(&mut self, log: &ServiceRef, after: Version) {
        let Some(own) = self.contents.get(log) else { return };
        let mut others = self.contents.iter().filter(|(other, _)| *other != log);
        let violation = others.find_map(|(other, contents)| {
            let difference = logs_share_one_history::check(own, contents, after)?;
            Some(format!("{log} and {other} differ: {difference}"))
        });
        self.note(logs_share_one_history::NAME, violation);
    }
}
