//! One resource, such as pods, and the calls by which API servers read and write its objects.
//!
//! A request takes an object out of the idle ones and then puts it back, so every compare must hold. A failed write may still
//! be committed at any time, so its object is never used again.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use clap::ValueEnum;
use plinth_etcd::{
    Code, Compare, CompareTarget, DeleteRangeRequest, KeyValue, Operand, PutRequest, RangeRequest,
    RangeResponse, RangeStreamResponse, Request, RequestOp, TxnRequest, TxnResponse,
};
use plinth_grpc::CallError;
use plinth_runtime::Runtime;
use serde::Serialize;
use tokio::time::Instant;

use super::contents::Contents;
use super::ledger::Change;
use super::link::Link;
use super::tally::{Failure, Tally};
use super::watch::Watch;

/// The default page of `kubectl` and of Go's client.
const PAGE: i64 = 500;

/// A release of Kubernetes, whose API server has its default features.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, ValueEnum)]
pub(crate) enum Release {
    /// Gets read the object, a failed write reads it too, and events have the previous value
    #[serde(rename = "1.34")]
    #[value(name = "1.34")]
    V1_34,
    /// The cache serves all of these, and lists use RangeStream where it exists
    #[default]
    #[serde(rename = "1.38")]
    #[value(name = "1.38")]
    V1_38,
}

#[derive(Clone, Copy)]
struct Object {
    id: u64,
    /// The revision of its last write, or 0 if it does not exist yet.
    revision: i64,
}

#[derive(Clone, Copy)]
enum Write {
    Put { due: Instant, lease: i64 },
    Delete,
}

/// Methods take the index of the API server that makes the call.
pub(super) struct Resource {
    world: Runtime,
    release: Release,
    /// False once the server has refused RangeStream, or if the release does not use it.
    streams: Cell<bool>,
    contents: Contents,
    tally: Rc<RefCell<Tally>>,
    /// Each API server's connection for this resource.
    pub(super) links: Vec<Link>,
    /// Each API server's watch, once they have begun.
    watches: RefCell<Vec<Rc<Watch>>>,
    idle: RefCell<Vec<Object>>,
    /// The number of writes whose outcome is unknown.
    failed_writes: Cell<usize>,
}

impl Resource {
    /// Returns an empty resource, with an API server for each URL.
    pub(super) fn new(
        world: &Runtime,
        urls: &[String],
        release: Release,
        contents: Contents,
        tally: &Rc<RefCell<Tally>>,
    ) -> Resource {
        Resource {
            world: world.clone(),
            release,
            streams: Cell::new(release == Release::V1_38),
            contents,
            tally: Rc::clone(tally),
            links: (0..urls.len()).map(|node| Link::new(world, urls, node)).collect(),
            watches: RefCell::default(),
            idle: RefCell::default(),
            failed_writes: Cell::default(),
        }
    }

    /// Adds the next API server's watch of the changes after a revision, and returns the task that follows it.
    pub(super) fn watch(self: Rc<Self>, after: i64) -> impl Future<Output = ()> {
        let watch = Rc::new(Watch::new(self.release == Release::V1_34));
        let server = self.watches.borrow().len();
        self.watches.borrow_mut().push(Rc::clone(&watch));
        async move { watch.follow(after, &self.links[server], &self.contents, &self.tally).await }
    }

    pub(super) async fn create(&self, server: usize, due: Instant) -> Result<(), Failure> {
        let object = self.write(server, self.new_object(), Write::Put { due, lease: 0 }).await?;
        self.idle.borrow_mut().push(object);
        Ok(())
    }

    /// Creates an object that only the expiry of its lease removes.
    pub(super) async fn create_leased(
        &self,
        server: usize,
        due: Instant,
        lease: i64,
    ) -> Result<(), Failure> {
        self.write(server, self.new_object(), Write::Put { due, lease }).await.map(drop)
    }

    pub(super) async fn update(&self, server: usize, due: Instant) -> Result<(), Failure> {
        match self.write(server, self.take()?, Write::Put { due, lease: 0 }).await {
            Ok(object) => {
                self.idle.borrow_mut().push(object);
                self.tally.borrow_mut().updates.push(due.elapsed());
                Ok(())
            }
            Err(failure) => {
                // An outage would otherwise use up the objects. The first update of this one creates it.
                self.idle.borrow_mut().push(self.new_object());
                Err(failure)
            }
        }
    }

    pub(super) async fn delete(&self, server: usize) -> Result<(), Failure> {
        self.write(server, self.take()?, Write::Delete).await.map(drop)
    }

    pub(super) async fn get(&self, server: usize) -> Result<(), Failure> {
        let object = self.take()?;
        let outcome = match self.release {
            Release::V1_34 => self.get_from_store(server, object).await,
            Release::V1_38 => self.get_from_cache(server, object).await,
        };
        self.idle.borrow_mut().push(object);
        outcome
    }

    /// Waits until the cache is current. It then has the object's last write, unless the audit finds that event missing.
    async fn get_from_cache(&self, server: usize, object: Object) -> Result<(), Failure> {
        if self.refresh_cache(server).await? < object.revision {
            return Err(Failure::Wrong("a revision that misses the last write"));
        }
        Ok(())
    }

    async fn get_from_store(&self, server: usize, object: Object) -> Result<(), Failure> {
        let key = self.contents.key(object.id);
        let request = RangeRequest { key, limit: 1, ..RangeRequest::default() };
        let rows = self.range(server, &request).await?.kvs;
        if rows.first().map_or(0, |row| row.mod_revision) != object.revision {
            return Err(Failure::Wrong("a get that misses the last write"));
        }
        rows.iter().try_for_each(|row| self.contents.verify(row).map(drop))
    }

    pub(super) async fn current_revision(&self, server: usize) -> Result<i64, Failure> {
        let response = self.range(server, &self.contents.probe()).await?;
        Ok(response.header.unwrap_or_default().revision)
    }

    /// Makes the calls of a consistent list that the API server serves from its cache.
    pub(super) async fn list_from_cache(&self, server: usize) -> Result<(), Failure> {
        self.refresh_cache(server).await.map(drop)
    }

    /// Returns the current revision, once the API server's cache has reached it.
    async fn refresh_cache(&self, server: usize) -> Result<i64, Failure> {
        let revision = self.current_revision(server).await?;
        let watch = Rc::clone(&self.watches.borrow()[server]);
        watch.wait_for(revision).await?;
        Ok(revision)
    }

    /// Reads all objects in pages, at the revision of the first page.
    pub(super) async fn list(&self, server: usize) -> Result<(), Failure> {
        let mut request = RangeRequest { limit: PAGE, ..self.contents.all() };
        let mut page = self.page(server, &request).await?;
        request.revision = page.header.take().unwrap_or_default().revision;

        let mut remaining = page.count;
        loop {
            for row in &page.kvs {
                self.contents.verify(row)?;
                if row.key < request.key || row.mod_revision > request.revision {
                    return Err(Failure::Wrong("a list that is not one sorted snapshot"));
                }
                request.key = [&row.key[..], &[0]].concat().into();
                remaining -= 1;
            }
            if !page.more {
                break;
            }
            page = self.page(server, &request).await?;
        }

        if remaining != 0 {
            return Err(Failure::Wrong("a list that differs from its count"));
        }
        Ok(())
    }

    /// Reads one page of a list, as a stream unless the server lacks that call.
    async fn page(&self, server: usize, request: &RangeRequest) -> Result<RangeResponse, Failure> {
        if self.streams.get() {
            match self.links[server].download("/etcdserverpb.KV/RangeStream", request).await {
                Ok(parts) => return Ok(join_parts(parts)),
                Err(Failure::Call(CallError::Status { code, .. }))
                    if code == Code::Unimplemented as u32 =>
                {
                    self.streams.set(false);
                }
                Err(failure) => return Err(failure),
            }
        }
        self.range(server, request).await
    }

    pub(super) async fn count(&self, server: usize) -> Result<i64, Failure> {
        let request = RangeRequest { count_only: true, ..self.contents.all() };
        Ok(self.range(server, &request).await?.count)
    }

    /// Returns true if every watcher has the events of all acknowledged writes.
    pub(super) fn is_reported(&self) -> bool {
        self.watches.borrow().iter().all(|watch| watch.ledger.borrow().unreported.is_empty())
    }

    /// Compares the events and the stored objects with the acknowledged writes. No request may be in flight.
    pub(super) async fn audit(&self) -> Result<(), Failure> {
        let failed_writes = self.failed_writes.get();
        for watch in self.watches.borrow().iter() {
            let mut ledger = watch.ledger.borrow_mut();
            for _ in std::mem::take(&mut ledger.unreported) {
                self.tally.borrow_mut().failed(&Failure::Wrong("a write without its event"));
            }
            if ledger.unacknowledged.len() > failed_writes {
                self.tally.borrow_mut().failed(&Failure::Wrong("events without a write"));
            }
        }

        let known = self.idle.borrow().iter().filter(|object| object.revision > 0).count();
        let stored = self.count(0).await? as usize;
        if !(known..=known + failed_writes).contains(&stored) {
            return Err(Failure::Wrong("a count that differs from the writes"));
        }
        Ok(())
    }

    /// Writes an object on the condition that it has not changed, and returns its new state.
    async fn write(&self, server: usize, object: Object, write: Write) -> Result<Object, Failure> {
        let key = self.contents.key(object.id);
        let (operation, value_bytes) = match write {
            Write::Put { due, lease } => {
                let value = self.contents.value(object.id, due);
                let value_bytes = value.len();
                let put = PutRequest { key: key.clone(), value, lease, ..PutRequest::default() };
                (Request::Put(put), value_bytes)
            }
            Write::Delete => {
                let delete = DeleteRangeRequest { key: key.clone(), ..Default::default() };
                (Request::DeleteRange(delete), 0)
            }
        };

        // After a conflict, the API server needs the current object, unless it wanted to create one or can wait for its cache.
        let gets_on_failure = object.revision != 0 && self.release == Release::V1_34;
        let only = |request| vec![RequestOp { request: Some(request) }];
        let get = Request::Range(RangeRequest { key: key.clone(), ..RangeRequest::default() });
        let request = TxnRequest {
            compare: vec![Compare {
                target: CompareTarget::Mod.into(),
                key,
                operand: Some(Operand::ModRevision(object.revision)),
                ..Compare::default()
            }],
            success: only(operation),
            failure: if gets_on_failure { only(get) } else { Vec::new() },
        };

        let response = self.links[server].call("/etcdserverpb.KV/Txn", &request).await;
        let response: TxnResponse =
            response.inspect_err(|_| self.failed_writes.update(|count| count + 1))?;
        if !response.succeeded {
            return Err(Failure::Wrong("a compare that misses the last write"));
        }
        self.tally.borrow_mut().wrote(value_bytes);

        let revision = response.header.unwrap_or_default().revision;
        let is_deletion = matches!(write, Write::Delete);
        // Deleting an object that does not exist yet causes no event.
        if !is_deletion || object.revision > 0 {
            let change = Change { revision, id: object.id, previous: object.revision, is_deletion };
            for watch in self.watches.borrow().iter() {
                watch.acknowledged(change);
            }
        }
        Ok(Object { revision, ..object })
    }

    async fn range(&self, server: usize, request: &RangeRequest) -> Result<RangeResponse, Failure> {
        self.links[server].call("/etcdserverpb.KV/Range", request).await
    }

    fn new_object(&self) -> Object {
        Object { id: self.world.random_u64(), revision: 0 }
    }

    fn take(&self) -> Result<Object, Failure> {
        let mut idle = self.idle.borrow_mut();
        let index = (self.world.random_u64() as usize).checked_rem(idle.len());
        Ok(idle.swap_remove(index.ok_or(Failure::NoObject)?))
    }
}

/// Returns the response that the messages of a RangeStream add up to. Only the last has any fields besides keys.
fn join_parts(parts: Vec<RangeStreamResponse>) -> RangeResponse {
    let mut kvs: Vec<KeyValue> = Vec::new();
    let mut last = RangeResponse::default();
    for part in parts {
        last = part.range_response.unwrap_or_default();
        kvs.append(&mut last.kvs);
    }
    RangeResponse { kvs, ..last }
}
