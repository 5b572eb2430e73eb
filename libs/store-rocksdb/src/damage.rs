//! Recognizes damage in RocksDB's errors, and lists the damaged tables. The [`monitor`] acts on that list.

pub(crate) mod monitor;

use std::collections::BTreeMap;

use parking_lot::{Condvar, Mutex, MutexGuard};

/// RocksDB's message for each damaged table.
type Findings = BTreeMap<String, String>;

/// Returns true if RocksDB's message says that a file which it wants to read does not exist.
pub(crate) fn is_missing_file(error: &str) -> bool {
    error.contains("No such file or directory") && !error.contains("for appending")
}

/// Returns true if the message of a failed compaction says that an input is corrupt, missing or unreadable.
pub(crate) fn is_damage(error: &str) -> bool {
    error.starts_with("Corruption") || is_missing_file(error) || error.contains("While pread")
}

#[derive(Default)]
struct State {
    findings: Findings,
    is_closed: bool,
}

/// The damaged tables of a store.
#[derive(Default)]
pub(crate) struct Damage {
    state: Mutex<State>,
    changed: Condvar,
}

impl Damage {
    /// No holder of the lock can panic halfway through a change.
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    pub(crate) fn report(&self, table: String, error: String) {
        self.lock().findings.entry(table).or_insert(error);
        self.changed.notify_one();
    }

    pub(crate) fn affects(&self, table: &str) -> bool {
        self.lock().findings.contains_key(table)
    }

    /// Describes the damage of one table, if there is any.
    pub(crate) fn describe(&self) -> Option<String> {
        let state = self.lock();
        let (table, error) = state.findings.first_key_value()?;
        Some(format!("cannot compact table {table}: {error}"))
    }
}
