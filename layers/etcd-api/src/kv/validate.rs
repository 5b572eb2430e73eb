//! Refuses malformed requests as etcd does, and lists the keys that a Txn may use. No I/O.

use std::collections::BTreeSet;

use plinth_etcd::{
    CompareTarget, PutRequest, RangeRequest, Request, RequestOp, SortOrder, SortTarget, Status,
    TxnRequest,
};
use plinth_system_config::Permission;
use plinth_types::{Key, KeyRange, RangeSet};

use super::lookahead::requests;
use crate::convert::{etcd_key_range, requested_version};

/// The limit on the compares and operations of all levels together, unless three full lists exceed it.
const TOTAL_LIMIT: usize = 10_000;

/// Refuses a Txn with too many operations. `limit` bounds its longest list, and a nested Txn gets what its parents leave,
/// as with etcd's `--max-txn-ops`.
pub(crate) fn check_size(txn: &TxnRequest, limit: usize) -> Result<(), Status> {
    match count_parts(txn, limit) {
        Some(parts) if parts <= TOTAL_LIMIT.max(3 * limit) => Ok(()),
        _ => Err(Status::TOO_MANY_OPS),
    }
}

/// Returns the number of compares and operations at all levels, or `None` if a list is too long.
fn count_parts(txn: &TxnRequest, limit: usize) -> Option<usize> {
    let lengths = [txn.compare.len(), txn.success.len(), txn.failure.len()];
    let left = limit.checked_sub(lengths.into_iter().max().unwrap_or(0))?;

    let mut parts = lengths.iter().sum();
    for operation in txn.success.iter().chain(&txn.failure) {
        if let Some(Request::Txn(nested)) = &operation.request {
            parts += count_parts(nested, left)?;
        }
    }
    Some(parts)
}

/// The keys that a Txn may use, whichever branches it takes.
#[derive(Debug, Default)]
pub(crate) struct Footprint {
    /// The grants that the caller needs.
    pub(crate) accesses: Vec<(Permission, KeyRange)>,
    /// The leases to which keys may be attached.
    pub(crate) leases: BTreeSet<i64>,
    /// The keys that decide what is written. A range counts as its first key.
    pub(super) guards: BTreeSet<Key>,
    /// True if a guard's value or lease matters, so that the Txn conflicts with every write of it.
    pub(super) depends_on_contents: bool,
    /// True if something is read before the commit.
    reads_first: bool,
    /// True if that includes a range, which would be costly to read twice, or the compaction floor, which the commit
    /// does not check.
    needs_latest: bool,
}

impl Footprint {
    /// Validates a Txn and returns its footprint.
    pub(crate) fn of(txn: &TxnRequest) -> Result<Footprint, Status> {
        let mut footprint = Footprint::default();
        footprint.add_txn(txn)?;
        for branch in [&txn.success, &txn.failure] {
            // Only a put can collide with another write, and nearly every branch has a single plain operation.
            let may_collide = |request: &Request| match request {
                Request::Put(_) => branch.len() > 1,
                Request::Txn(_) => true,
                Request::Range(_) | Request::DeleteRange(_) => false,
            };
            if requests(branch).any(may_collide) {
                written_by(branch)?;
            }
        }
        Ok(footprint)
    }

    /// Returns the first key of each range that may be written.
    pub(super) fn written_keys(&self) -> impl Iterator<Item = &Key> {
        self.written_ranges().map(|range| &range.from)
    }

    pub(super) fn written_ranges(&self) -> impl Iterator<Item = &KeyRange> {
        let writes =
            self.accesses.iter().filter(|(permission, _)| *permission == Permission::Write);
        writes.map(|(_, range)| range)
    }

    /// Returns true if the first attempt should read at a cached version, and let its commit check what it read.
    pub(super) fn suits_cached_version(&self) -> bool {
        self.reads_first && !self.needs_latest && self.written_keys().next().is_some()
    }

    fn add_txn(&mut self, txn: &TxnRequest) -> Result<(), Status> {
        for compare in &txn.compare {
            let range = self.add_early_read(&compare.key, &compare.range_end)?;
            self.guards.insert(range.from.clone());
            self.depends_on_contents |=
                matches!(compare.target(), CompareTarget::Value | CompareTarget::Lease);
            self.accesses.push((Permission::Read, range));
        }
        for operation in txn.success.iter().chain(&txn.failure) {
            // etcd gives this error for an empty operation.
            match operation.request.as_ref().ok_or(Status::KEY_NOT_FOUND)? {
                Request::Range(range) => {
                    self.accesses.push((Permission::Read, validate_range(range)?));
                    self.needs_latest |= requested_version(range.revision).is_some();
                }
                Request::Put(put) => self.add_put(put)?,
                Request::DeleteRange(delete) => {
                    let range = self.add_early_read(&delete.key, &delete.range_end)?;
                    self.add_write(range, delete.prev_kv);
                }
                Request::Txn(nested) => self.add_txn(nested)?,
            }
        }
        Ok(())
    }

    fn add_put(&mut self, put: &PutRequest) -> Result<(), Status> {
        require_key(&put.key)?;
        if put.ignore_value && !put.value.is_empty() {
            return Err(Status::VALUE_PROVIDED);
        }
        if put.ignore_lease && put.lease != 0 {
            return Err(Status::LEASE_PROVIDED);
        }
        if put.lease != 0 {
            self.leases.insert(put.lease);
        }
        let key = Key(put.key.clone());
        self.add_write(KeyRange::single(&key), put.prev_kv);
        if put.ignore_value || put.ignore_lease {
            self.guards.insert(key);
            self.depends_on_contents = true;
        }
        self.reads_first |= put.ignore_value || put.ignore_lease || put.lease != 0;
        Ok(())
    }

    fn add_early_read(&mut self, key: &[u8], range_end: &[u8]) -> Result<KeyRange, Status> {
        require_key(key)?;
        self.reads_first = true;
        self.needs_latest |= !range_end.is_empty();
        Ok(etcd_key_range(key, range_end))
    }

    fn add_write(&mut self, range: KeyRange, returns_previous: bool) {
        if returns_previous {
            self.accesses.push((Permission::Read, range.clone()));
        }
        self.accesses.push((Permission::Write, range));
    }
}

/// Returns true if any branch of a Txn has a put or a delete.
pub(crate) fn etcd_may_write(txn: &TxnRequest) -> bool {
    txn.success.iter().chain(&txn.failure).any(|operation| match &operation.request {
        Some(Request::Put(_) | Request::DeleteRange(_)) => true,
        Some(Request::Txn(nested)) => etcd_may_write(nested),
        Some(Request::Range(_)) | None => false,
    })
}

/// Validates a Range and returns its keys.
pub(super) fn validate_range(request: &RangeRequest) -> Result<KeyRange, Status> {
    require_key(&request.key)?;
    if SortOrder::try_from(request.sort_order).is_err()
        || SortTarget::try_from(request.sort_target).is_err()
    {
        return Err(Status::INVALID_SORT_OPTION);
    }
    Ok(etcd_key_range(&request.key, &request.range_end))
}

fn require_key(key: &[u8]) -> Result<(), Status> {
    if key.is_empty() { Err(Status::EMPTY_KEY) } else { Ok(()) }
}

/// The keys that some operations may put or delete.
#[derive(Default)]
struct WrittenKeys {
    puts: BTreeSet<Key>,
    deletes: RangeSet,
}

impl WrittenKeys {
    fn put(&mut self, key: Key) -> Result<(), Status> {
        let is_new = !self.deletes.contains(&key) && self.puts.insert(key);
        if is_new { Ok(()) } else { Err(Status::DUPLICATE_KEY) }
    }

    fn check_delete(&self, range: &KeyRange) -> Result<(), Status> {
        match self.puts.range::<Key, _>(range.bounds()).next() {
            Some(_) => Err(Status::DUPLICATE_KEY),
            None => Ok(()),
        }
    }

    /// Adds the branches of a nested Txn. Only one of them runs, so they may write the same keys.
    fn add_either(&mut self, mut one: WrittenKeys, other: WrittenKeys) -> Result<(), Status> {
        let deletes: Vec<KeyRange> = one.deletes.into_iter().chain(other.deletes).collect();
        one.puts.extend(other.puts);

        deletes.iter().try_for_each(|range| self.check_delete(range))?;
        one.puts.into_iter().try_for_each(|key| self.put(key))?;
        deletes.iter().for_each(|range| self.deletes.insert(range));
        Ok(())
    }
}

/// Returns what a branch may write, unless one run of it could put a key and also put or delete it. A revision thus
/// has at most one event for each key. Deletes may overlap each other.
fn written_by(branch: &[RequestOp]) -> Result<WrittenKeys, Status> {
    let mut all = WrittenKeys::default();
    for request in requests(branch) {
        match request {
            Request::Put(put) => all.put(Key(put.key.clone()))?,
            Request::DeleteRange(delete) => {
                let range = etcd_key_range(&delete.key, &delete.range_end);
                all.check_delete(&range)?;
                all.deletes.insert(&range);
            }
            Request::Txn(nested) => {
                all.add_either(written_by(&nested.success)?, written_by(&nested.failure)?)?
            }
            Request::Range(_) => {}
        }
    }
    Ok(all)
}

#[cfg(test)]
mod tests {
    use plinth_etcd::{Compare, DeleteRangeRequest};

    use super::*;

    fn put(key: &'static str) -> Request {
        Request::Put(PutRequest { key: key.into(), ..PutRequest::default() })
    }

    fn get(key: &'static str) -> Request {
        Request::Range(RangeRequest { key: key.into(), ..RangeRequest::default() })
    }

    fn delete(key: &'static str, end: &'static str) -> Request {
        Request::DeleteRange(DeleteRangeRequest {
            key: key.into(),
            range_end: end.into(),
            prev_kv: false,
        })
    }

    fn txn(success: Vec<Request>, failure: Vec<Request>) -> TxnRequest {
        let list =
            |all: Vec<Request>| all.into_iter().map(|it| RequestOp { request: Some(it) }).collect();
        TxnRequest { compare: Vec::new(), success: list(success), failure: list(failure) }
    }

    fn nested(success: Vec<Request>, failure: Vec<Request>) -> Request {
        Request::Txn(txn(success, failure))
    }

    fn error(success: Vec<Request>) -> Option<Status> {
        Footprint::of(&txn(success, Vec::new())).err()
    }

    #[test]
    fn a_key_is_written_at_most_once_on_any_path() {
        for duplicate in [
            vec![put("a"), get("a"), put("a")],
            vec![put("b"), delete("a", "c")],
            vec![delete("a", "\0"), put("b")],
            vec![put("a"), nested(vec![], vec![put("a")])],
            vec![nested(vec![put("a")], vec![]), nested(vec![], vec![delete("a", "")])],
            vec![nested(vec![put("a"), put("a")], vec![])],
        ] {
            assert_eq!(error(duplicate.clone()), Some(Status::DUPLICATE_KEY), "{duplicate:?}");
        }
        for allowed in [
            vec![delete("a", "c"), delete("b", "d"), put("d")],
            vec![nested(vec![put("a"), put("b")], vec![put("a"), delete("b", "")])],
            vec![put("b"), delete("c", "a")],
        ] {
            assert_eq!(error(allowed.clone()), None, "{allowed:?}");
        }
    }

    #[test]
    fn nested_lists_share_the_limit_on_operations() {
        let error = |success| check_size(&txn(success, Vec::new()), 128).err();
        assert_eq!(error(vec![get("a"); 128]), None);
        assert_eq!(error(vec![get("a"); 129]), Some(Status::TOO_MANY_OPS));
        let with_nested = |length| vec![get("a"), nested(vec![get("a"); length], vec![])];
        assert_eq!(error(with_nested(126)), None);
        assert_eq!(error(with_nested(127)), Some(Status::TOO_MANY_OPS));
        let wide = vec![nested(vec![nested(vec![get("a"); 30], vec![]); 30], vec![]); 30];
        assert_eq!(error(wide), Some(Status::TOO_MANY_OPS));
    }

    #[test]
    fn both_branches_need_their_grants() {
        let previous = PutRequest { key: "p".into(), prev_kv: true, ..PutRequest::default() };
        let mut request =
            txn(vec![Request::Put(previous)], vec![nested(vec![get("g")], vec![delete("d", "")])]);
        request.compare.push(Compare { key: "c".into(), ..Compare::default() });
        let (read, write) = (Permission::Read, Permission::Write);
        let expected = [(read, "c"), (read, "p"), (write, "p"), (read, "g"), (write, "d")];
        let expected =
            expected.map(|(permission, key)| (permission, KeyRange::single(&key.into())));
        assert_eq!(Footprint::of(&request).unwrap().accesses, expected);
    }

    #[test]
    fn only_a_conditional_write_of_single_keys_starts_at_a_cached_version() {
        let suits = |compares: usize, success| {
            let compare = vec![Compare { key: "a".into(), ..Compare::default() }; compares];
            Footprint::of(&TxnRequest { compare, ..txn(success, vec![get("a")]) })
                .unwrap()
                .suits_cached_version()
        };
        assert!(suits(1, vec![put("a")]) && suits(0, vec![delete("a", "")]));
        assert!(
            !suits(0, vec![put("a")]) && !suits(1, vec![]) && !suits(1, vec![delete("a", "b")])
        );
    }
}
