//! Kubernetes' conditional writes of single keys, which a gateway decides and commits together.
//!
//! The Txns of the etcd model also put a receipt, so none of them joins a group. These need no receipt: each response says
//! that a key had some revision up to another one, and no acknowledged write may lie in between.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use plinth_etcd::{
    Compare, CompareTarget, DeleteRangeRequest, KeyValue, Operand, PutRequest, RangeRequest,
    Request, RequestOp, Response, TxnRequest, TxnResponse,
};

use crate::scene::Scene;
use crate::user::Gateway;

pub(super) const NAME: &str = "etcd: updates";
const KEYS: usize = 8;
/// The lease of the etcd model, which only some seeds have. It outlasts the run.
const LEASE: i64 = 7;
/// The longest pause between two bursts.
const PAUSE: Duration = Duration::from_millis(60);

/// One Txn, and its response if that has arrived.
#[derive(Debug)]
struct Update {
    key: usize,
    /// The `mod_revision` that it requires.
    compared: i64,
    /// A value that no other update has, or `None` for a deletion.
    value: Option<Bytes>,
    /// The highest revision of any response before it was sent.
    floor: i64,
    reply: Option<Reply>,
}

#[derive(Debug)]
struct Reply {
    revision: i64,
    succeeded: bool,
    /// The row that a failed compare has found.
    found: Option<KeyValue>,
}

/// Sends bursts of updates, most of them to one gateway. The scene's gateways must be at their etcd ports. Returns the first
/// contradiction.
pub(super) async fn run(scene: Scene) -> Option<String> {
    let mut updates: Vec<Update> = Vec::new();
    let mut known = [0; KEYS];
    let mut floor = 0;

    while scene.is_working() {
        let busy = scene.any_gateway();
        let burst = (0..2 + scene.below(10)).map(|index| {
            let key = scene.below(KEYS);
            let value = (scene.below(6) > 0).then(|| (updates.len() + index).to_string().into());
            let update = Update { key, compared: known[key], value, floor, reply: None };
            let gateway = if scene.below(4) == 0 { scene.any_gateway() } else { busy.clone() };
            send(gateway, update, if scene.below(4) == 0 { LEASE } else { 0 })
        });

        for update in join_all(burst).await {
            if let Some(reply) = &update.reply {
                floor = floor.max(reply.revision);
                known[update.key] = match &reply.found {
                    Some(row) => row.mod_revision,
                    None if reply.succeeded && update.value.is_some() => reply.revision,
                    None => 0,
                };
            }
            updates.push(update);
        }
        scene.pause(PAUSE).await;
    }
    check(&updates)
}

async fn send(gateway: Gateway, update: Update, lease: i64) -> Update {
    let key = Bytes::from(format!("etcd/updates/{}", update.key));
    let write = match update.value.clone() {
        Some(value) => {
            Request::Put(PutRequest { key: key.clone(), value, lease, ..PutRequest::default() })
        }
        None => Request::DeleteRange(DeleteRangeRequest { key: key.clone(), ..Default::default() }),
    };
    let get = Request::Range(RangeRequest { key: key.clone(), ..RangeRequest::default() });
    let operand = Some(Operand::ModRevision(update.compared));
    let txn = TxnRequest {
        compare: vec![Compare {
            key,
            target: CompareTarget::Mod.into(),
            operand,
            ..Compare::default()
        }],
        success: vec![RequestOp { request: Some(write) }],
        failure: vec![RequestOp { request: Some(get) }],
    };

    // Any error counts as an unknown outcome.
    let response = gateway.post("/v3/kv/txn", serde_json::json!(txn).to_string().into()).await;
    let response = response.ok().filter(|response| response.status().is_success());
    let reply = response.and_then(|response| {
        let mut txn: TxnResponse = serde_json::from_slice(response.body()).ok()?;
        let found = match txn.responses.pop()?.response? {
            Response::Range(mut range) => range.kvs.pop(),
            _ => None,
        };
        Some(Reply { revision: txn.header?.revision, succeeded: txn.succeeded, found })
    });
    Update { reply, ..update }
}

impl Update {
    /// Returns the revision of an acknowledged write. The deletion of a missing key is none.
    fn written(&self) -> Option<i64> {
        let reply = self.reply.as_ref()?;
        (reply.succeeded && (self.value.is_some() || self.compared != 0)).then_some(reply.revision)
    }
}

/// Returns the first contradiction.
fn check(updates: &[Update]) -> Option<String> {
    let mut revisions = BTreeSet::new();
    let mut writes = BTreeMap::new();
    for update in updates {
        if let Some(revision) = update.written() {
            if !revisions.insert(revision) {
                return Some(format!("{update:?} shares its revision"));
            }
            writes.insert((update.key, revision), update);
        }
    }

    for update in updates {
        let Some(reply) = &update.reply else { continue };
        let through = reply.revision - i64::from(update.written().is_some());
        let stored = match &reply.found {
            Some(row) => row.mod_revision,
            None if reply.succeeded => update.compared,
            None => 0,
        };
        if through < update.floor || stored > through {
            return Some(format!("{update:?} has a revision out of order"));
        }
        if reply.succeeded != (stored == update.compared) {
            return Some(format!("{update:?} took the wrong branch"));
        }

        let last = writes.range((update.key, 0)..=(update.key, through)).next_back();
        if let Some((&(_, revision), write)) = last {
            // Only a deletion whose response was lost can have removed the key since.
            let may_be_gone = write.value.is_none()
                || updates
                    .iter()
                    .any(|it| it.key == update.key && it.value.is_none() && it.reply.is_none());
            if stored < revision && !(stored == 0 && may_be_gone) {
                return Some(format!("{update:?} has missed {write:?}"));
            }
        }

        // The value names its writer, which must not have been told of a failure or of another revision.
        if let Some(row) = &reply.found {
            let writer = updates.iter().find(|it| it.value.as_ref() == Some(&row.value));
            let is_plausible = writer.is_some_and(|writer| {
                writer.key == update.key
                    && (writer.reply.is_none() || writer.written() == Some(row.mod_revision))
            });
            if !is_plausible {
                return Some(format!("{update:?} shows a value of {writer:?}"));
            }
        }
    }
    None
}
