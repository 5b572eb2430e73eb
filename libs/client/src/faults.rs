//! Deliberate bugs that simulations must notice. The real runtime never has them.
//!
//! Each function spoils an input or an output of a decision. A bug that leaves out a whole step is one line at that step.

use plinth_api::commit_proxy::CommitRequest;
use plinth_api::storage::RowChanges;
use plinth_runtime::Runtime;
use plinth_types::{Key, KeyRange, Mutation, Version};

use crate::topology::Followed;

/// The client is served while the cluster is being restored, as only the restore itself should be.
pub(crate) fn on_followed(runtime: &Runtime, followed: &mut Followed) {
    followed.is_restorer = runtime.fault("client.served_while_restoring");
}

/// No route is checked, so every call takes the direct one.
pub(crate) fn on_peers<T: Default>(runtime: &Runtime, peers: T) -> T {
    if runtime.fault("client.uses_no_relays") { T::default() } else { peers }
}

/// Returns a recent version that takes the place of the latest one.
pub(crate) fn old_read_version(
    runtime: &Runtime,
    recent: impl FnOnce() -> Option<Version>,
) -> Option<Version> {
    if runtime.fault("client.old_read_version") { recent() } else { None }
}

/// A selector names the key after the right one.
pub(crate) fn on_selector(runtime: &Runtime, number: usize) -> usize {
    number + usize::from(runtime.fault("client.selector_off_by_one"))
}

/// A transaction does not conflict with the commits that write its idempotency records.
pub(crate) fn on_id_reads<'a>(runtime: &Runtime, keys: &'a [Key]) -> &'a [Key] {
    if runtime.fault("client.id_not_read") { &[] } else { keys }
}

/// A commit does not read the marker that it has just got, so several of its attempts can commit.
pub(crate) fn on_marked(runtime: &Runtime, request: &mut CommitRequest) {
    if runtime.fault("client.mark_not_read") {
        request.reads.pop();
    }
}

/// A group of puts omits its first one, or a group of updates does not conflict with the writes of its keys.
pub(crate) fn on_group(runtime: &Runtime, reads: &mut Vec<KeyRange>, mutations: &mut [Mutation]) {
    if reads.is_empty() {
        if runtime.fault("client.group_omits_write") {
            mutations[0] = Mutation::Set { key: Key::from("omitted"), value: "".into() };
        }
    } else if runtime.fault("client.group_without_conflicts") {
        reads.retain(|range| range.from.is_system());
    }
}

/// A round that responds without a commit reads at a cached version.
pub(crate) fn on_round_version(runtime: &Runtime, needs_latest: bool) -> bool {
    needs_latest && !runtime.fault("client.round_at_cached_version")
}

/// A member does not see the writes of those before it.
pub(crate) fn on_member_rows<'a, T>(runtime: &Runtime, latest: &'a T, stored: &'a T) -> &'a T {
    if runtime.fault("client.member_misses_earlier_writes") { stored } else { latest }
}

/// A version counts as gone, although a replica that is down or behind may have it.
pub(crate) fn on_absent_replica(runtime: &Runtime, may_have_version: bool) -> bool {
    may_have_version && !runtime.fault("client.ignores_absent_replica")
}

/// A feed takes a stalled replica for a current one.
pub(crate) fn on_lag(runtime: &Runtime, is_behind: bool) -> bool {
    is_behind && !runtime.fault("client.feed_trusts_stalled_replica")
}

/// A feed of several shards advances with the fastest of them.
pub(crate) fn before_merge(runtime: &Runtime, one: &mut RowChanges, other: &mut RowChanges) {
    if runtime.fault("client.feed_ahead") {
        let newest = one.version.max(other.version);
        one.version = newest;
        other.version = newest;
    }
}
