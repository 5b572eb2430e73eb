//! Storages that return after their shard was split.

use plinth_api::ErrorCode;
use plinth_api::log::{KEEP, KeepRequest};
use plinth_api::storage::{
    ASSIGN, ChangesRequest, READ, READ_RANGE_ROWS, ROW_CHANGES, RangeRead, TagAssignment,
};
use plinth_runtime::Runtime;
use plinth_system_config::{FORMAT_LEVEL, TagOrigin, keys};
use plinth_types::{Incarnation, Key, KeyRange, Tag, Version};

use crate::fixture::{Log, generation};
use crate::service::{USER, assignment, new_disk, past_read, read, recorded, set, start, values};

/// While the storage is away, its shard is split at `m` and the lower half is abandoned. The storage must still apply the
/// parent to its end for the sake of the upper half.
#[tokio::test]
async fn a_parents_mutations_do_not_reach_the_successor_of_an_abandoned_child() {
    let (first, disk) = (generation(1, Version::ZERO), new_disk());
    let log = Log::start("log-1@node-1", first).await;
    let storage = start(&disk).await;
    storage.ask(ASSIGN, &assignment(first, &[&log])).await.unwrap();
    log.push(Tag::SYSTEM, set(keys::CONFIG, "config 1"));
    let flushed = log.push(USER, set("a", "flushed"));
    log.commit();
    storage.status_when(|status| status.tags.iter().all(|tag| tag.durable == flushed)).await;
    disk.power_loss(&*Runtime::real().random());
    drop(storage);
    log.push(USER, set("b", "missed"));
    let second = generation(2, log.push(USER, set("z", "missed")));
    log.commit();
    log.begin(second);

    let origin = |tag, parents| TagOrigin {
        tag,
        parents,
        epoch: second.epoch,
        recovery_version: second.recovery_version,
        first_version: second.first_version,
    };
    let (upper, successor) = (origin(Tag(3), vec![USER]), origin(Tag(4), vec![]));
    let mut told = assignment(second, &[&log]);
    let mut upper_ranges = told.tags[1].ranges.clone();
    upper_ranges[0].from = "m".into();
    told.tags[1].is_retired = true;
    let lower_ranges = vec![KeyRange::new(Key::default(), "m".into())];
    for (origin, ranges) in [(&upper, upper_ranges), (&successor, lower_ranges)] {
        let child = TagAssignment::new(origin.tag, ranges);
        told.tags.push(TagAssignment { origin: Some(origin.clone()), ..child });
        told.logs[0].tags.push(origin.tag);
    }
    let mut recorded = recorded(2, 1);
    recorded.config.format_level = FORMAT_LEVEL;
    recorded.config.sharding.origins = vec![upper, successor];

    let storage = start(&disk).await;
    let keep = KeepRequest { epoch: second.epoch, director: Incarnation(2), recorded };
    storage.ask(KEEP, &keep).await.unwrap();
    storage.ask(ASSIGN, &told).await.unwrap();
    log.push(Tag::SYSTEM, set(keys::CONFIG, "config 2"));
    let last = log.push(Tag(4), set("c", "new"));
    log.commit();
    storage.status_when(|status| status.tags.iter().map(|it| it.tag.0).eq([0, 3, 4])).await;
    let lower = storage.ask(READ, &read(2, last, &["a", "b", "c"])).await.unwrap();
    assert_eq!(values(&lower), ["-", "-", "new"]);
    assert_eq!(values(&storage.ask(READ, &read(2, last, &["z"])).await.unwrap()), ["missed"]);

    // The lost keys existed at the recovery version, which a client may have got for its last write.
    let range = KeyRange::new(Key::default(), "m".into());
    let read = RangeRead { range: range.clone(), limit: 10, reverse: false };
    let past = past_read(second.epoch, second.recovery_version, read);
    assert_eq!(
        storage.ask(READ_RANGE_ROWS, &past).await.unwrap_err(),
        ErrorCode::TransactionTooOld
    );
    let feed = ChangesRequest {
        epoch: second.epoch,
        ranges: vec![range],
        after: second.recovery_version,
        read_version: last,
        wait_ms: 0,
        is_prompt: false,
    };
    assert_eq!(storage.ask(ROW_CHANGES, &feed).await.unwrap_err(), ErrorCode::HistoryGone);
}
