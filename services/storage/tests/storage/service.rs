//! The whole service, over HTTP on loopback, on a simulated disk, with faked logs.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use plinth_api::commit_proxy::{LogPeer, Peer};
use plinth_api::log::{Generation, KEEP, KEPT, KeepRequest};
use plinth_api::storage::{
    ASSIGN, Assignment, CopySource, HOLD, HistoryLimits, HoldRequest, Joining, KeyRowsRead,
    KeyRowsRequest, READ, READ_BATCH_KEYS, READ_KEY_ROWS, RangeContent, RangeRead,
    RangeRowsRequest, ReadAnswer, ReadRequest, SHARD_CONFIG, SIZE, STATUS, ShardConfig,
    ShardConfigQuery, SizeRequest, Status, TagAssignment,
};
use plinth_api::{Endpoint, ErrorCode, Nothing, Target};
use plinth_runtime::{Runtime, Scope, ScopeGuard};
use plinth_service::{Exit, Host, Peers, Secrets, Sender, Transport};
use plinth_storage::{Config, Limits};
use plinth_store::{Disk, DiskDelays, SimulatedDisk};
use plinth_system_config::{Recorded, decode_stored, keys};
use plinth_types::{
    ConfigVersion, Epoch, Incarnation, Key, KeyRange, Mutation, Pid, SYSTEM_SHARD, Tag,
    VERSIONS_SINCE, Value, Version,
};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::task::JoinHandle;

use crate::fixture::{Log, generation, options};

/// Ends a test that hangs. The mock log sends JSON, which takes seconds for large values in an unoptimised build.
pub(crate) const PATIENCE: Duration = Duration::from_secs(60);
pub(crate) const USER: Tag = Tag(1);

pub(crate) struct Running {
    pub(crate) pid: Pid,
    pub(crate) peers: Peers,
    pub(crate) exit: JoinHandle<Option<Exit>>,
    _end: ScopeGuard,
}

pub(crate) fn new_disk() -> SimulatedDisk {
    let delays = DiskDelays { open: Duration::ZERO..=Duration::ZERO, ..DiskDelays::default() };
    SimulatedDisk::new("node-1", Runtime::real().random(), delays, None)
}

pub(crate) async fn start(disk: &SimulatedDisk) -> Running {
    start_with(disk, Limits::default()).await
}

pub(crate) async fn start_with(disk: &SimulatedDisk, limits: Limits) -> Running {
    start_as("storage-1@node-1", disk, limits).await
}

pub(crate) async fn start_as(name: &str, disk: &SimulatedDisk, limits: Limits) -> Running {
    start_in(Runtime::real(), name, disk, limits).await
}

/// Returns the limits for a test with many megabytes in one entry. Unoptimised, the mock log's JSON for such an entry takes
/// seconds, and would be encoded again for each attempt that the storage's growing time limit cuts short.
pub(crate) const fn for_large_entries(limits: Limits) -> Limits {
    Limits { peer_timeout: PATIENCE, ..limits }
}

pub(crate) async fn start_in(
    runtime: Runtime,
    name: &str,
    disk: &SimulatedDisk,
    limits: Limits,
) -> Running {
    start_on(runtime, name, Arc::new(disk.clone()), limits).await
}

pub(crate) async fn start_on(
    runtime: Runtime,
    name: &str,
    disk: Arc<dyn Disk>,
    limits: Limits,
) -> Running {
    let (scope, end) = Scope::new();
    let host = Host::bind(runtime, options(name)).await.unwrap();
    let pid = host.context().pid().clone();
    let config = Config { directory: PathBuf::from("/data/storage-1"), foreman: None, limits };
    let exit = scope.spawn("storage", plinth_storage::serve(host, config, disk));
    let service = Some("director-1@node-1".parse().unwrap());
    let sender = Sender { service, secrets: Secrets::default() };
    let peers = Peers::new(Transport::new(Runtime::real(), scope.clone(), &sender));
    let running = Running { pid, peers, exit, _end: end };
    running.status_when(|_| true).await;
    running
}

/// Starts a storage at the newest format level, and gives it an assignment.
pub(crate) async fn start_assigned(
    disk: &SimulatedDisk,
    limits: Limits,
    assignment: &Assignment,
) -> Running {
    let storage = start_with(disk, limits).await;
    let mut recorded = recorded(assignment.epoch.0, 1);
    recorded.config.format_level = plinth_system_config::FORMAT_LEVEL;
    storage
        .ask(
            KEEP,
            &KeepRequest { epoch: assignment.epoch, director: assignment.director, recorded },
        )
        .await
        .unwrap();
    storage.ask(ASSIGN, assignment).await.unwrap();

    // Until a gateway reports that nothing is held, no history expires.
    let no_hold = HoldRequest { as_of: Version::ZERO, oldest: None, budget_bytes: 0 };
    storage.ask(HOLD, &no_hold).await.unwrap();
    storage
}

pub(crate) fn assignment(generation: Generation, logs: &[&Log]) -> Assignment {
    let below = KeyRange::new(Key::default(), Key::from_static(SYSTEM_SHARD));
    let peer = |log: &&Log| LogPeer {
        peer: Peer { service: "log-1@node-1".parse().unwrap(), pid: log.pid.clone() },
        tags: vec![Tag::SYSTEM, USER],
    };
    Assignment {
        epoch: generation.epoch,
        director: Incarnation(generation.epoch.0),
        generation,
        config_version: ConfigVersion(1),
        tags: vec![
            TagAssignment {
                tag: Tag::SYSTEM,
                ranges: vec![KeyRange::system_shard()],
                joining: None,
                origin: None,
                is_retired: false,
            },
            TagAssignment {
                tag: USER,
                // A tag without this row would be one of several shards.
                ranges: vec![below, KeyRange::single(&Key::from_static(VERSIONS_SINCE))],
                joining: None,
                origin: None,
                is_retired: false,
            },
        ],
        logs: logs.iter().map(peer).collect(),
        window_versions: 5_000_000,
        row_headers: true,
        loss_floor: None,
        majority: false,
        is_salvage: false,
        history: HistoryLimits { ms: 300_000, bytes: 1 << 30 },
    }
}

/// The same for a storage that joins both teams, with these sources.
pub(crate) fn joining(generation: Generation, logs: &[&Log], sources: &[CopySource]) -> Assignment {
    let mut assignment = assignment(generation, logs);
    for tag in &mut assignment.tags {
        tag.joining =
            Some(Joining { sources: sources.to_vec(), bytes_per_second: None, timeout_ms: None });
    }
    assignment
}

pub(crate) fn set(key: impl Into<Key>, value: &str) -> Vec<Mutation> {
    vec![Mutation::Set { key: key.into(), value: value.into() }]
}

pub(crate) fn read(epoch: u64, version: Version, keys: &[&str]) -> ReadRequest {
    let keys = keys.iter().map(|key| Key::from(*key)).collect();
    ReadRequest { epoch: Epoch(epoch), version, newest: false, keys, ranges: Vec::new() }
}

/// Returns a read of the history.
pub(crate) const fn past_read(epoch: Epoch, version: Version, read: RangeRead) -> RangeRowsRequest {
    let content = RangeContent::Rows { value_limit: u32::MAX };
    RangeRowsRequest { epoch, version, read, limit_bytes: 1 << 20, content, is_past: true }
}

/// The values as text, `-` for none.
pub(crate) fn values(answer: &ReadAnswer) -> Vec<String> {
    let text = |value: &Value| String::from_utf8(value.as_bytes().to_vec()).unwrap();
    answer.values.iter().map(|value| value.as_ref().map_or("-".to_owned(), text)).collect()
}

pub(crate) fn recorded(epoch: u64, config_version: u64) -> Recorded {
    let golden =
        include_bytes!("../../../../libs/system-config/tests/golden/recorded-level-1.json");
    let mut recorded: Recorded = decode_stored(golden).unwrap();
    recorded.config.epoch = Epoch(epoch);
    recorded.config.config_version = ConfigVersion(config_version);
    recorded
}

impl Running {
    pub(crate) async fn ask<Req: Serialize, Resp: DeserializeOwned>(
        &self,
        endpoint: Endpoint<Req, Resp>,
        request: &Req,
    ) -> Result<Resp, ErrorCode> {
        let answer =
            self.peers.call(&Target::from(&self.pid), &endpoint, request, None, PATIENCE).await;
        answer.map_err(|error| error.code().unwrap_or_else(|| panic!("{error}")))
    }

    pub(crate) async fn status_when(&self, condition: impl Fn(&Status) -> bool) -> Status {
        let reached = async {
            loop {
                match self.ask(STATUS, &Nothing {}).await {
                    Ok(status) if condition(&status) => return status,
                    Ok(_) | Err(ErrorCode::NotReady) => {
                        tokio::time::sleep(Duration::from_millis(1)).await
                    }
                    Err(code) => panic!("{code:?}"),
                }
            }
        };
        tokio::time::timeout(PATIENCE, reached).await.unwrap()
    }

    pub(crate) async fn shard_config(&self, version: Version) -> ShardConfig {
        let query = ShardConfigQuery { version: Some(version), wait_ms: 10_000 };
        self.ask(SHARD_CONFIG, &query).await.unwrap()
    }
}

#[tokio::test]
async fn an_epoch_and_the_next_after_a_loss_of_power() {
    let disk = new_disk();
    let first = generation(1, Version::ZERO);
    let log = Log::start("log-1@node-1", first).await;
    let storage = start(&disk).await;
    assert_eq!(
        storage.ask(READ, &read(1, Version(1), &["a"])).await.unwrap_err(),
        ErrorCode::NotReady
    );
    storage.ask(ASSIGN, &assignment(first, &[&log])).await.unwrap();

    let system = log.push(Tag::SYSTEM, set(keys::CONFIG, "config 1"));
    log.commit();
    let config = storage.shard_config(system).await;
    assert_eq!((config.version, config.epoch), (system, Epoch(1)));
    assert_eq!(config.config, Some("config 1".into()));

    let one = log.push(USER, set("a", "1"));
    let two = log.push(USER, set("a", "2"));
    log.commit();
    assert_eq!(values(&storage.ask(READ, &read(1, two, &["a", "b"])).await.unwrap()), ["2", "-"]);
    assert_eq!(values(&storage.ask(READ, &read(1, one, &["a"])).await.unwrap()), ["1"]);
    assert_eq!(values(&storage.ask(READ, &read(1, system, &["a"])).await.unwrap()), ["-"]);
    log.wait_for(|held| held.pops.iter().any(|pop| pop.tag == USER && pop.version == two)).await;
    assert_eq!(
        storage.ask(READ, &read(1, two.plus(1), &["a"])).await.unwrap_err(),
        ErrorCode::FutureVersion
    );
    assert_eq!(
        storage.ask(READ, &read(1, Version(7), &["a"])).await.unwrap_err(),
        ErrorCode::TransactionTooOld
    );
    assert_eq!(storage.ask(READ, &read(2, two, &["a"])).await.unwrap_err(), ErrorCode::NotReady);
    assert_eq!(storage.ask(READ, &read(0, two, &["a"])).await.unwrap_err(), ErrorCode::StaleEpoch);
    let foreign = RangeRead { range: KeyRange::all(), limit: 10, reverse: false };
    let foreign = ReadRequest { ranges: vec![foreign], ..read(1, two, &[]) };
    assert_eq!(storage.ask(READ, &foreign).await.unwrap_err(), ErrorCode::WrongShard);

    disk.power_loss(&*Runtime::real().random());
    drop(storage);
    let storage = start(&disk).await;
    let found = storage.shard_config(system).await;
    assert_eq!((found.config, found.epoch), (Some("config 1".into()), Epoch(1)));
    let stale = Assignment { epoch: Epoch(0), ..assignment(first, &[&log]) };
    assert_eq!(storage.ask(ASSIGN, &stale).await.unwrap_err(), ErrorCode::StaleEpoch);

    let second = generation(2, two);
    log.begin(second);
    storage.ask(ASSIGN, &assignment(second, &[&log])).await.unwrap();
    let three = log.push(USER, set("a", "3"));
    log.commit();
    assert_eq!(values(&storage.ask(READ, &read(2, three, &["a"])).await.unwrap()), ["3"]);
    let between = second.first_version.minus(1);
    assert_eq!(
        storage.ask(READ, &read(2, between, &["a"])).await.unwrap_err(),
        ErrorCode::TransactionTooOld
    );
    let durable = |status: &Status| status.tags.iter().all(|tag| tag.durable == three);
    let status = storage.status_when(durable).await;
    assert!(status.tags.iter().all(|tag| tag.durable_epoch == Epoch(2)));
}

#[tokio::test]
async fn each_read_of_a_batch_is_answered_as_if_it_were_alone() {
    let disk = new_disk();
    let first = generation(1, Version::ZERO);
    let log = Log::start("log-1@node-1", first).await;
    let storage = start(&disk).await;
    storage.ask(ASSIGN, &assignment(first, &[&log])).await.unwrap();
    let one = log.push(USER, set("a", "1"));
    let two = log.push(USER, set("a", "2"));
    log.commit();
    // It has arrived once a read of it is answered.
    storage.ask(READ, &read(1, two, &["a"])).await.unwrap();
    let part = |version, keys: &[&str]| {
        let keys = keys.iter().map(|key| Key::from(*key)).collect();
        KeyRowsRead { version, newest: false, keys, value_limit: u32::MAX }
    };
    let reads = vec![
        part(two, &["a", "b"]),
        part(two.plus(1), &["a"]),
        part(one, &["a"]),
        part(Version(7), &["a"]),
        part(two, &["\u{10ffff}"]),
        KeyRowsRead { newest: true, ..part(Version::ZERO, &["a"]) },
    ];
    let batch = KeyRowsRequest { epoch: Epoch(1), reads, is_patient: false };
    let answers = storage.ask(READ_KEY_ROWS, &batch).await.unwrap().reads;
    let told: Vec<_> = answers
        .iter()
        .map(|answer| match &answer.problem {
            Some(problem) => Err(problem.code),
            None => {
                Ok(answer.rows.iter().flatten().map(|row| row.value.as_bytes().to_vec()).collect())
            }
        })
        .collect();
    let value = |text: &str| Ok(vec![text.as_bytes().to_vec()]);
    let expected = [
        value("2"),
        Err(ErrorCode::FutureVersion),
        value("1"),
        Err(ErrorCode::TransactionTooOld),
        Ok(vec![]),
        value("2"),
    ];
    assert_eq!(told, expected);
    assert_eq!(answers[0].rows.len(), 2, "one that has no value, too");
    let many = vec!["a"; READ_BATCH_KEYS];
    let full = KeyRowsRequest { epoch: Epoch(1), reads: vec![part(two, &many)], is_patient: false };
    assert_eq!(storage.ask(READ_KEY_ROWS, &full).await.unwrap().reads[0].rows.len(), many.len());
    let over = KeyRowsRequest {
        epoch: Epoch(1),
        reads: vec![part(two, &many), part(two, &["a"])],
        is_patient: false,
    };
    assert_eq!(storage.ask(READ_KEY_ROWS, &over).await.unwrap_err(), ErrorCode::LimitExceeded);
    let stale =
        KeyRowsRequest { epoch: Epoch(0), reads: vec![part(two, &["a"])], is_patient: false };
    let answers = storage.ask(READ_KEY_ROWS, &stale).await.unwrap().reads;
    assert_eq!(answers[0].problem.as_ref().unwrap().code, ErrorCode::StaleEpoch);
}

/// A recovery waits until the system transaction is on disk, and must not wait for users' data.
#[tokio::test]
async fn nothing_is_pulled_before_the_system_transaction_is_durable() {
    let first = generation(1, Version::ZERO);
    let log = Log::start("log-1@node-1", first).await;
    log.push(Tag::SYSTEM, set(keys::CONFIG, "config 1"));
    let user = log.push(USER, set("a", "1"));
    let storage = start(&new_disk()).await;
    storage.ask(ASSIGN, &assignment(first, &[&log])).await.unwrap();
    let has = |tag: Tag, version: Version| {
        move |status: &Status| {
            status.tags.iter().any(|status| status.tag == tag && status.version >= version)
        }
    };
    // It is here, and not known to be committed yet.
    storage.status_when(has(Tag::SYSTEM, user)).await;
    assert!(!log.held.borrow().pulled.contains(&USER));
    log.commit();
    storage.status_when(has(USER, user)).await;
    assert_eq!(storage.shard_config(user).await.config, Some("config 1".into()));
}

#[tokio::test]
async fn a_range_is_counted_a_part_at_a_time() {
    let first = generation(1, Version::ZERO);
    let log = Log::start("log-1@node-1", first).await;
    let storage = start(&new_disk()).await;
    storage.ask(ASSIGN, &assignment(first, &[&log])).await.unwrap();
    let value = "x".repeat(99_999);
    let mut last = Version::ZERO;
    for key in b'a'..=b'z' {
        last = log.push(USER, set(char::from(key).to_string().as_str(), &value));
    }
    log.commit();
    storage
        .status_when(|it| it.tags.iter().any(|tag| tag.tag == USER && tag.version >= last))
        .await;
    let (mut range, mut total, mut parts) = (KeyRange::new("b".into(), "z".into()), 0, 0);
    loop {
        let request = SizeRequest { epoch: Epoch(1), range: range.clone() };
        let size = storage.ask(SIZE, &request).await.unwrap();
        assert_eq!(size.bytes, size.keys * 100_000);
        (total, parts) = (total + size.keys, parts + 1);
        let Some(next) = size.next else { break };
        range.from = next;
    }
    assert_eq!(total, 24);
    assert!(parts > 1, "others wait for it");
}

#[tokio::test]
async fn what_a_recovery_drops_is_dropped_here() {
    let disk = new_disk();
    let first = generation(1, Version::ZERO);
    let log = Log::start("log-1@node-1", first).await;
    let storage = start(&disk).await;
    storage.ask(ASSIGN, &assignment(first, &[&log])).await.unwrap();
    let kept = log.push(USER, set("a", "kept"));
    log.commit();
    let void = log.push(USER, set("a", "void"));
    assert_eq!(values(&storage.ask(READ, &read(1, void, &["a"])).await.unwrap()), ["void"]);

    let second = generation(2, kept);
    log.begin(second);
    storage.ask(ASSIGN, &assignment(second, &[&log])).await.unwrap();
    let new = log.push(USER, set("b", "new"));
    log.commit();
    assert_eq!(
        values(&storage.ask(READ, &read(2, new, &["a", "b"])).await.unwrap()),
        ["kept", "new"]
    );
    let other = Assignment { director: Incarnation(9), ..assignment(second, &[&log]) };
    assert_eq!(storage.ask(ASSIGN, &other).await.unwrap_err(), ErrorCode::Superseded);
    assert_eq!(
        storage.ask(ASSIGN, &assignment(first, &[&log])).await.unwrap_err(),
        ErrorCode::StaleEpoch
    );
}

/// The network may hold an order back for longer than the director waits for it.
#[tokio::test]
async fn an_assignment_of_an_earlier_configuration_of_the_epoch_undoes_nothing() {
    let first = generation(1, Version::ZERO);
    let log = Log::start("log-1@node-1", first).await;
    let storage = start(&new_disk()).await;
    let newer = Assignment { config_version: ConfigVersion(2), ..assignment(first, &[&log]) };
    storage.ask(ASSIGN, &newer).await.unwrap();
    let late = Assignment { tags: vec![], ..assignment(first, &[&log]) };
    assert_eq!(storage.ask(ASSIGN, &late).await.unwrap_err(), ErrorCode::InvalidRequest);
    let version = log.push(USER, set("a", "there"));
    log.commit();
    assert_eq!(values(&storage.ask(READ, &read(1, version, &["a"])).await.unwrap()), ["there"]);
    storage.ask(ASSIGN, &newer).await.unwrap();
}

/// It can have lost what it once had: its disk was put back to an earlier time, or lied.
#[tokio::test]
async fn a_member_that_lacks_what_the_logs_have_dropped_says_so() {
    let disk = new_disk();
    let first = generation(1, Version::ZERO);
    let log = Log::start("log-1@node-1", first).await;
    log.push(USER, set("a", "lost"));
    log.commit();
    log.drop_all();
    let storage = start(&disk).await;
    storage.ask(ASSIGN, &assignment(first, &[&log])).await.unwrap();
    let status = storage.status_when(|status| status.lacks.contains(&USER)).await;
    assert_eq!(status.epoch, Epoch(1));
    let last = log.push(USER, set("b", "there"));
    log.commit();
    assert_eq!(
        storage.ask(READ, &read(1, last, &["a"])).await.unwrap_err(),
        ErrorCode::FutureVersion
    );
}

/// Memory is bounded: a storage whose disk takes nothing pulls no more, and goes on by itself.
#[tokio::test]
async fn a_full_disk_holds_the_pullers_until_it_has_room() {
    let disk = new_disk();
    let first = generation(1, Version::ZERO);
    let log = Log::start("log-1@node-1", first).await;
    let limits = Limits { window_bytes: 10_000, ..Limits::default() };
    let storage = start_with(&disk, limits).await;
    storage.ask(ASSIGN, &assignment(first, &[&log])).await.unwrap();
    disk.set_full(true);
    let large = log.push(USER, set("large", &"x".repeat(20_000)));
    log.commit();
    storage.status_when(|status| status.tags[1].known_committed == large).await;
    let next = log.push(USER, set("next", "value"));
    log.commit();
    let asked = read(1, next, &["next"]);
    assert_eq!(storage.ask(READ, &asked).await.unwrap_err(), ErrorCode::FutureVersion);
    disk.set_full(false);
    storage.status_when(|status| status.tags[1].durable == next).await;
    assert_eq!(values(&storage.ask(READ, &asked).await.unwrap()), ["value"]);
}

/// A pull is small, and what its atomic operations make of large values is not.
#[tokio::test]
async fn what_a_pull_brings_is_applied_only_while_there_is_room() {
    let disk = new_disk();
    let first = generation(1, Version::ZERO);
    let log = Log::start("log-1@node-1", first).await;
    let storage = start_with(&disk, Limits { window_bytes: 10_000, ..Limits::default() }).await;
    disk.set_full(true);
    let versions = [0; 10].map(|_| log.push(USER, set("large", &"x".repeat(20_000))));
    log.commit();
    storage.ask(ASSIGN, &assignment(first, &[&log])).await.unwrap();
    let last = versions[9];
    let status = storage.status_when(|status| status.tags[1].known_committed == last).await;
    assert_eq!(status.tags[1].version, versions[0]);
    disk.set_full(false);
    storage.status_when(|status| status.tags[1].durable == last).await;
}

#[tokio::test]
async fn an_entry_that_takes_longer_than_the_time_limit_arrives() {
    let first = generation(1, Version::ZERO);
    let log = Log::start("log-1@node-1", first).await;
    let brief = Duration::from_millis(50);
    let limits =
        Limits { pull_wait: brief, peer_timeout: brief, read_wait: PATIENCE, ..Limits::default() };
    let storage = start_with(&new_disk(), limits).await;
    storage.ask(ASSIGN, &assignment(first, &[&log])).await.unwrap();

    log.held.send_modify(|held| held.transfer = 6 * brief);
    let version = log.push(USER, set("a", "1"));
    log.commit();
    assert_eq!(values(&storage.ask(READ, &read(1, version, &["a"])).await.unwrap()), ["1"]);
}

#[tokio::test]
async fn a_log_that_fails_is_left_for_the_next() {
    let disk = new_disk();
    let first = generation(1, Version::ZERO);
    let logs = [Log::start("log-1@node-1", first).await, Log::start("log-2@node-1", first).await];
    let storage = start(&disk).await;
    storage.ask(ASSIGN, &assignment(first, &[&logs[0], &logs[1]])).await.unwrap();
    for (broken, working) in [(0, 1), (1, 0)] {
        logs[working].held.send_modify(|held| held.broken = false);
        logs[broken].held.send_modify(|held| held.broken = true);
        for log in &logs {
            log.push(USER, set("a", &format!("{working}")));
            log.commit();
        }
        let version = logs[working].held.borrow().end;
        let answer = storage.ask(READ, &read(1, version, &["a"])).await.unwrap();
        assert_eq!(values(&answer), [format!("{working}")]);
    }
}

#[tokio::test]
async fn a_recovery_version_below_the_durable_state_is_refused() {
    let disk = new_disk();
    let first = generation(1, Version::ZERO);
    let log = Log::start("log-1@node-1", first).await;
    let storage = start(&disk).await;
    storage.ask(ASSIGN, &assignment(first, &[&log])).await.unwrap();
    let version = log.push(USER, set("a", "1"));
    log.commit();
    storage.status_when(|status| status.tags.iter().all(|tag| tag.durable == version)).await;
    let wrong = assignment(generation(2, version.minus(1)), &[&log]);
    assert_eq!(storage.ask(ASSIGN, &wrong).await.unwrap_err(), ErrorCode::PreconditionFailed);

    // The storage keeps running, and joins a recovery that keeps its commits.
    storage.ask(ASSIGN, &assignment(generation(3, version), &[&log])).await.unwrap();
}

#[tokio::test]
async fn a_kept_configuration_survives_and_is_never_replaced_by_an_older_one() {
    let disk = new_disk();
    let storage = start(&disk).await;
    assert_eq!(storage.ask(KEPT, &Nothing {}).await.unwrap().recorded, None);
    let request = |epoch, number| KeepRequest {
        epoch: Epoch(epoch),
        director: Incarnation(epoch),
        recorded: recorded(epoch, number),
    };
    storage.ask(KEEP, &request(3, 7)).await.unwrap();
    assert_eq!(storage.ask(KEEP, &request(3, 6)).await.unwrap_err(), ErrorCode::Superseded);
    assert_eq!(storage.ask(KEEP, &request(2, 9)).await.unwrap_err(), ErrorCode::StaleEpoch);
    storage.ask(KEEP, &request(3, 7)).await.unwrap();
    disk.power_loss(&*Runtime::real().random());
    drop(storage);
    let storage = start(&disk).await;
    assert_eq!(storage.ask(KEPT, &Nothing {}).await.unwrap().recorded, Some(recorded(3, 7)));
    assert_eq!(storage.ask(KEEP, &request(2, 9)).await.unwrap_err(), ErrorCode::StaleEpoch);
}

/// Nothing has come of the tags yet that could be made durable.
#[tokio::test]
async fn a_storage_knows_its_tags_from_the_first_kept_configuration_on() {
    let disk = new_disk();
    let first = generation(1, Version::ZERO);
    let log = Log::start("log-1@node-1", first).await;
    let storage = start(&disk).await;
    let tags = |status: &Status| status.tags.iter().map(|tag| tag.tag).collect::<Vec<_>>();
    assert_eq!(tags(&storage.status_when(|_| true).await), []);
    let assigned = assignment(first, &[&log]);
    storage.ask(ASSIGN, &assigned).await.unwrap();
    let (epoch, director) = (Epoch(1), assigned.director);
    let request = KeepRequest { epoch, director, recorded: recorded(1, 1) };
    storage.ask(KEEP, &request).await.unwrap();
    disk.power_loss(&*Runtime::real().random());
    drop(storage);
    let storage = start(&disk).await;
    let wanted: Vec<Tag> = assigned.tags.iter().map(|tag| tag.tag).collect();
    assert_eq!(tags(&storage.status_when(|_| true).await), wanted);

    // And it begins where they begin.
    let second = generation(2, Version::ZERO);
    log.begin(second);
    storage.ask(ASSIGN, &assignment(second, &[&log])).await.unwrap();
    let version = log.push(USER, set("a", "1"));
    log.commit();
    let answer = storage.ask(READ, &read(2, version, &["a"])).await.unwrap();
    assert_eq!(values(&answer), ["1"]);
}

#[tokio::test]
async fn a_kept_configuration_that_cannot_be_read_is_said_and_healed_by_the_next() {
    let disk = new_disk();
    let storage = start(&disk).await;
    let request = |epoch, number| KeepRequest {
        epoch: Epoch(epoch),
        director: Incarnation(epoch),
        recorded: recorded(epoch, number),
    };
    storage.ask(KEEP, &request(3, 7)).await.unwrap();
    disk.power_loss(&*Runtime::real().random());
    drop(storage);
    let store = PathBuf::from("/data/storage-1/store");
    assert!(disk.corrupt_row(&store, plinth_storage::format::records::META, b"config"));
    let storage = start(&disk).await;
    assert_eq!(storage.ask(KEPT, &Nothing {}).await.unwrap_err(), ErrorCode::Damaged);
    storage.ask(KEEP, &request(4, 8)).await.unwrap();
    assert_eq!(storage.ask(KEPT, &Nothing {}).await.unwrap().recorded, Some(recorded(4, 8)));
    disk.power_loss(&*Runtime::real().random());
    drop(storage);
    let storage = start(&disk).await;
    assert_eq!(storage.ask(KEPT, &Nothing {}).await.unwrap().recorded, Some(recorded(4, 8)));
}
