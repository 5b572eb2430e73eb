//! Divides a storage's space into live data, history and garbage, from figures in memory.

use plinth_api::space::StorageSpace;
use plinth_types::KeyRange;

use crate::refusal::Refusal;
use crate::shard::stream::Stream;
use crate::support::env::Env;
use crate::support::shards::Shards;
use crate::tasks::retention::hold_usage;
use crate::tasks::statistics::Statistics;

/// The garbage in value files, as of the last round of the reclaimer.
#[derive(Clone, Copy, Default)]
pub(super) struct FileGarbage {
    pub(super) bytes: u64,
    /// The part in files that the history refers to. It counts as history.
    pub(super) referred_bytes: u64,
}

pub(super) fn measure(
    env: &Env,
    shards: &Shards,
    statistics: &mut Statistics,
    files: FileGarbage,
) -> Result<StorageSpace, Refusal> {
    let served = shards.streams().flat_map(Stream::served_ranges);
    let ranges: Vec<KeyRange> =
        served.filter_map(|range| range.intersection(&KeyRange::user_keys())).collect();
    let live = statistics.estimate(&ranges);
    let live = live.ok_or(Refusal::Starting("the storage is still sampling its data"))?;

    let engine = env.store.rows().counters();
    let garbage_bytes = files.bytes.saturating_sub(files.referred_bytes) + engine.garbage_bytes;

    // The size of the history includes the large values that it shares with current rows.
    let archived_bytes = shards.history_bytes();
    let unexplained_bytes = engine.stored_bytes.saturating_sub(live.bytes + garbage_bytes);
    let history_bytes = archived_bytes.min(unexplained_bytes).max(files.referred_bytes);

    Ok(StorageSpace {
        service: env.context.service().clone(),
        live_bytes: live.bytes,
        history_bytes,
        held_bytes: hold_usage(env, shards).held_bytes.min(history_bytes),
        garbage_bytes,
    })
}
