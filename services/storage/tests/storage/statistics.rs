//! Size estimates.

use std::time::Duration;

use plinth_api::check::{ESTIMATE, EstimateRequest};
use plinth_api::storage::ASSIGN;
use plinth_store::DiskDelays;
use plinth_types::{Epoch, KeyRange, Mutation, Version};

use crate::fixture::{Log, generation};
use crate::service::{USER, assignment, new_disk, set, start};

#[tokio::test]
async fn much_data_is_estimated_from_a_sample_that_follows_writes_and_little_is_counted() {
    let first = generation(1, Version::ZERO);
    let log = Log::start("log-1@node-1", first).await;
    let storage = start(&new_disk()).await;
    storage.ask(ASSIGN, &assignment(first, &[&log])).await.unwrap();
    let estimate_after = async |mutations: Vec<Mutation>| {
        let version = log.push(USER, mutations);
        log.commit();
        storage.status_when(|status| status.tags[1].durable == version).await;
        let request = EstimateRequest { epoch: Epoch(1), ranges: vec![KeyRange::user_keys()] };
        let estimate = storage.ask(ESTIMATE, &request).await.unwrap();
        (estimate.size.keys, estimate.size.bytes, estimate.counted)
    };
    let value = "x".repeat(99_998);
    let write = |keys: std::ops::Range<u32>| {
        keys.flat_map(|key| set(key.to_string().as_str(), &value)).collect()
    };
    assert_eq!(estimate_after(write(10..55)).await, (45, 4_500_000, false));
    assert_eq!(estimate_after(write(50..60)).await, (50, 5_000_000, false));
    let clear = Mutation::ClearRange(KeyRange::new("12".into(), "60".into()));
    assert_eq!(estimate_after(vec![clear]).await, (2, 200_000, true));
}

#[tokio::test]
async fn a_sample_that_begins_during_a_flush_includes_its_keys() {
    let first = generation(1, Version::ZERO);
    let log = Log::start("log-1@node-1", first).await;
    let disk = new_disk();
    let storage = start(&disk).await;
    storage.ask(ASSIGN, &assignment(first, &[&log])).await.unwrap();
    let value = "x".repeat(99_998);
    let commit = |keys: std::ops::Range<u32>| {
        let version =
            log.push(USER, keys.flat_map(|key| set(key.to_string().as_str(), &value)).collect());
        log.commit();
        version
    };
    let request = EstimateRequest { epoch: Epoch(1), ranges: vec![KeyRange::user_keys()] };

    // These keys are too many to count, so an estimate needs the sample.
    let version = commit(10..55);
    storage.status_when(|status| status.tags[1].durable == version).await;

    // No status shows a flush in flight, but this one lasts from well before the request until well after it.
    let sync = Duration::from_secs(2);
    disk.set_delays(DiskDelays { sync: sync..=sync, ..DiskDelays::none() });
    let version = commit(55..75);
    tokio::time::sleep(sync / 2).await;
    let _ = storage.ask(ESTIMATE, &request).await;

    storage.status_when(|status| status.tags[1].durable == version).await;
    let estimate = storage.ask(ESTIMATE, &request).await.unwrap();
    assert_eq!((estimate.size.keys, estimate.counted), (65, false));
}
