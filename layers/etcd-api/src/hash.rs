//! Hash and HashKV, which hash the users' keys as the storages on this gateway's node return them.
//!
//! Clients compare the hashes of all members, so each gateway reads its own node's replicas and no others in their place. A
//! shard that has no replica there is read from another node, so that every hash covers all keys.
//!
//! The hash is the sum of the rows' hashes. It therefore does not depend on shards, pages or their order, and shards can be read
//! concurrently. It leaves out the history, of which replicas keep different amounts.

use futures::{StreamExt as _, stream};
use plinth_api::storage::{READ_RANGE_ROWS, RangeContent, RangeRead, RangeRowsRequest};
use plinth_api::{ErrorCode, Target};
use plinth_data::engine::Scoped;
use plinth_data::reader::{PAGE_ROWS, ROW_OVERHEAD};
use plinth_data::{LatestChange, Topology};
use plinth_etcd::{HashKvRequest, HashKvResponse, HashRequest, HashResponse, Status};
use plinth_service::Failure;
use plinth_system_config::Service;
use plinth_types::{KEY_LIMIT, KeyRange, KeyRow, LARGE_VALUE_LIMIT, NodeId, Tag, Version};

use super::call::{Call, Effect};
use super::convert::{etcd_revision, requested_version};
use super::error::Error;
use super::patience::patiently;

/// The shards that one call reads at a time.
const CONCURRENT_SHARDS: usize = 4;
/// A page ends with the row at which it reaches this size.
const PAGE_BYTES: usize = 1 << 20;
const PAGE_MEMORY: usize = PAGE_BYTES + KEY_LIMIT + LARGE_VALUE_LIMIT + PAGE_ROWS * ROW_OVERHEAD;
/// The hash of no keys. JSON would leave out a hash of 0.
const EMPTY: u32 = 1;

pub(super) async fn hash(call: &Call, _: HashRequest) -> Result<HashResponse, Error> {
    let HashKvResponse { header, hash, .. } = hash_kv(call, HashKvRequest::default()).await?;
    Ok(HashResponse { header, hash })
}

pub(super) async fn hash_kv(call: &Call, request: HashKvRequest) -> Result<HashKvResponse, Error> {
    let scoped = authorize(call).await?;
    let LatestChange { version: latest, last_change } = scoped.latest_change().await?;
    let floor = scoped.compaction_floor(latest).await?;
    let topology = scoped.topology().await?;
    drop(scoped);

    let requested = requested_version(request.revision);
    if requested.is_some_and(|it| it > latest) {
        return Err(Status::FUTURE_REVISION.into());
    }
    if requested.is_some_and(|it| it < floor) {
        return Err(Status::COMPACTED.into());
    }

    // The history of a quiet cluster may no longer reach back to its last change.
    let revision = requested.unwrap_or(last_change);
    let version = if revision >= last_change { latest } else { revision };
    let _held = call.server().gateway.engine.long_reads().hold(version);

    // The shards may change meanwhile. That costs only concurrency, since each page is routed again.
    let shards = topology.live.recorded.shards.user_shards();
    let parts: Vec<_> = shards.map(|(range, _)| hash_range(call, range, version)).collect();
    let mut parts = stream::iter(parts).buffer_unordered(CONCURRENT_SHARDS);
    let mut hash = EMPTY;
    while let Some(part) = parts.next().await {
        hash = hash.wrapping_add(part?);
    }

    Ok(HashKvResponse {
        header: call.header(etcd_revision(last_change)),
        hash,
        compact_revision: if floor == Version::ZERO { -1 } else { etcd_revision(floor) },
        hash_revision: etcd_revision(revision),
    })
}

/// A hash reveals something about every key. It may take minutes, so each page checks the caller again.
async fn authorize(call: &Call) -> Result<Scoped<'_>, Error> {
    let scoped = call.admit(Effect::Read).await?;
    scoped.principal().may_copy_everything()?;
    Ok(scoped)
}

async fn hash_range(call: &Call, range: KeyRange, version: Version) -> Result<u32, Error> {
    let (mut hash, mut rest) = (0_u32, Some(range));
    while let Some(range) = rest {
        let (page, unread) = patiently(|| hash_page(call, &range, version)).await?;
        (hash, rest) = (hash.wrapping_add(page), unread);
    }
    Ok(hash)
}

/// Hashes the first rows of a range, and returns the rest of the range.
async fn hash_page(
    call: &Call,
    range: &KeyRange,
    version: Version,
) -> Result<(u32, Option<KeyRange>), Error> {
    let scoped = authorize(call).await?;
    let _memory = scoped.reserve(PAGE_MEMORY).await?;

    let topology = scoped.topology().await?;
    let Some((shard, tag)) = topology.live.recorded.shards.within(range).next() else {
        return Ok((0, None));
    };
    let storage = replica(&topology, tag, &call.context().service().node)?;

    // A long scan outlasts the storages' window, so it reads from their history.
    let epoch = topology.epoch();
    let request = RangeRowsRequest {
        epoch,
        version,
        read: RangeRead { range: shard.clone(), limit: PAGE_ROWS as u32, reverse: false },
        limit_bytes: PAGE_BYTES as u32,
        content: RangeContent::Rows { value_limit: u32::MAX },
        is_past: true,
    };
    let (peers, limit) = (call.context().peers(), scoped.deadline());
    let page = peers.call(&storage, &READ_RANGE_ROWS, &request, Some(epoch), limit).await;
    let page = page.map_err(|error| read_error(error.into()))?;

    let next = page.rest.map(|rest| rest.from).or(shard.to);
    let rest = next.map(|from| KeyRange { from, to: range.to.clone() });
    Ok((hash_rows(&page.rows), rest.filter(|rest| !rest.is_empty())))
}

/// Returns the storage that holds a shard on `node`, or any running one if the shard has no replica there.
fn replica(topology: &Topology, tag: Tag, node: &NodeId) -> Result<Target, Failure> {
    let team = topology.live.config.layout.team(tag);
    let local = team.iter().find_map(|member| match &member.service {
        Service::Up(pid) => (pid.node == *node).then_some(Some(pid)),
        Service::Down(service) => (service.node == *node).then_some(None),
    });

    let pid = local.unwrap_or_else(|| topology.storages(tag).next());
    pid.map(Target::from).ok_or_else(|| {
        Failure::new(ErrorCode::NotReady, format!("the storage of shard {tag} is not running"))
    })
}

fn read_error(failure: Failure) -> Error {
    // The version is committed, so this replica only lags.
    if failure.0.code == ErrorCode::FutureVersion {
        return Error::caused(Status::TIMEOUT, failure);
    }
    failure.into()
}

/// Every release must compute the same hash, or members would appear to differ during an upgrade.
fn hash_rows(rows: &[KeyRow]) -> u32 {
    rows.iter().map(hash_row).fold(0, u32::wrapping_add)
}

fn hash_row(KeyRow { key, row }: &KeyRow) -> u32 {
    let (changed, created) = (row.changed.unwrap_or_default(), row.created.unwrap_or_default());
    let numbers = [key.0.len() as u64, changed.0, created.0, row.count].map(u64::to_be_bytes);
    let lease = row.lease.map_or(0, |id| id.0).to_be_bytes();
    let parts: [&[u8]; 4] = [numbers.as_flattened(), &lease, key.as_bytes(), row.value.as_bytes()];
    let crc = parts.into_iter().fold(0, crc32c::crc32c_append);

    // A CRC is linear, so the same damage in two rows could cancel out in the sum. Mixing loses no bit, and prevents that.
    let mixed = (crc ^ (crc >> 16)).wrapping_mul(0x9e37_79b1);
    mixed ^ (mixed >> 15)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use plinth_types::{LeaseId, Row};

    use super::*;

    fn row(key: &str, value: &str) -> KeyRow {
        KeyRow { key: key.into(), row: Row::new(value.into(), Some(Version(5))) }
    }

    #[test]
    fn pages_add_up_to_the_same_hash_wherever_they_end() {
        let rows = [row("a", "1"), row("b", "2"), row("c", "3")];
        for end in 0..=rows.len() {
            let (first, second) = rows.split_at(end);
            assert_eq!(hash_rows(second).wrapping_add(hash_rows(first)), hash_rows(&rows));
        }
    }

    #[test]
    fn any_difference_changes_the_hash() {
        let changed = |change: fn(&mut Row)| {
            let mut first = row("a", "1");
            change(&mut first.row);
            vec![first, row("b", "2")]
        };
        let replicas = [
            changed(|_| {}),
            changed(|it| it.value = "3".into()),
            changed(|it| it.changed = Some(Version(6))),
            changed(|it| it.created = Some(Version(4))),
            changed(|it| it.count = 2),
            changed(|it| it.lease = Some(LeaseId(7))),
            vec![row("a", "1")],
            vec![row("a", "2"), row("b", "1")],
            vec![row("a1", ""), row("b", "2")],
        ];

        let hashes: BTreeSet<u32> = replicas.iter().map(|rows| hash_rows(rows)).collect();
        assert_eq!(hashes.len(), replicas.len());
    }
}
