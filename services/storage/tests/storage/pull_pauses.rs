//! A storage that nobody reads pauses between pulls, and no read waits for that.

use std::time::Duration;

use plinth_api::storage::{ASSIGN, READ};
use plinth_storage::Limits;
use plinth_system_config::keys;
use plinth_types::{Tag, Version};

use crate::fixture::{Log, generation};
use crate::service::{USER, assignment, new_disk, read, set, start_with, values};

#[tokio::test]
async fn a_read_ends_the_pause() {
    let first = generation(1, Version::ZERO);
    let log = Log::start("log-1@node-1", first).await;
    let limits = Limits { pull_pause: Duration::from_secs(3_600), ..Limits::default() };
    let storage = start_with(&new_disk(), limits).await;
    let system = log.push(Tag::SYSTEM, set(keys::CONFIG, "config 1"));
    log.commit();
    let one = log.push(USER, set("a", "1"));
    storage.ask(ASSIGN, &assignment(first, &[&log])).await.unwrap();
    storage.status_when(|status| status.tags.iter().all(|tag| tag.version == one)).await;

    let two = log.push(USER, set("a", "2"));
    // It takes the flush delay until this is durable, in which a pull would have brought the entry.
    let status =
        storage.status_when(|status| status.tags.iter().all(|tag| tag.durable == system)).await;
    assert!(status.tags.iter().any(|tag| tag.tag == USER && tag.version == one), "{status:?}");
    assert_eq!(values(&storage.ask(READ, &read(1, two, &["a"])).await.unwrap()), ["2"]);
}
