//! Copies the changes that a restore needs from the backup's log into the cluster, as sorted layers (see `merge`).
//!
//! | key below `\xff/backup/stage/restore/` or `\xff/backup/stage/dry-run/` | value |
//! |---|---|
//! | `layer/` number, section, row | the packed entries of one layer in one [`Section`] |
//! | `ttl/` lease id | the seconds that the lease had left, see `ttl` |
//!
//! No backup contains these rows.

use futures::TryStreamExt as _;
use plinth_client::{Lease, RenewalBatch, StoredClock};
use plinth_data::undo::Marker;
use plinth_system_config::backup::Target;
use plinth_types::{BACKUP_KEYS, Key, KeyRange, Mutation, Value};

use super::merge::{Entries, Layer};
use super::{Restoring, packed};
use crate::format::{Action, Entry};
use crate::jobs::claim::Claim;
use crate::jobs::env::Env;
use crate::{Error, Replay, Store};

/// A layer is closed once it has as many bytes as this many objects.
const LAYER_OBJECTS: usize = 8;
/// The packed rows that are read ahead, in all layers together. Each layer gets at least one.
const READ_AHEAD: usize = 32;

/// A range of the backup that a restore reads in key order.
#[derive(Clone, Copy)]
pub(super) enum Section {
    /// The selected keys.
    Keys,
    /// Their lease rows, which data from below format level 25 stores.
    KeyLeases,
    /// The records of all leases.
    Leases,
    /// The lease clock.
    Clock,
    /// The row that shows that the original cluster was itself replacing keys.
    Marker,
    /// The renewals that the leases' records lack.
    Renewals,
}

impl Section {
    const ALL: [Section; 6] = [
        Section::Keys,
        Section::KeyLeases,
        Section::Leases,
        Section::Clock,
        Section::Marker,
        Section::Renewals,
    ];

    pub(super) fn range(self, target: &Target) -> KeyRange {
        let keys = target.range.clone().unwrap_or_else(|| KeyRange::of_prefix(&target.prefix));
        match self {
            Section::Keys => keys,
            Section::KeyLeases => {
                KeyRange { from: keys.from.lease_row(), to: keys.to.as_ref().map(Key::lease_row) }
            }
            Section::Leases => {
                let [records, _] = Lease::rows_of(&[]);
                records
            }
            Section::Renewals => RenewalBatch::rows(),
            Section::Clock => StoredClock::rows(),
            Section::Marker => KeyRange::single(&Marker::key()),
        }
    }
}

/// Returns a key among the job's staged rows.
pub(super) fn key(job: &Restoring, parts: &[&[u8]]) -> Key {
    let kind: &[u8] = if job.is_dry_run { b"stage/dry-run/" } else { b"stage/restore/" };
    [&[BACKUP_KEYS, kind][..], parts].concat().concat().into()
}

/// Returns the mutation that removes the job's staged rows.
pub(super) fn clear(job: &Restoring) -> Mutation {
    Mutation::ClearRange(KeyRange::of_prefix(&key(job, &[])))
}

fn layer_key(job: &Restoring, number: u32, section: &[u8]) -> Key {
    key(job, &[b"layer/", &number.to_be_bytes(), section])
}

/// Returns the staged layers of a section, oldest first.
pub(super) fn layers<'a>(env: &'a Env, job: &Restoring, section: Section) -> Vec<Entries<'a>> {
    let rows = READ_AHEAD.div_ceil(job.layers.max(1) as usize);
    let layer = |number| packed::unpack(env, &layer_key(job, number, &[section as u8]), rows);
    (0..job.layers).map(layer).collect()
}

/// Reads and checks the log up to the restored version. A successor continues after the last complete layer.
pub(super) async fn run(
    env: &Env,
    claim: &Claim<'_, Restoring>,
    store: &Store,
    target: &Target,
) -> Result<(), Error> {
    let job = claim.job().await;
    if job.layers == 0 {
        // A dry run replaces an unfinished one, whose rows are still there.
        claim.commit(vec![clear(&job)], |_| {}).await?;
    }
    let replay = Replay::new(store, &job.restore).await?.without_pages();
    let mut layers = Section::ALL.map(|section| Layer::new(section.range(target)));
    let (mut steps, mut size) = (replay.steps(job.staged), 0);
    while let Some(step) = steps.try_next().await? {
        for mut entry in step.entries {
            if job.is_dry_run {
                drop_value(&mut entry);
            }
            for layer in &mut layers {
                size += if layer.apply(&entry) { entry.size() } else { 0 };
            }
        }
        let (next, percent) = (step.position + 1, replay.percent(step.position + 1));
        claim.edit(|job| (job.percent, job.bytes) = (percent / 10, job.bytes + step.bytes)).await;
        if size >= LAYER_OBJECTS * env.limits.object_bytes {
            store_layer(env, claim, &mut layers, next).await?;
            size = 0;
        }
    }
    if size > 0 {
        store_layer(env, claim, &mut layers, usize::MAX).await?;
    }
    Ok(())
}

/// Counting needs no user's value.
fn drop_value(entry: &mut Entry) {
    if let (false, Action::Set(value) | Action::SetRow(value, _)) =
        (entry.key.is_system(), &mut entry.action)
    {
        *value = Value::default();
    }
}

/// Stores the next layer, which has the changes of the objects before position `next`.
async fn store_layer(
    env: &Env,
    claim: &Claim<'_, Restoring>,
    layers: &mut [Layer; Section::ALL.len()],
    next: usize,
) -> Result<(), Error> {
    let job = claim.job().await;
    // A predecessor may have stored a part of a longer layer under this number.
    let leftovers = KeyRange::of_prefix(&layer_key(&job, job.layers, &[]));
    let (mut mutations, mut size) = (vec![Mutation::ClearRange(leftovers)], 0);
    for (section, layer) in Section::ALL.into_iter().zip(layers) {
        let rows = packed::pack(&layer_key(&job, job.layers, &[section as u8]), layer.take())?;
        for row in rows {
            size += row.size();
            mutations.push(row);
            if size >= env.limits.commit_bytes {
                claim.commit(std::mem::take(&mut mutations), |_| {}).await?;
                size = 0;
            }
        }
    }
    claim
        .commit(mutations, |record| {
            (record.job.layers, record.job.staged) = (job.layers + 1, next);
            record.error = None;
        })
        .await
        .map(drop)
}
