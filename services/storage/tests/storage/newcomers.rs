//! Newcomers that take a copy, over HTTP.

use std::sync::Arc;
use std::time::Duration;

use plinth_api::commit_proxy::Peer;
use plinth_api::log::{Generation, KEEP, KeepRequest};
use plinth_api::storage::{
    ASSIGN, Assignment, ChangesRequest, CopySource, PACKED_PAGE, PageRequest, READ, ROW_CHANGES,
    STATUS, Status, TagStatus,
};
use plinth_api::{ErrorCode, Nothing};
use plinth_runtime::{Faults, Runtime};
use plinth_storage::Limits;
use plinth_storage::shard::copy::StoredPage;
use plinth_store::SimulatedDisk;
use plinth_system_config::{FORMAT_LEVEL, keys};
use plinth_types::{
    ConfigVersion, Epoch, Incarnation, Key, KeyRange, Mutation, SYSTEM_SHARD, StoreId, Tag, Version,
};
use tokio::sync::Notify;

use crate::fixture::{Log, Marks, generation};
use crate::service::{
    Running, USER, assignment, joining, new_disk, read, recorded, set, start, start_as,
    start_assigned, start_in, values,
};

impl Running {
    pub(crate) async fn source(&self) -> CopySource {
        let store = self.ask(STATUS, &Nothing {}).await.unwrap().store;
        let service = "storage-1@node-1".parse().unwrap();
        CopySource { store, peer: Peer { service, pid: self.pid.clone() } }
    }

    pub(crate) async fn whole_when(&self) -> Status {
        let is_whole = |status: &Status| {
            status.tags.len() == 2 && status.tags.iter().all(|tag| tag.copying.is_none())
        };
        self.status_when(is_whole).await
    }
}

/// A member with `keys` keys on disk, of which its log has nothing any more.
async fn member(log: &Log, disk: &SimulatedDisk, generation: Generation, keys: u32) -> Running {
    let storage = start(disk).await;
    storage.ask(ASSIGN, &assignment(generation, &[log])).await.unwrap();
    log.push(Tag::SYSTEM, set(keys::CONFIG, "config 1"));
    for key in 0..keys {
        log.push(USER, set(format!("key {key:04}").as_str(), &"x".repeat(100)));
    }
    let last = log.push(USER, vec![Mutation::Clear { key: "key 0000".into() }]);
    log.commit();
    storage.status_when(|status| status.tags.iter().all(|tag| tag.durable == last)).await;
    log.drop_all();
    storage
}

#[tokio::test]
async fn a_newcomer_takes_a_copy_in_pages_and_follows_the_logs_from_there() {
    let disks = [new_disk(), new_disk()];
    let first = generation(1, Version::ZERO);
    let log = Log::start("log-1@node-1", first).await;
    let source = member(&log, &disks[0], first, 500).await;
    let limits = Limits { page_bytes: 1_000, ..Limits::default() };
    let newcomer = start_as("storage-1@node-2", &disks[1], limits).await;
    let sources = [source.source().await];
    newcomer.ask(ASSIGN, &joining(first, &[&log], &sources)).await.unwrap();
    // Meanwhile it goes on.
    for key in 0..50 {
        log.push(USER, set(format!("key {key:04}").as_str(), "changed"));
    }
    let last = log.push(USER, set("key 0499", "last"));
    log.commit();
    newcomer.whole_when().await;
    newcomer.status_when(|status| status.tags[1].version >= last).await;
    let asked = ["key 0000", "key 0049", "key 0050", "key 0499"];
    // It is no member yet.
    let refused = newcomer.ask(READ, &read(1, last, &asked)).await.unwrap_err();
    assert_eq!(refused, ErrorCode::WrongShard);
    newcomer.ask(ASSIGN, &assignment(first, &[&log])).await.unwrap();
    for storage in [&source, &newcomer] {
        let answer = storage.ask(READ, &read(1, last, &asked)).await.unwrap();
        assert_eq!(values(&answer), ["changed", "changed", &"x".repeat(100), "last"]);
        let config = storage.shard_config(last).await;
        assert_eq!(config.config, Some("config 1".into()));
    }
    // It survives what a member survives.
    disks[1].power_loss(&*Runtime::real().random());
    drop(newcomer);
    let newcomer = start_as("storage-1@node-2", &disks[1], limits).await;
    newcomer.ask(ASSIGN, &assignment(first, &[&log])).await.unwrap();
    let next = log.push(USER, set("next", "1"));
    log.commit();
    let answer = newcomer.ask(READ, &read(1, next, &["next", "key 0499"])).await.unwrap();
    assert_eq!(values(&answer), ["1", "last"]);
}

#[tokio::test]
async fn a_copy_that_is_broken_off_goes_on_from_another_member_and_is_no_member_before() {
    let disks = [new_disk(), new_disk(), new_disk()];
    let first = generation(1, Version::ZERO);
    let log = Log::start("log-1@node-1", first).await;
    let one = member(&log, &disks[0], first, 300).await;
    let limits = Limits { page_bytes: 1_000, ..Limits::default() };
    let newcomer = start_as("storage-1@node-2", &disks[1], limits).await;
    // Its second page is as of a version that the source does not get: the source ends before.
    newcomer.ask(ASSIGN, &joining(first, &[&log], &[one.source().await])).await.unwrap();
    newcomer.status_when(|status| status.tags.iter().any(|tag| tag.copying.is_some())).await;
    drop(one);
    disks[1].power_loss(&*Runtime::real().random());
    drop(newcomer);

    let newcomer = start_as("storage-1@node-2", &disks[1], limits).await;
    let status = newcomer.status_when(|_| true).await;
    if status.tags.iter().any(|tag| tag.copying.is_some()) {
        // A director that takes it for a member is told better.
        newcomer.ask(ASSIGN, &assignment(first, &[&log])).await.unwrap();
        let incomplete = status.tags.iter().filter(|it| it.copying.is_some()).map(|it| it.tag);
        let lacks = newcomer.status_when(|_| true).await.lacks;
        assert!(lacks.is_superset(&incomplete.collect()), "{lacks:?}");
    }
    // The system's keys may be whole already.
    let is_half = |tag: &TagStatus| tag.tag == Tag::SYSTEM && tag.copying.is_some();
    if status.tags.iter().any(is_half) {
        assert_eq!(newcomer.shard_config(Version::ZERO).await.config, None);
    }
    let other = start(&disks[0]).await;
    other.ask(ASSIGN, &assignment(first, &[&log])).await.unwrap();
    // One that does not run any more, and one that does.
    let gone = CopySource { store: StoreId(77), ..other.source().await };
    let sources = [gone, other.source().await];
    newcomer.ask(ASSIGN, &joining(first, &[&log], &sources)).await.unwrap();
    newcomer.whole_when().await;
    newcomer.ask(ASSIGN, &assignment(first, &[&log])).await.unwrap();
    let last = log.push(USER, set("last", "1"));
    log.commit();
    let answer = newcomer.ask(READ, &read(1, last, &["key 0000", "key 0001", "key 0299"])).await;
    let x = "x".repeat(100);
    assert_eq!(values(&answer.unwrap()), ["-", &x, &x]);
}

#[tokio::test]
async fn a_newcomer_begins_again_where_the_logs_have_dropped_what_it_lacks() {
    let disks = [new_disk(), new_disk()];
    let first = generation(1, Version::ZERO);
    let log = Log::start("log-1@node-1", first).await;
    let source = member(&log, &disks[0], first, 10).await;
    let newcomer = start_as("storage-1@node-2", &disks[1], Limits::default()).await;
    let sources = [source.source().await];
    newcomer.ask(ASSIGN, &joining(first, &[&log], &sources)).await.unwrap();
    newcomer.whole_when().await;
    // For a while nobody counts it, and it does not run.
    drop(newcomer);
    log.push(USER, vec![Mutation::ClearRange(KeyRange::new("key 0003".into(), "key 0005".into()))]);
    let last = log.push(USER, set("key 0005", "changed"));
    log.commit();
    source.status_when(|status| status.tags.iter().all(|tag| tag.durable == last)).await;
    log.drop_all();

    let marks = Arc::new(Marks::default());
    let runtime = Runtime::real().with_faults(Arc::clone(&marks) as Arc<dyn Faults>);
    let limits = Limits { retry_delay: Duration::from_millis(1), ..Limits::default() };
    let newcomer = start_in(runtime, "storage-1@node-2", &disks[1], limits).await;
    newcomer.ask(ASSIGN, &joining(first, &[&log], &sources)).await.unwrap();
    let is_at = |version| {
        let is_there = move |tag: &plinth_api::storage::TagStatus| {
            tag.copying.is_none() && tag.durable >= version
        };
        move |status: &Status| status.tags.len() == 2 && status.tags.iter().all(is_there)
    };
    newcomer.status_when(is_at(last)).await;
    // Each tag was begun again once. The task that pulled what is dropped has ended, and does not have it begun
    // anew while it follows the logs.
    assert_eq!(marks.of("storage.copy_again"), 2);
    for round in 0..20 {
        let version = log.push(USER, set("round", &round.to_string()));
        log.commit();
        newcomer.status_when(is_at(version)).await;
    }
    assert_eq!(marks.of("storage.copy_again"), 2);
    newcomer.ask(ASSIGN, &assignment(first, &[&log])).await.unwrap();
    let next = log.push(USER, set("next", "1"));
    log.commit();
    let asked = ["key 0002", "key 0003", "key 0004", "key 0005", "key 0006"];
    let answer = newcomer.ask(READ, &read(1, next, &asked)).await.unwrap();
    let x = "x".repeat(100);
    assert_eq!(values(&answer), [&x, "-", "-", "changed", &x]);
}

#[tokio::test]
async fn a_page_is_served_only_for_this_directory_and_this_epoch() {
    let disk = new_disk();
    let first = generation(1, Version::ZERO);
    let log = Log::start("log-1@node-1", first).await;
    let storage = member(&log, &disk, first, 3).await;
    let source = storage.source().await.store;
    let below = KeyRange::new(Key::default(), Key::from_static(SYSTEM_SHARD));
    let good = PageRequest {
        epoch: Epoch(1),
        source,
        newcomer: StoreId(5),
        tag: USER,
        range: below,
        at_least: Version::ZERO,
        limit_bytes: 1,
        with_versions: true,
        with_rows: false,
        wait_ms: 0,
    };
    let packed = storage.ask(PACKED_PAGE, &good).await.unwrap();
    let page = StoredPage::unpack(&packed.record.0).unwrap().header;
    assert_eq!(page.range.to, Some("key 0001\0".into()));
    for (bad, code) in [
        (PageRequest { source: StoreId(6), ..good.clone() }, ErrorCode::WrongShard),
        (PageRequest { tag: Tag(7), ..good.clone() }, ErrorCode::WrongShard),
        (PageRequest { range: KeyRange::all(), ..good.clone() }, ErrorCode::WrongShard),
        (PageRequest { epoch: Epoch(2), ..good.clone() }, ErrorCode::NotReady),
        (PageRequest { epoch: Epoch(0), ..good.clone() }, ErrorCode::StaleEpoch),
        (
            PageRequest { at_least: page.position.version.plus(1_000), ..good.clone() },
            ErrorCode::FutureVersion,
        ),
    ] {
        assert_eq!(storage.ask(PACKED_PAGE, &bad).await.unwrap_err(), code, "{bad:?}");
    }
}

#[tokio::test]
async fn a_member_that_leaves_and_returns_is_not_whole_before_it_has_copied_again() {
    for restarts in [false, true] {
        let (first, disk) = (generation(1, Version::ZERO), new_disk());
        let log = Log::start("log-1@node-1", first).await;
        let mut storage = member(&log, &disk, first, 10).await;
        if restarts {
            disk.power_loss(&*Runtime::real().random());
            drop(storage);
            storage = start(&disk).await;
        }
        let mut without = assignment(first, &[&log]);
        without.tags.retain(|it| it.tag != USER);
        storage.ask(ASSIGN, &without).await.unwrap();
        // This source has no assignment, so it gives no page.
        let source = start_as("storage-1@node-2", &new_disk(), Limits::default()).await;
        storage.ask(ASSIGN, &joining(first, &[&log], &[source.source().await])).await.unwrap();
        assert!(storage.ask(STATUS, &Nothing {}).await.unwrap().tags[1].copying.is_some());
    }
}

/// Returns the assignment of a configuration in which the storage has only the system tag.
fn without_user_tag(log: &Log, generation: Generation, config_version: u64) -> Assignment {
    let mut assignment = assignment(generation, &[log]);
    assignment.tags.retain(|it| it.tag != USER);
    Assignment { config_version: ConfigVersion(config_version), ..assignment }
}

/// Returns the assignment of a configuration in which the storage joins the team of the users' tag.
fn rejoining(
    log: &Log,
    generation: Generation,
    config_version: u64,
    sources: &[CopySource],
) -> Assignment {
    let mut assignment = joining(generation, &[log], sources);
    assignment.tags[0].joining = None;
    Assignment { config_version: ConfigVersion(config_version), ..assignment }
}

/// A layout that was rebuilt from the workers' data does this.
#[tokio::test]
async fn a_release_ends_for_good_if_the_storage_becomes_a_member_without_a_copy() {
    let (first, disk) = (generation(1, Version::ZERO), new_disk());
    let log = Log::start("log-1@node-1", first).await;
    let storage = member(&log, &disk, first, 10).await;

    let again = Assignment { config_version: ConfigVersion(3), ..assignment(first, &[&log]) };
    for (version, assigned) in [(2, without_user_tag(&log, first, 2)), (3, again)] {
        storage.ask(ASSIGN, &assigned).await.unwrap();
        let recorded = recorded(1, version);
        let keep = KeepRequest { epoch: Epoch(1), director: Incarnation(1), recorded };
        storage.ask(KEEP, &keep).await.unwrap();
    }

    disk.power_loss(&*Runtime::real().random());
    drop(storage);
    let storage = start(&disk).await;
    assert_eq!(storage.status_when(|_| true).await.released, [].into());
}

#[tokio::test]
async fn a_release_is_reported_and_survives_restarts_until_a_new_copy_begins() {
    let (first, disks) = (generation(1, Version::ZERO), [new_disk(), new_disk()]);
    let log = Log::start("log-1@node-1", first).await;
    let mut storage = member(&log, &disks[0], first, 10).await;
    let other = start_as("storage-1@node-2", &disks[1], Limits::default()).await;
    other.ask(ASSIGN, &joining(first, &[&log], &[storage.source().await])).await.unwrap();
    other.whole_when().await;
    other.ask(ASSIGN, &assignment(first, &[&log])).await.unwrap();

    storage.ask(ASSIGN, &without_user_tag(&log, first, 2)).await.unwrap();
    let keep = KeepRequest { epoch: Epoch(1), director: Incarnation(1), recorded: recorded(1, 2) };
    storage.ask(KEEP, &keep).await.unwrap();
    let status = storage.status_when(|_| true).await;
    assert_eq!((status.config_version, status.released), (Some(ConfigVersion(2)), [USER].into()));
    assert!(status.tags[1].copying.is_some(), "an earlier director would take it for a new copy");

    // Without a source no page arrives, so the earlier copy is still on disk at the second restart.
    for (sources, is_whole) in [(vec![], false), (vec![other.source().await], true)] {
        disks[0].power_loss(&*Runtime::real().random());
        drop(storage);
        storage = start(&disks[0]).await;
        assert_eq!(storage.status_when(|_| true).await.released, [USER].into());
        storage.ask(ASSIGN, &rejoining(&log, first, 3, &sources)).await.unwrap();
        let status = storage.status_when(|it| it.tags[1].copying.is_none() == is_whole).await;
        assert_eq!((status.config_version, status.released), (Some(ConfigVersion(3)), [].into()));
    }

    // The director may have accepted the new copy, so a restart must not discard it.
    disks[0].power_loss(&*Runtime::real().random());
    drop(storage);
    let storage = start(&disks[0]).await;
    storage.ask(ASSIGN, &rejoining(&log, first, 3, &[])).await.unwrap();
    assert_eq!(storage.status_when(|_| true).await.tags[1].copying, None);
}

/// The logs refuse a member that has just left its team, until it receives the assignment that says so.
#[tokio::test]
async fn a_member_asks_the_logs_again_before_it_reports_a_loss() {
    let (first, disk) = (generation(1, Version::ZERO), new_disk());
    let log = Log::start("log-1@node-1", first).await;
    log.push(USER, set("a", "lost"));
    log.commit();
    log.drop_all();

    let limits = Limits { retry_delay: Duration::from_millis(500), ..Limits::default() };
    let storage = start_as("storage-1@node-1", &disk, limits).await;
    storage.ask(ASSIGN, &assignment(first, &[&log])).await.unwrap();
    let status = storage.status_when(|status| !status.lacks.is_empty()).await;

    let mut pulls = 0;
    log.wait_for(|held| {
        pulls = held.pulls;
        true
    })
    .await;
    assert!(pulls > status.tags.len(), "{pulls} pulls");
}

#[tokio::test]
async fn a_member_with_an_incomplete_copy_reports_it_and_serves_its_other_tags() {
    let (first, disk) = (generation(1, Version::ZERO), new_disk());
    let log = Log::start("log-1@node-1", first).await;
    let storage = member(&log, &disk, first, 10).await;
    storage.ask(ASSIGN, &without_user_tag(&log, first, 1)).await.unwrap();
    storage.ask(ASSIGN, &rejoining(&log, first, 1, &[])).await.unwrap();
    storage.ask(ASSIGN, &assignment(first, &[&log])).await.unwrap();
    assert_eq!(storage.status_when(|_| true).await.lacks, [USER].into());
    let last = log.push(Tag::SYSTEM, set(keys::CONFIG, "config 2"));
    log.commit();
    assert_eq!(storage.shard_config(last).await.config, Some("config 2".into()));
    let refused = storage.ask(READ, &read(1, last, &["key 0001"])).await.unwrap_err();
    assert_eq!(refused, ErrorCode::WrongShard);
}

#[tokio::test]
async fn the_history_of_a_new_copy_reaches_back_to_the_last_change() {
    let (first, disks) = (generation(1, Version::ZERO), [new_disk(), new_disk()]);
    let log = Log::start("log-1@node-1", first).await;
    let source = member(&log, &disks[0], first, 30).await;
    let changed = source.status_when(|_| true).await.tags[1].durable;
    let later = log.push(Tag::SYSTEM, set(keys::CONFIG, "config 2"));
    log.commit();
    source.status_when(|status| status.tags[1].durable == later).await;

    let limits = Limits { page_bytes: 1_000, ..Limits::default() };
    let newcomer = start_as("storage-1@node-2", &disks[1], limits).await;
    newcomer.ask(ASSIGN, &joining(first, &[&log], &[source.source().await])).await.unwrap();
    assert_eq!(newcomer.whole_when().await.tags[1].history, changed);
    newcomer.ask(ASSIGN, &assignment(first, &[&log])).await.unwrap();
    let next = log.push(USER, set("next", "1"));
    log.commit();
    newcomer.status_when(|status| status.tags[1].durable == next).await;
    let after = |after| ChangesRequest {
        epoch: Epoch(1),
        ranges: vec![KeyRange::user_keys()],
        after,
        read_version: next,
        wait_ms: 0,
        is_prompt: false,
    };
    let changes = newcomer.ask(ROW_CHANGES, &after(changed)).await.unwrap().changes;
    assert_eq!(changes.iter().map(|it| it.version).collect::<Vec<_>>(), [next]);
    assert_eq!(
        newcomer.ask(ROW_CHANGES, &after(changed.minus(1))).await,
        Err(ErrorCode::HistoryGone)
    );
}

/// Stops each group of pages after its rows are durable, and before the copy counts them.
#[derive(Default)]
struct InterruptedGroups(Notify);

impl Faults for InterruptedGroups {
    fn fires(&self, point: &'static str) -> bool {
        let fires = point == "storage.interrupted_group";
        if fires {
            self.0.notify_one();
        }
        fires
    }

    fn passed(&self, _mark: &dyn std::fmt::Display) {}
}

#[tokio::test]
async fn a_resumed_copy_drops_the_rows_that_it_had_not_counted() {
    let (first, disk) = (generation(1, Version::ZERO), new_disk());
    let log = Log::start("log-1@node-1", first).await;
    let source = member(&log, &new_disk(), first, 100).await;
    let joining = joining(first, &[&log], &[source.source().await]);

    let faults = Arc::new(InterruptedGroups::default());
    let runtime = Runtime::real().with_faults(Arc::clone(&faults) as Arc<dyn Faults>);
    let limits =
        Limits { page_bytes: 1_000, retry_delay: Duration::from_millis(300), ..Limits::default() };
    let newcomer = start_in(runtime, "storage-1@node-1", &disk, limits).await;
    let mut recorded = recorded(1, 1);
    recorded.config.format_level = FORMAT_LEVEL;
    newcomer
        .ask(KEEP, &KeepRequest { epoch: Epoch(1), director: joining.director, recorded })
        .await
        .unwrap();
    newcomer.ask(ASSIGN, &joining).await.unwrap();
    tokio::time::timeout(Duration::from_secs(10), faults.0.notified()).await.unwrap();
    disk.power_loss(&*Runtime::real().random());
    drop(newcomer);

    // The remaining pages reflect this deletion, so the newcomer does not apply it to their keys.
    let cleared = log.push(
        USER,
        vec![Mutation::ClearRange(KeyRange::new("key 0002".into(), "key 0099".into()))],
    );
    log.commit();
    source.status_when(|status| status.tags[1].durable == cleared).await;
    let newcomer = start_assigned(&disk, limits, &joining).await;
    newcomer.whole_when().await;
    newcomer.ask(ASSIGN, &assignment(first, &[&log])).await.unwrap();

    let mut request = read(1, cleared, &[]);
    request.keys = (0..100).map(|it| format!("key {it:04}").as_str().into()).collect();
    let values = newcomer.ask(READ, &request).await.unwrap().values;
    assert_eq!((0..100).filter(|it| values[*it].is_some()).collect::<Vec<_>>(), [1, 99]);
}
