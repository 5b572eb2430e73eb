//! The calls on which kube-apiserver relies from 1.37 and 1.38 on, imitated from `k8s.io/apiserver`, `pkg/storage`.
//!
//! 1.38 serves gets from its watch cache. It asks the store for the current revision, and requests progress until the cache
//! has reached that. Its updates and deletions have no else branch: after a conflict, it waits until the cache has reached
//! the revision in the Txn's header, and reports an internal error if the object is then unchanged.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::ensure;
use etcd_client::{
    Compare, CompareOp, EventType, GetOptions, Txn, TxnOp, WatchOptions, WatchStream,
};
use futures::future::try_join_all;
use plinth_test_etcd::Plinth;
use tokio::time::timeout;

use crate::Outcome;
use crate::cases::{Session, block_on, next, revision};

/// How often Kubernetes requests progress.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

/// An object's value and its mod revision. The default stands for a missing one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Object {
    value: String,
    revision: i64,
}

/// One API server's watch cache of a resource.
struct WatchCache {
    session: Session,
    stream: WatchStream,
    objects: BTreeMap<String, Object>,
    revision: i64,
}

impl WatchCache {
    /// Opens a connection, and a watch without previous values. The resource must be empty.
    async fn open(session: &Session) -> anyhow::Result<WatchCache> {
        let session = Session::connect(&session.url, &session.prefix).await?;
        let stream = session.watch(WatchOptions::new().with_progress_notify()).await?;
        Ok(WatchCache { session, stream, objects: BTreeMap::new(), revision: 0 })
    }

    /// Returns an object once the cache has reached a revision.
    async fn get_at(&mut self, name: &str, wanted: i64) -> anyhow::Result<Object> {
        let mut is_due = true;
        while self.revision < wanted {
            if is_due {
                self.stream.request_progress().await?;
            }
            let response = timeout(PROGRESS_INTERVAL, next(&mut self.stream)).await;
            is_due = response.is_err();
            let Ok(response) = response else { continue };

            let response = response?;
            ensure!(!response.canceled(), "the watch was cancelled: {response:?}");
            if response.events().is_empty() {
                self.revision = self.revision.max(revision(response.header()));
            }

            let reached = self.revision;
            for event in response.events() {
                let row = event.kv().expect("a row");
                ensure!(row.mod_revision() > reached, "an event follows progress to {reached}");
                self.revision = row.mod_revision();

                let object = match event.event_type() {
                    EventType::Put => {
                        Object { value: row.value_str()?.to_owned(), revision: self.revision }
                    }
                    EventType::Delete => Object::default(),
                };
                self.objects.insert(row.key_str()?.to_owned(), object);
            }
        }
        Ok(self.objects.get(&self.session.key(name)).cloned().unwrap_or_default())
    }

    /// Makes a consistent get, which takes the revision from a read of the resource's own key.
    async fn get(&mut self, name: &str) -> anyhow::Result<Object> {
        let current = self.session.client.kv_client().get(self.session.key(""), None).await?;
        self.get_at(name, revision(current.header())).await
    }

    /// Replaces an object with the result of `change`, or deletes it for `None`. Returns the number of conflicts.
    async fn update(
        &mut self,
        name: &str,
        change: impl Fn(&Object) -> Option<String>,
    ) -> anyhow::Result<usize> {
        let key = self.session.key(name);
        let mut known = self.get_at(name, 0).await?;
        let mut conflicts = 0;
        loop {
            let write = match change(&known) {
                Some(value) => TxnOp::put(&*key, value, None),
                None => TxnOp::delete(&*key, None),
            };
            let is_unchanged = Compare::mod_revision(&*key, CompareOp::Equal, known.revision);
            let txn = Txn::new().when([is_unchanged]).and_then([write]);
            let response = self.session.client.kv_client().txn(txn).await?;
            if response.succeeded() {
                return Ok(conflicts);
            }

            let header = revision(response.header());
            let newer = self.get_at(name, header).await?;
            ensure!(
                known.revision == 0 || newer.revision != known.revision,
                "the header {header} of a failed Txn is below the write that defeated {known:?}"
            );
            known = newer;
            conflicts += 1;
        }
    }
}

pub(crate) async fn a_get_from_the_cache_sees_every_earlier_write(session: Session) -> Outcome {
    let mut cache = WatchCache::open(&session).await?;
    let mut kv = session.client.kv_client();

    for round in 0..10 {
        let value = round.to_string();
        let written = session.put("a", &value).await?;
        // No event then brings the cache to the current revision, so it needs a progress notification.
        if round % 2 == 0 {
            kv.put(format!("other-{}", session.prefix), "", None).await?;
        }
        assert_eq!(cache.get("a").await?, Object { value, revision: written });
    }

    kv.delete(session.key("a"), None).await?;
    assert_eq!(cache.get("a").await?, Object::default());
    Ok(())
}

pub(crate) async fn the_header_of_a_failed_txn_covers_the_write_that_defeated_it(
    session: Session,
) -> Outcome {
    const SERVERS: usize = 6;
    const ROUNDS: usize = 10;

    async fn compete(cache: &mut WatchCache) -> anyhow::Result<usize> {
        let mut conflicts = 0;
        for _ in 0..ROUNDS {
            conflicts += cache.update("counter", |old| Some(format!("{}.", old.value))).await?;
            cache.update("toggle", |old| (old.revision == 0).then(String::new)).await?;
        }
        Ok(conflicts)
    }

    // Concurrent Txns share their commits, so the winner may be in the loser's own group.
    let mut caches = try_join_all((0..SERVERS).map(|_| WatchCache::open(&session))).await?;
    let conflicts: usize = try_join_all(caches.iter_mut().map(compete)).await?.into_iter().sum();

    assert!(conflicts >= SERVERS - 1, "all began with the same version");
    assert_eq!(caches[0].get("counter").await?.value.len(), SERVERS * ROUNDS);
    Ok(())
}

/// Go's client does not repeat a RangeStream, so the API server's caller would get the error.
#[test]
fn a_stopping_gateway_finishes_its_lists_and_ends_its_watches() -> Outcome {
    const OBJECTS: usize = 8;

    let plinth = Plinth::dev()?;
    let url = plinth.url();
    let cluster = plinth.cluster;
    let stopping = block_on(async {
        let session = Session::connect(&url, "events/").await?;
        for number in 0..OBJECTS {
            session.put(&number.to_string(), &"v".repeat(700_000)).await?;
        }

        // The list exceeds its client's window. The watch has another connection, so that it is not behind the list.
        let mut watch = WatchCache::open(&session).await?;
        let options = Some(GetOptions::new().with_prefix());
        let mut list = session.client.kv_client().get_stream("events/", options).await?;

        let stopping = std::thread::spawn(move || cluster.stop());
        assert!(next(&mut watch.stream).await.is_err(), "the gateway has begun to stop");

        let mut keys = 0;
        while let Some(part) = list.message().await? {
            keys += part.kvs().len();
        }
        assert_eq!(keys, OBJECTS);
        Ok(stopping)
    })?;
    stopping.join().expect("the stop has panicked")
}
