//! Clients of etcd's API, beside native writers of the same keys, and a model of etcd that checks their responses.
//!
//! Every write also puts a *receipt*, a key of its own whose value names the branch that ran. The final listing of the
//! receipts therefore shows which writes committed, how often, and at which revisions, whether or not their responses
//! arrived. The checker replays them in that order.
//!
//! | module | contains |
//! |---|---|
//! | `clients` | the choice of requests |
//! | `api` | the JSON transport |
//! | `oracle` | etcd's semantics, on a map |
//! | `check` | the comparison of the record with the oracle |

mod api;
mod check;
mod clients;
mod oracle;

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use plinth_etcd::{
    RangeRequest, RangeResponse, TxnRequest, TxnResponse, WatchCreateRequest, WatchResponse,
};

use super::Model;
use crate::users::World;

/// The prefix of the keys that the oracle describes.
const KEYS: &str = "etcd/keys/";
/// The prefix of the receipts. The rest of the key is the write's position in [`Record::writes`].
const RECEIPTS: &str = "etcd/receipts/";
/// The values of receipts.
const SUCCESS: &str = "success";
const FAILURE: &str = "failure";

/// One run of the etcd clients. Clones share it.
#[derive(Clone)]
pub struct EtcdModel {
    /// Reaches the HTTP API, and keeps the counts, the refusals and the highest version that any client has seen.
    model: Model,
    /// Reaches the same gateways at their etcd ports.
    world: Arc<dyn World>,
    record: Arc<Mutex<Record>>,
}

#[derive(Default)]
struct Record {
    writes: Vec<Write>,
    reads: Vec<Read>,
    watches: Vec<Watch>,
    /// The highest revision of any header or progress notification.
    revision: i64,
    /// True once the lease that some puts use exists.
    has_lease: bool,
}

/// What any client had seen before a request.
#[derive(Clone, Copy, Debug, Default)]
struct Floor {
    /// The highest version, of either API. It may lie above the last change.
    version: i64,
    /// The highest revision.
    revision: i64,
}

#[derive(Clone, Debug)]
struct Write {
    floor: Floor,
    body: Body,
    outcome: Outcome,
}

#[derive(Clone, Debug)]
enum Body {
    Txn(TxnRequest),
    /// A transaction of the HTTP API, which sets or clears these keys in order. It may name a key twice.
    Native(Vec<(Bytes, Option<Bytes>)>),
}

#[derive(Clone, Debug)]
enum Outcome {
    Unknown,
    /// The error promises that nothing was written.
    Refused,
    Txn(TxnResponse),
    Native {
        revision: i64,
    },
}

#[derive(Clone, Debug)]
struct Read {
    floor: Floor,
    request: RangeRequest,
    response: RangeResponse,
}

/// A stream with one watch, which has a start revision.
#[derive(Clone, Debug)]
struct Watch {
    request: WatchCreateRequest,
    messages: Vec<WatchResponse>,
}

impl EtcdModel {
    /// Prepares a run on a cluster that has no keys below `etcd/`. `world` must send to the gateways' etcd ports.
    #[must_use]
    pub fn new(model: &Model, world: Arc<dyn World>) -> EtcdModel {
        EtcdModel { model: model.clone(), world, record: Arc::default() }
    }

    fn record(&self) -> MutexGuard<'_, Record> {
        self.record.lock()
    }
}
