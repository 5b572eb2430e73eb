//! A quiet tenant's history, while another tenant's overwrites exceed the limit on bytes.

use std::collections::BTreeMap;
use std::path::Path;

use plinth_api::log::{KEEP, KeepRequest};
use plinth_api::storage::{
    ASSIGN, Assignment, ChangesRequest, DEFRAGMENT, HOLD, HistoryLimits, HoldRequest,
    READ_RANGE_ROWS, ROW_CHANGES, RangeRead,
};
use plinth_api::{ErrorCode, Nothing};
use plinth_runtime::Runtime;
use plinth_storage::format::tables::{META, TABLES};
use plinth_store::data_files::FILES;
use plinth_store::{Direction, Disk as _, SimulatedDisk, Table};
use plinth_system_config::{FORMAT_LEVEL, Grant, Permission, User};
use plinth_types::{Epoch, Key, KeyRange, Mutation, Row, Value, Version};

use crate::fixture::{Log, generation};
use crate::service::{
    PATIENCE, Running, USER, assignment, new_disk, past_read, recorded, set, start,
};

const LIMITS: HistoryLimits = HistoryLimits { ms: 600_000, bytes: 256 << 10 };

type Keys = BTreeMap<Key, Value>;
/// A change's version and key, with the new and the previous value.
type Event = (Version, Key, Option<Value>, Option<Value>);

/// A storage with the tenants `quiet/` and `loud/`, and the truth about the first.
struct Tenants {
    disk: SimulatedDisk,
    log: Log,
    storage: Running,
    /// The quiet tenant's keys after each of its changes.
    states: Vec<(Version, Keys)>,
    events: Vec<Event>,
    last: Version,
}

impl Tenants {
    async fn start(format_level: u32) -> Tenants {
        let disk = new_disk();
        let log = Log::start("log-1@node-1", generation(1, Version::ZERO)).await;
        log.held.send_modify(|held| held.row_fields = true);
        let storage = start(&disk).await;
        let (states, events) = (Vec::new(), Vec::new());
        let tenants = Tenants { disk, log, storage, states, events, last: Version::ZERO };

        let mut recorded = recorded(1, 1);
        recorded.config.format_level = format_level;
        for name in ["quiet", "loud"] {
            let prefix = Key::from(format!("{name}/").as_str());
            let grants = [Grant { permission: Permission::Write, prefix }].into();
            recorded.config.users.insert(name.parse().unwrap(), User { grants, ..User::default() });
        }
        let Assignment { epoch, director, .. } = tenants.assignment(LIMITS);
        tenants.storage.ask(KEEP, &KeepRequest { epoch, director, recorded }).await.unwrap();
        tenants.assign(LIMITS).await;
        tenants
    }

    fn assignment(&self, history: HistoryLimits) -> Assignment {
        Assignment { history, ..assignment(generation(1, Version::ZERO), &[&self.log]) }
    }

    async fn assign(&self, history: HistoryLimits) {
        self.storage.ask(ASSIGN, &self.assignment(history)).await.unwrap();
        let no_hold = HoldRequest { as_of: Version::ZERO, oldest: None, budget_bytes: 0 };
        self.storage.ask(HOLD, &no_hold).await.unwrap();
    }

    /// Sets one of the quiet tenant's keys, or deletes it.
    fn write(&mut self, name: &str, value: Option<&str>) {
        let key = Key::from(format!("quiet/{name}").as_str());
        let mut keys = self.states.last().map(|(_, keys)| keys.clone()).unwrap_or_default();
        let (mutations, previous) = match value {
            Some(value) => (set(key.clone(), value), keys.insert(key.clone(), value.into())),
            None => (vec![Mutation::Clear { key: key.clone() }], keys.remove(&key)),
        };

        let version = self.log.push(USER, mutations);
        self.states.push((version, keys));
        self.events.push((version, key, value.map(Value::from), previous));
    }

    /// Replaces more bytes than the history may have, and waits until all earlier changes expire.
    async fn flood(&mut self) {
        for _ in 0..4 {
            self.last = self.log.push(USER, set("loud/key", &"x".repeat(100_000)));
        }
        self.log.commit();
        self.until_expired().await;
    }

    async fn until_expired(&self) {
        let (quiet, _) = self.states.last().unwrap();
        self.storage
            .status_when(|status| {
                status.tags[1].durable == self.last && status.tags[1].history >= *quiet
            })
            .await;
    }

    /// Cuts the power, after which only the disk has any history.
    async fn restart(self) -> Tenants {
        drop(self.storage);
        self.disk.power_loss(&*Runtime::real().random());
        let tenants = Tenants { storage: start(&self.disk).await, ..self };
        tenants.assign(LIMITS).await;
        tenants.until_expired().await;
        tenants
    }

    /// Lists a prefix at a version, in pages of one key.
    async fn list(&self, prefix: &str, version: Version) -> Result<Keys, ErrorCode> {
        let mut keys = Keys::new();
        let mut rest = Some(KeyRange::of_prefix(&prefix.into()));
        while let Some(range) = rest {
            let read = past_read(Epoch(1), version, RangeRead { range, limit: 1, reverse: false });
            let page = self.storage.ask(READ_RANGE_ROWS, &read).await?;
            keys.extend(page.rows.into_iter().map(|found| (found.key, found.row.value)));
            rest = page.rest;
        }
        Ok(keys)
    }

    async fn watch(&self, prefix: &str, after: Version) -> Result<Vec<Event>, ErrorCode> {
        let ranges = vec![KeyRange::of_prefix(&prefix.into())];
        let mut request = ChangesRequest {
            epoch: Epoch(1),
            ranges,
            after,
            read_version: self.last,
            wait_ms: 0,
            is_prompt: false,
        };
        let value = |row: Option<Row>| row.map(|row| row.value);

        let mut events = Vec::new();
        while request.after < self.last {
            let page = self.storage.ask(ROW_CHANGES, &request).await?;
            request.after = page.version;
            for change in page.changes {
                events.push((
                    change.version,
                    change.key,
                    value(change.row),
                    value(change.previous),
                ));
            }
        }
        Ok(events)
    }
}

/// Creates, overwrites, deletes and recreates small and large values, between three floods.
async fn flooded(format_level: u32) -> Tenants {
    let mut tenants = Tenants::start(format_level).await;
    tenants.write("constant", Some("constant"));
    for round in 0..3 {
        tenants.write("small", Some(&format!("small {round}")));
        tenants.write("large", Some(&round.to_string().repeat(1_000)));
        tenants.write("returning", (round != 1).then_some("back"));
        tenants.write(&format!("new {round}"), Some("new"));
        tenants.flood().await;
    }
    tenants.restart().await
}

#[tokio::test]
async fn a_quiet_tenant_keeps_its_exact_history_until_that_is_old() {
    let tenants = flooded(FORMAT_LEVEL).await;
    for (index, (version, keys)) in tenants.states.iter().enumerate() {
        assert_eq!(tenants.list("quiet/", *version).await.as_ref(), Ok(keys), "at {version}");
        let events = tenants.watch("quiet/", *version).await.unwrap();
        assert_eq!(events, tenants.events[index + 1..], "after {version}");
    }

    // A range with any of the loud tenant's keys lacks changes.
    let (first, _) = tenants.states[0];
    assert_eq!(tenants.list("loud/", first).await, Err(ErrorCode::TransactionTooOld));
    assert_eq!(tenants.watch("loud/", first).await, Err(ErrorCode::HistoryGone));

    tenants.assign(HistoryLimits { ms: 1, ..LIMITS }).await;
    let expired =
        async { while tenants.list("quiet/", first).await != Err(ErrorCode::TransactionTooOld) {} };
    tokio::time::timeout(PATIENCE, expired).await.unwrap();
    assert_eq!(tenants.watch("quiet/", first).await, Err(ErrorCode::HistoryGone));
}

/// Returns true if the synced rows of a storage's table have a value.
async fn has_value(disk: &SimulatedDisk, table: Table, value: &str) -> bool {
    let directory = Path::new("/data/storage-1");
    let copy = new_disk();
    copy.put_back(&disk.image(directory)).unwrap();
    let store = copy.open(&directory.join("store"), &TABLES).await.unwrap();
    let rows = store.scan(table, b"", None, Direction::Forward, usize::MAX).unwrap();
    rows.iter().any(|(_, bytes)| bytes.windows(value.len()).any(|part| part == value.as_bytes()))
}

#[tokio::test]
async fn a_replaced_value_outlasts_a_defragmentation_only_while_a_remnant_needs_it() {
    let tenants = flooded(FORMAT_LEVEL).await;
    let secret = "0".repeat(1_000);
    let (version, keys) = &tenants.states[2];
    tenants.storage.ask(DEFRAGMENT, &Nothing {}).await.unwrap();
    assert_eq!(tenants.list("quiet/", *version).await.as_ref(), Ok(keys));
    assert!(has_value(&tenants.disk, FILES, &secret).await);
    assert!(!has_value(&tenants.disk, META, &secret).await, "only a compaction would remove it");

    tenants.assign(HistoryLimits { ms: 1, ..LIMITS }).await;
    tenants.storage.status_when(|status| status.tags[1].history >= tenants.last).await;
    let expired = async { while tenants.list("quiet/", *version).await.is_ok() {} };
    tokio::time::timeout(PATIENCE, expired).await.unwrap();
    tenants.storage.ask(DEFRAGMENT, &Nothing {}).await.unwrap();
    assert!(!has_value(&tenants.disk, FILES, &secret).await);
}

#[tokio::test]
async fn nothing_outlasts_its_segment_while_a_rollback_is_possible() {
    let tenants = flooded(27).await;
    let (first, _) = tenants.states[0];
    assert_eq!(tenants.list("quiet/", first).await, Err(ErrorCode::TransactionTooOld));
}
