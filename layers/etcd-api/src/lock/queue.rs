//! The calls of etcd's locks and elections, on the queue of `plinth_data::locks`.
//!
//! Each contender writes the key `NAME/LEASE`, with its lease's id in hexadecimal, and attaches the lease. The key with
//! the lowest create revision has its turn. Go's `concurrency` package follows the same rules with plain KV calls, so
//! its clients and ours exclude each other.
//!
//! Joining is a blind write, so contenders do not conflict.

use bytes::Bytes;
use plinth_data::lease_ids::etcd_lease_text;
use plinth_data::locks::follow::Follower;
use plinth_data::locks::queue::{Place, Precedence, find_place};
use plinth_data::view::Moment;
use plinth_data::watch::{PreviousRows, WatchGroup};
use plinth_etcd::{
    Compare, CompareTarget, DeleteRangeRequest, KeyValue, LeaseGrantRequest, Operand, PutRequest,
    RangeRequest, Request, RequestOp, ResponseHeader, SortOrder, SortTarget, Status, TxnRequest,
    TxnResponse,
};
use plinth_types::{Key, KeyRange, Version};

use crate::call::{Call, Effect};
use crate::convert::{etcd_key_range, etcd_revision};
use crate::error::Error;
use crate::kv::{range, txn};
use crate::lease::requests;
use crate::patience::patiently;

/// The TTL of the lease for a contender that names none, in seconds. Nobody renews it. As in etcd.
const DEFAULT_TTL: i64 = 60;

/// The contenders for one name.
#[derive(Clone)]
pub(crate) struct Queue {
    call: Call,
    /// The name followed by a slash.
    prefix: Bytes,
    end: Bytes,
}

/// A contender that has reached the head of the queue.
pub(crate) struct Turn {
    pub(crate) key: Bytes,
    pub(crate) lease: i64,
    pub(crate) create_revision: i64,
    /// A revision at which it was at the head.
    pub(crate) revision: i64,
}

impl Queue {
    pub(crate) fn new(call: &Call, name: &[u8]) -> Queue {
        let bound = |last: u8| Bytes::from([name, &[last]].concat());
        Queue { call: call.clone(), prefix: bound(b'/'), end: bound(b'/' + 1) }
    }

    pub(crate) fn range(&self) -> KeyRange {
        etcd_key_range(&self.prefix, &self.end)
    }

    /// Joins the queue and waits for the turn. Returns `None` if the contender's key was deleted first, as at the end
    /// of its lease. If the call fails or is dropped, the contender leaves the queue.
    pub(crate) async fn acquire(
        &self,
        mut lease: i64,
        value: Bytes,
    ) -> Result<Option<Turn>, Error> {
        if lease == 0 {
            let request = LeaseGrantRequest { ttl: DEFAULT_TTL, id: 0 };
            let scoped = self.call.admit(Effect::Write).await?;
            lease = requests::grant(&scoped, request, self.call.peer().address).await?.id;
        }
        let key = contender_key(&self.prefix, lease);
        // The write may commit after the client has left. Its task then drops the ticket, which withdraws it.
        let joining = self.clone().join(PutRequest {
            key: key.clone(),
            value,
            lease,
            prev_kv: true,
            ..PutRequest::default()
        });
        let task = self.call.context().scope().spawn("joining an etcd lock", joining);
        let mut ticket = task.await.ok().flatten().ok_or(Status::STOPPED)??;
        let create_revision = ticket.create_revision;
        loop {
            let (place, revision) = patiently(|| self.place(&key, create_revision)).await?;
            let before = match place {
                Place::Behind(before) => before,
                Place::First => {
                    ticket.withdrawal = None;
                    return Ok(Some(Turn { key, lease, create_revision, revision }));
                }
                Place::Lost => {
                    ticket.withdrawal = None;
                    return Ok(None);
                }
            };
            let before = self.follow(KeyRange::single(&before), revision);
            let own = self.follow(etcd_key_range(&key, &[]), revision);
            let (before, own) = (before.await?, own.await?);
            tokio::select! {
                biased;
                deleted = before.until_deletion() => deleted?,
                deleted = own.until_deletion() => deleted?,
            }
        }
    }

    /// Returns the place of a contender, and the latest revision.
    async fn place(&self, key: &Bytes, create_revision: i64) -> Result<(Place, i64), Error> {
        let scoped = self.call.admit(Effect::Read).await?;
        scoped.view(&self.range(), Moment::LATEST).await?;
        let latest = scoped.latest_change().await?;

        let name = Key(self.prefix.slice(..self.prefix.len() - 1));
        let own = Key(key.clone());
        let created = Version(create_revision.unsigned_abs());
        let place = find_place(&scoped, &name, &own, created, Precedence::AllKeys, latest.version);
        let place = place.await?;
        Ok((place, etcd_revision(latest.last_change)))
    }

    /// Follows the changes after the revision of a read.
    pub(crate) async fn follow(&self, range: KeyRange, revision: i64) -> Result<Follower, Error> {
        let revision = Version(revision.unsigned_abs());
        let scoped = patiently(|| self.call.admit(Effect::Read)).await?;

        // The revision may be old, and the read's own version needs no history.
        let after = scoped.latest_equivalent(revision);
        Ok(Follower(scoped.watches().in_group(
            scoped.principal(),
            &WatchGroup::default(),
            range,
            after,
            None,
            PreviousRows::None,
        )?))
    }

    /// Writes the contender's key even if it exists, which keeps its place. The new mod revision protects it from the
    /// withdrawal of an earlier call with the same lease, which could otherwise release a lock that this one grants.
    async fn join(self, request: PutRequest) -> Result<Ticket, Error> {
        let put = || async {
            txn::put(
                &self.call.admit(Effect::Write).await?,
                &self.call.server().turns,
                request.clone(),
            )
            .await
        };
        let (response, _) = patiently(put).await?;
        let mod_revision = revision_of(response.header);
        let create_revision = response.prev_kv.map_or(mod_revision, |it| it.create_revision);
        let withdrawal =
            Withdrawal { queue: self, key: request.key, create_revision, mod_revision };
        Ok(Ticket { create_revision, withdrawal: Some(withdrawal) })
    }

    /// Returns the contender at the head as of a revision, or of the latest for 0, and the response's revision.
    pub(crate) async fn head(&self, revision: i64) -> Result<(Option<KeyValue>, i64), Error> {
        let request = RangeRequest {
            key: self.prefix.clone(),
            range_end: self.end.clone(),
            revision,
            limit: 1,
            sort_target: SortTarget::Create.into(),
            sort_order: SortOrder::Ascend.into(),
            ..RangeRequest::default()
        };
        let read =
            || async { range::run(&self.call.admit(Effect::Read).await?, request.clone()).await };
        let (mut response, _) = patiently(read).await?;
        Ok((response.kvs.pop(), revision_of(response.header)))
    }
}

/// A place in the queue, which is given up when dropped unless `withdrawal` was cleared.
struct Ticket {
    create_revision: i64,
    withdrawal: Option<Withdrawal>,
}

impl Drop for Ticket {
    fn drop(&mut self) {
        let Some(withdrawal) = self.withdrawal.take() else { return };
        // No task can start while the runtime is being dropped.
        if tokio::runtime::Handle::try_current().is_err() {
            return;
        }
        let scope = withdrawal.queue.call.context().scope().clone();
        drop(scope.spawn("leaving an etcd lock", async move {
            if let Err(error) = withdrawal.run().await {
                tracing::debug!(
                    target: crate::LOG_TARGET,
                    "a contender's key stays until its lease ends: {}", error.status()
                );
            }
        }));
    }
}

struct Withdrawal {
    queue: Queue,
    key: Bytes,
    create_revision: i64,
    mod_revision: i64,
}

impl Withdrawal {
    async fn run(self) -> Result<(), Error> {
        let Withdrawal { queue, key, create_revision, mod_revision } = self;
        let is_unchanged = compare(&key, Operand::ModRevision(mod_revision));
        let delete_if = |compares: Vec<Compare>| {
            let (call, key) = (&queue.call, &key);
            patiently(move || write_if_all(call, compares.clone(), deletion(key)))
        };
        if create_revision == mod_revision {
            return delete_if(vec![is_unchanged]).await.map(drop);
        }
        // A key that another call wrote first may be a lock which the client holds, from the moment that it reaches the
        // head. It is therefore deleted only while an earlier contender exists. Each round sees a later one.
        let mut tried = 0;
        while let Some(head) = queue.head(0).await?.0
            && let Some(is_ahead) = still_ahead(&head, tried, create_revision)
            && !delete_if(vec![is_unchanged.clone(), is_ahead]).await?.succeeded
        {
            tried = head.create_revision;
        }
        Ok(())
    }
}

/// Returns the condition that `head` still precedes the contender created at `own`. Returns `None` if it does not, or if
/// it is the head created at `tried`: that deletion then failed because the contender's key had changed.
fn still_ahead(head: &KeyValue, tried: i64, own: i64) -> Option<Compare> {
    let created = head.create_revision;
    (tried < created && created < own).then(|| compare(&head.key, Operand::CreateRevision(created)))
}

fn contender_key(prefix: &[u8], lease: i64) -> Bytes {
    [prefix, etcd_lease_text(lease).as_bytes()].concat().into()
}

pub(crate) fn revision_of(header: Option<ResponseHeader>) -> i64 {
    header.map_or(0, |header| header.revision)
}

pub(crate) fn deletion(key: &Bytes) -> Request {
    Request::DeleteRange(DeleteRangeRequest { key: key.clone(), ..DeleteRangeRequest::default() })
}

/// Runs `write` if the key has this create or mod revision.
pub(crate) async fn write_if(
    call: &Call,
    key: &Bytes,
    revision: Operand,
    write: Request,
) -> Result<TxnResponse, Error> {
    write_if_all(call, vec![compare(key, revision)], write).await
}

fn compare(key: &Bytes, revision: Operand) -> Compare {
    let is_create = matches!(revision, Operand::CreateRevision(_));
    Compare {
        key: key.clone(),
        target: if is_create { CompareTarget::Create } else { CompareTarget::Mod }.into(),
        operand: Some(revision),
        ..Compare::default()
    }
}

async fn write_if_all(
    call: &Call,
    compare: Vec<Compare>,
    write: Request,
) -> Result<TxnResponse, Error> {
    let success = vec![RequestOp { request: Some(write) }];
    let request = TxnRequest { compare, success, failure: Vec::new() };
    Ok(txn::run(&call.admit(Effect::Write).await?, &call.server().turns, request).await?.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shared_key_is_withdrawn_only_behind_an_earlier_contender() {
        let head = KeyValue { key: "jobs/1".into(), create_revision: 5, ..KeyValue::default() };
        let guard = still_ahead(&head, 0, 6).map(|it| (it.key, it.operand));
        assert_eq!(guard, Some((head.key.clone(), Some(Operand::CreateRevision(5)))));
        for (tried, own) in [(0, 5), (0, 4), (5, 6)] {
            assert!(still_ahead(&head, tried, own).is_none(), "tried {tried}, own {own}");
        }
    }

    #[test]
    fn keys_are_spelt_as_by_gos_concurrency_package() {
        let keys = [0x694d_0a1f, -255, i64::MIN].map(|lease| contender_key(b"jobs/", lease));
        assert_eq!(keys, ["jobs/694d0a1f", "jobs/-ff", "jobs/-8000000000000000"]);
    }
}
