//! Size estimates.

use plinth_api::check::{ESTIMATE, EstimateRequest};
use plinth_api::storage::ASSIGN;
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
