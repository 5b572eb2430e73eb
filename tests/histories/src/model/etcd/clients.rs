//! The clients, which choose requests at random. All use the same few keys.

use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt as _, join_all};
use plinth_etcd::{
    Compare, CompareResult, CompareTarget, DeleteRangeRequest, KeyValue, Operand, PutRequest,
    RangeRequest, Request, RequestOp, SortOrder, SortTarget, TxnRequest, WatchCreateRequest,
};
use tokio::time::{Instant, sleep};

use super::check::{anomaly, check, revision};
use super::{Body, EtcdModel, FAILURE, KEYS, Outcome, RECEIPTS, SUCCESS};
use crate::Anomaly;

const KEY_COUNT: usize = 6;
/// The only lease. It outlasts the run; the native model checks expiry.
const LEASE: i64 = 7;
const LEASE_TTL: i64 = 3_600;
/// The shortest and the longest time for which a watch stays open. The longest spans a recovery.
const WATCH_MS: (usize, usize) = (200, 3_000);
/// How long a healthy cluster may fail a request.
const PATIENCE: Duration = Duration::from_secs(60);

fn key(index: usize) -> Bytes {
    format!("{KEYS}{index}").into()
}

fn all_keys() -> RangeRequest {
    RangeRequest { key: key(0), range_end: key(KEY_COUNT), ..RangeRequest::default() }
}

fn operations(requests: impl IntoIterator<Item = Request>) -> Vec<RequestOp> {
    requests.into_iter().map(|request| RequestOp { request: Some(request) }).collect()
}

impl EtcdModel {
    /// Returns the clients. Each runs for as long as the world is working.
    #[must_use]
    pub fn clients(&self) -> Vec<BoxFuture<'static, ()>> {
        vec![
            self.clone().writer().boxed(),
            self.clone().writer().boxed(),
            self.clone().pager().boxed(),
            self.clone().follower().boxed(),
        ]
    }

    /// Lists the receipts, and checks everything that the clients saw. They must have ended, and the cluster must be
    /// healthy. Malformed responses are reported by [`Model::finish`](crate::model::Model::finish).
    ///
    /// # Errors
    /// The first contradiction.
    pub async fn finish(&self) -> Result<(), Anomaly> {
        let (key, range_end) = (RECEIPTS.into(), format!("{RECEIPTS}~").into());
        let (request, began) =
            (RangeRequest { key, range_end, ..RangeRequest::default() }, Instant::now());
        // Without a single response, there is nothing to check.
        if self.record().reads.is_empty() {
            return Ok(());
        }
        while began.elapsed() < PATIENCE {
            if self.range(all_keys()).await.is_some()
                && let Ok(receipts) = self.list(&request).await
            {
                let record = self.record();
                let is_unknown = |kv: &&KeyValue| {
                    let number = str::from_utf8(&kv.key[RECEIPTS.len()..])
                        .ok()
                        .and_then(|it| it.parse().ok());
                    number
                        .and_then(|it: usize| record.writes.get(it))
                        .is_some_and(|it| matches!(it.outcome, Outcome::Unknown))
                };
                receipts
                    .kvs
                    .iter()
                    .filter(is_unknown)
                    .for_each(|_| self.count("etcd_unknown_commit"));
                return check(&record, &receipts.kvs, revision(receipts.header.as_ref()));
            }
            sleep(self.model.options.pause).await;
        }
        Err(anomaly("unavailable", format!("a Range failed for {PATIENCE:?} in a healthy cluster")))
    }

    /// Reads the keys, and then sends a burst of writes that race for one of them.
    async fn writer(self) {
        while self.world.is_working() {
            if let Some(listing) = self.range(all_keys()).await {
                if self.model.options.leases && !self.record().has_lease {
                    let is_granted = self.grant(LEASE, LEASE_TTL).await;
                    self.record().has_lease |= is_granted;
                }
                let (hot, lease) =
                    (self.below(KEY_COUNT), if self.record().has_lease { LEASE } else { 0 });
                let known =
                    listing.kvs.into_iter().find(|kv| kv.key == key(hot)).unwrap_or_default();
                let choose = |number| {
                    Draft { clients: &self, number, hot, known: &known, lease }.any_write()
                };
                join_all((0..2 + self.below(3)).map(|_| self.write(choose))).await;
            }
            self.pause().await;
        }
    }

    /// Pages through the keys at one revision, as Kubernetes does. Some listings begin at an old revision.
    async fn pager(self) {
        let mut revisions = vec![0];
        while self.world.is_working() {
            let at = if self.one_in(2) { 0 } else { revisions[self.below(revisions.len())] };
            let mut next =
                Some(RangeRequest { limit: 1 + self.below(3) as i64, revision: at, ..all_keys() });
            while let Some(request) = next.take() {
                let Some(page) = self.range(request.clone()).await else { break };
                let header = revision(page.header.as_ref());
                revisions.push(header);
                next = page.kvs.last().filter(|_| page.more).map(|last| RangeRequest {
                    key: [&last.key[..], b"\0"].concat().into(),
                    revision: if request.revision > 0 { request.revision } else { header },
                    ..request
                });
            }
            self.pause().await;
            self.pause().await;
        }
    }

    /// Follows the keys as a cache does: it resumes after the last event or progress, and lists again when it must.
    async fn follower(self) {
        let mut position = None;
        while self.world.is_working() {
            let Some(after) = position else {
                position =
                    self.range(all_keys()).await.map(|listing| revision(listing.header.as_ref()));
                self.pause().await;
                continue;
            };
            let RangeRequest { key, range_end, .. } = all_keys();
            let request = WatchCreateRequest {
                key,
                range_end,
                start_revision: after + 1,
                prev_kv: self.one_in(2),
                ..Default::default()
            };
            let longest = if self.one_in(3) { WATCH_MS.1 } else { WATCH_MS.0 };
            position = self
                .watch(request, Duration::from_millis((WATCH_MS.0 + self.below(longest)) as u64))
                .await;
            // The next watch begins with events from history, which its progress must follow.
            self.pause().await;
        }
    }

    fn below(&self, bound: usize) -> usize {
        self.model.below(bound)
    }

    fn one_in(&self, times: usize) -> bool {
        self.below(times) == 0
    }

    async fn pause(&self) {
        let longest = 2 * self.model.options.pause.as_millis() as usize;
        sleep(Duration::from_millis(self.below(longest) as u64)).await;
    }
}

/// Draws one write of a burst.
struct Draft<'a> {
    clients: &'a EtcdModel,
    number: usize,
    /// The key that the writes of the burst race for, and its row before them.
    hot: usize,
    known: &'a KeyValue,
    lease: i64,
}

impl Draft<'_> {
    fn any_write(&self) -> Body {
        let (hot, other) =
            (self.hot, (self.hot + 1 + self.clients.below(KEY_COUNT - 1)) % KEY_COUNT);
        let get_hot = Request::Range(RangeRequest { key: key(hot), ..RangeRequest::default() });
        let (compare, success, failure) = match self.clients.below(8) {
            0 => return self.native(other),
            // Kubernetes' update and deletion, whose other branch writes nothing.
            1 | 2 => (vec![self.unchanged()], vec![self.put(hot)], None),
            3 => (vec![self.unchanged()], vec![self.delete(hot, hot + 1)], None),
            4 => (vec![], vec![self.range(), self.put(hot), self.put(other), self.range()], None),
            5 => {
                let (from, to) = (hot.min(other), hot.max(other));
                (vec![], vec![self.delete(from, to), self.put(to), self.range()], None)
            }
            6 => (
                vec![self.any_compare()],
                vec![self.put(hot), self.range()],
                Some(vec![self.put(other)]),
            ),
            _ => {
                let (success, failure) =
                    (operations([self.put(hot)]), operations([self.delete(hot, hot + 1)]));
                let nested = TxnRequest { compare: vec![self.any_compare()], success, failure };
                (
                    vec![self.any_compare()],
                    vec![self.put(other), Request::Txn(nested), self.range()],
                    Some(vec![]),
                )
            }
        };
        let with_receipt = |requests: Vec<Request>, branch: &'static str| {
            let key = format!("{RECEIPTS}{}", self.number).into();
            let receipt =
                Request::Put(PutRequest { key, value: branch.into(), ..PutRequest::default() });
            operations(requests.into_iter().chain([receipt]))
        };
        Body::Txn(TxnRequest {
            compare,
            success: with_receipt(success, SUCCESS),
            failure: failure
                .map_or_else(|| operations([get_hot]), |requests| with_receipt(requests, FAILURE)),
        })
    }

    /// Changes the hot key twice, which watchers must see as one event.
    fn native(&self, other: usize) -> Body {
        let change = |(part, index)| {
            (
                key(index),
                (!self.clients.one_in(3)).then(|| format!("{}.{part}", self.number).into()),
            )
        };
        Body::Native([self.hot, other, self.hot].into_iter().enumerate().map(change).collect())
    }

    fn unchanged(&self) -> Compare {
        let operand = Some(Operand::ModRevision(self.known.mod_revision));
        Compare {
            key: key(self.hot),
            target: CompareTarget::Mod.into(),
            operand,
            ..Compare::default()
        }
    }

    fn any_compare(&self) -> Compare {
        let known = self.known;
        let (target, operand) = match self.clients.below(5) {
            0 => (CompareTarget::Version, Operand::Version(known.version)),
            1 => (CompareTarget::Create, Operand::CreateRevision(known.create_revision)),
            2 => (CompareTarget::Value, Operand::Value(known.value.clone())),
            3 => (CompareTarget::Lease, Operand::Lease(known.lease)),
            // No key has changed since the listing.
            _ => {
                let (RangeRequest { key, range_end, .. }, result) =
                    (all_keys(), CompareResult::Less.into());
                let operand = Some(Operand::ModRevision(self.clients.latest_version() + 1));
                return Compare { key, range_end, result, operand, ..self.unchanged() };
            }
        };
        Compare { target: target.into(), operand: Some(operand), ..self.unchanged() }
    }

    fn put(&self, index: usize) -> Request {
        let clients = self.clients;
        let (ignore_value, ignore_lease) = (clients.one_in(16), clients.one_in(16));
        Request::Put(PutRequest {
            key: key(index),
            value: if ignore_value { Bytes::new() } else { self.number.to_string().into() },
            lease: if !ignore_lease && clients.one_in(3) { self.lease } else { 0 },
            prev_kv: clients.one_in(2),
            ignore_value,
            ignore_lease,
        })
    }

    fn delete(&self, from: usize, to: usize) -> Request {
        let range_end = if to == from + 1 { Bytes::new() } else { key(to) };
        Request::DeleteRange(DeleteRangeRequest {
            key: key(from),
            range_end,
            prev_kv: self.clients.one_in(2),
        })
    }

    fn range(&self) -> Request {
        Request::Range(RangeRequest {
            limit: self.clients.below(4) as i64,
            sort_target: [SortTarget::Key, SortTarget::Create][self.clients.below(2)].into(),
            sort_order: [SortOrder::Ascend, SortOrder::Descend][self.clients.below(2)].into(),
            ..all_keys()
        })
    }
}
