//! What a storage has on disk: which tables and rows there are, and how they are read back.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use plinth_api::storage::KeyValue;
use plinth_service::read_kept_config;
use plinth_store::record::{self, RecordError};
use plinth_store::{Batch, Direction, Rows, Store, StoreError};
use plinth_system_config::{DecodeError, EpochStart, Recorded, keys};
use plinth_types::{Epoch, Key, KeyRange, Tag, Value, Version};
use serde::{Deserialize, Serialize};

use crate::format::history::archive::Archive;
use crate::format::history::remnants::Remnants;
use crate::format::old_data::CURSOR;
use crate::format::old_data::value_table::SEQUENCE;
use crate::format::tables::{Base as _, OnDisk, SCAN, split};
pub use crate::format::tables::{META, SYSTEM, TABLES, USER};

/// The row of the kept configuration.
pub const CONFIG: &[u8] = b"config";
/// The row that repeats the kept configuration's format level, for a recovery that finds no readable configuration.
const LEVEL: &[u8] = b"level";
/// The row that repeats the start of the kept configuration's epoch, for the same purpose.
const EPOCH_START: &[u8] = b"epoch_start";

const FORMAT: u8 = 1;
/// The format of the record of a copy.
const COPY_FORMAT: u8 = 2;
/// The format of the record of a copy that was begun below format level 9. Its pages have bare
/// values, and the versions come last, as rows of their own.
const OLD_COPY_FORMAT: u8 = 1;
const TAGS: &[u8] = b"tag/";
const ASSIGNED: &[u8] = b"assigned/";
const ANCESTORS: &[u8] = b"retired/";
const RELEASED: &[u8] = b"released/";
const COPIES: &[u8] = b"copy/";
const PARTS: &[u8] = b"part/";

/// A version with the epoch that it belongs to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Position {
    /// The epoch.
    pub epoch: Epoch,
    /// The version.
    pub version: Version,
}

/// How far a copy is, as it stands on disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyRecord {
    /// The tag's keys.
    pub ranges: Vec<KeyRange>,
    /// The logs have been followed to here; F at first, 0 before the first page.
    pub applied: Position,
    /// What the newest page is as of.
    pub newest: Position,
    /// Where the next page begins; none once everything has come.
    pub next: Option<Key>,
    /// Keys that have come.
    pub keys: u64,
    /// Bytes of keys and values that have come.
    pub bytes: u64,
}

impl CopyRecord {
    /// Returns the record of a copy that has no page yet.
    pub(crate) fn begin(mut ranges: Vec<KeyRange>) -> CopyRecord {
        ranges.retain(|range| !range.is_empty());
        ranges.sort();
        let next = ranges.first().map(|range| range.from.clone());
        let start = Position::default();
        CopyRecord { ranges, applied: start, newest: start, next, keys: 0, bytes: 0 }
    }
}

/// An incomplete copy, with the first key and the version of each of its parts, in key order.
pub type StoredCopy = (CopyRecord, Vec<(Key, Version)>);

/// What was found on disk.
#[derive(Clone, Debug)]
pub struct Found {
    /// How far each tag's keys are.
    pub tags: BTreeMap<Tag, Position>,
    /// Each tag's history.
    pub archives: BTreeMap<Tag, Archive>,
    /// The history of quiet tenants from below the floors of those archives.
    pub remnants: Remnants,
    /// Former parents whose history is still on disk.
    pub ancestors: BTreeSet<Tag>,
    /// Tags that an assignment has left out since their copy was begun.
    pub released: BTreeSet<Tag>,
    /// The copies that are not whole.
    pub copies: BTreeMap<Tag, StoredCopy>,
    /// The kept configuration, or its damage. That does not stop the storage, because the next configuration replaces it.
    pub kept: Result<Option<Recorded>, String>,
    /// The format level of the last configuration that was kept, even if that is damaged.
    pub format_level: Option<u32>,
    /// The start of that configuration's epoch.
    pub epoch_start: Option<EpochStart>,
    /// What the disk says that the store has lost of what was durable.
    pub lost: Option<String>,
}

/// Reads everything but the tags' keys.
///
/// # Errors
/// Anything that can't be read.
pub fn read(store: &dyn Store) -> Result<Found, ReadError> {
    let (copies, kept) = (read_copies(store)?, read_kept_config::<ReadError>(store, META, CONFIG)?);
    let mut tags = read_tags(store)?;
    // They are never there both. If they were, the half copy would be the one to believe.
    tags.retain(|tag, _| !copies.contains_key(tag));
    let archives = tags.iter().map(|(tag, at)| Ok((*tag, Archive::read(store, *tag, at.version)?)));
    let archives = archives.collect::<Result<_, StoreError>>()?;
    let ancestors = rows_of_tags(store, ANCESTORS)?.into_keys().collect();
    let released = rows_of_tags(store, RELEASED)?.into_keys().collect();
    let format_level = read_level(store)?;
    let epoch_start = read_epoch_start(store)?;
    Ok(Found {
        tags,
        archives,
        remnants: Remnants::read(store)?,
        ancestors,
        released,
        copies,
        kept,
        format_level,
        epoch_start,
        lost: None,
    })
}

/// Adds the row with the cluster's format level.
pub(crate) fn put_level(batch: &mut Batch, level: u32) {
    // The complement serves as a checksum.
    batch.put(META, LEVEL, [level.to_be_bytes(), (!level).to_be_bytes()].concat());
}

/// Returns `None` if the row is damaged or was never written. The next kept configuration replaces it.
fn read_level(store: &dyn Store) -> Result<Option<u32>, StoreError> {
    let row = match store.get(META, LEVEL) {
        Err(StoreError::Corrupt { .. }) => None,
        result => result?,
    };
    let Some(([level, complement], [])) = row.as_deref().map(<[u8]>::as_chunks::<4>) else {
        return Ok(None);
    };
    Ok(Some(u32::from_be_bytes(*level)).filter(|level| !level == u32::from_be_bytes(*complement)))
}

/// Adds the row with the start of the epoch.
pub(crate) fn put_epoch_start(batch: &mut Batch, EpochStart { version, unix_ms }: EpochStart) {
    // The third number serves as a checksum.
    let numbers = [version.0, unix_ms, !(version.0 ^ unix_ms)];
    batch.put(META, EPOCH_START, numbers.map(u64::to_be_bytes).concat());
}

/// Returns `None` if the row is damaged or was never written.
fn read_epoch_start(store: &dyn Store) -> Result<Option<EpochStart>, StoreError> {
    let row = match store.get(META, EPOCH_START) {
        Err(StoreError::Corrupt { .. }) => None,
        result => result?,
    };
    let Some((&[version, unix_ms, check], [])) = row.as_deref().map(<[u8]>::as_chunks::<8>) else {
        return Ok(None);
    };
    let [version, unix_ms, check] = [version, unix_ms, check].map(u64::from_be_bytes);
    Ok((check == !(version ^ unix_ms)).then_some(EpochStart { version: Version(version), unix_ms }))
}

/// Why a storage's directory can't be taken up.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The store refuses.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// A record is damaged.
    #[error("the record {row} is damaged")]
    Record {
        /// Which one.
        row: String,
        /// What is wrong with it.
        #[source]
        source: RecordError,
    },
    /// A row that no release has written.
    #[error("the row {row} is not a tag's")]
    Stray {
        /// Which one.
        row: String,
    },
    /// The kept configuration comes from a release that this one can't read.
    #[error("the kept configuration can't be read")]
    Config(#[from] DecodeError),
}

/// Returns the row with a tag's durable position.
pub(crate) fn tag_key(tag: Tag) -> Bytes {
    [TAGS, &tag.0.to_be_bytes()].concat().into()
}

pub(crate) fn put_position(batch: &mut Batch, tag: Tag, at: Position) -> Result<(), RecordError> {
    batch.put(META, tag_key(tag), record::seal(FORMAT, &at)?);
    Ok(())
}

/// Returns the row that marks a tag as assigned here. An idle tag has no position on disk, and must be known all the same.
pub(crate) fn assigned_key(tag: Tag) -> Bytes {
    [ASSIGNED, &tag.0.to_be_bytes()].concat().into()
}

/// Returns the row that marks a former parent, whose history its children still read.
pub(crate) fn ancestor_key(tag: Tag) -> Bytes {
    [ANCESTORS, &tag.0.to_be_bytes()].concat().into()
}

/// Returns the row that marks a tag whose team this storage has left. Without it, a restarted storage that joins the team
/// again could not tell its earlier copy from a new one. The first page of the new copy removes it.
pub(crate) fn released_key(tag: Tag) -> Bytes {
    [RELEASED, &tag.0.to_be_bytes()].concat().into()
}

/// Removes all records of a tag, but neither its keys nor the segments of its history.
pub(crate) fn delete_tag(batch: &mut Batch, tag: Tag) {
    batch.delete(META, tag_key(tag)).delete(META, assigned_key(tag)).delete(META, copy_key(tag));
    batch.delete(META, released_key(tag));
    delete_parts(batch, tag);
    Archive::delete_extent(batch, tag);
}

/// Returns the row with the progress of a tag's copy. A tag has either this row or a position.
pub(crate) fn copy_key(tag: Tag) -> Bytes {
    [COPIES, &tag.0.to_be_bytes()].concat().into()
}

pub(crate) fn copy_value(copy: &CopyRecord) -> Result<Bytes, RecordError> {
    record::seal(COPY_FORMAT, copy)
}

/// Returns the row with the version of the part of a copy that begins at a key.
pub(crate) fn part_key(tag: Tag, from: &Key) -> Bytes {
    [PARTS, &tag.0.to_be_bytes(), from.as_bytes()].concat().into()
}

pub(crate) fn part_value(as_of: Version) -> Result<Bytes, RecordError> {
    record::seal(FORMAT, &as_of)
}

/// Removes the rows of every part of a tag's copy.
pub(crate) fn delete_parts(batch: &mut Batch, tag: Tag) {
    let end = Tag(tag.0.saturating_add(1));
    batch.delete_range(META, part_key(tag, &Key::default()), part_key(end, &Key::default()));
}

fn read_copies(store: &dyn Store) -> Result<BTreeMap<Tag, StoredCopy>, ReadError> {
    let mut copies = BTreeMap::new();
    for (tag, value) in rows_of_tags(store, COPIES)? {
        let row = || format!("copy/{tag}");
        let is_old = value.first() == Some(&OLD_COPY_FORMAT);
        let format = if is_old { OLD_COPY_FORMAT } else { COPY_FORMAT };
        let copy: CopyRecord = record::open(format, &value)
            .map_err(|source| ReadError::Record { row: row(), source })?;

        if is_old {
            // No member can continue it, so it begins again. Its first page removes the old ones.
            copies.insert(tag, (CopyRecord::begin(copy.ranges), Vec::new()));
        } else {
            copies.insert(tag, (copy, read_parts(store, tag)?));
        }
    }
    Ok(copies)
}

fn read_parts(store: &dyn Store, tag: Tag) -> Result<Vec<(Key, Version)>, ReadError> {
    let prefix = part_key(tag, &Key::default());
    let part = |(row, value): (Bytes, Bytes)| {
        let as_of = record::open(FORMAT, &value)
            .map_err(|source| ReadError::Record { row: row.escape_ascii().to_string(), source })?;
        Ok((Key(row.slice(prefix.len()..)), as_of))
    };
    rows_below(store, &prefix)?.into_iter().map(part).collect()
}

fn rows_below(store: &dyn Store, prefix: &[u8]) -> Result<Rows, StoreError> {
    let end = KeyRange::of_prefix(&Key::from(prefix)).to;
    store.scan(META, prefix, end.as_ref().map(Key::as_bytes), Direction::Forward, usize::MAX)
}

/// Returns the rows below a prefix, by the tag that follows it.
fn rows_of_tags(store: &dyn Store, prefix: &[u8]) -> Result<BTreeMap<Tag, Bytes>, ReadError> {
    let by_tag = |(key, value): (Bytes, Bytes)| match key[prefix.len()..].try_into() {
        Ok(number) => Ok((Tag(u32::from_be_bytes(number)), value)),
        Err(_) => Err(ReadError::Stray { row: key.escape_ascii().to_string() }),
    };
    let rows = rows_below(store, prefix)?.into_iter();
    rows.filter(|(key, _)| key != CURSOR && key != SEQUENCE).map(by_tag).collect()
}

/// Returns each tag's position. A tag that was only assigned is at the beginning.
fn read_tags(store: &dyn Store) -> Result<BTreeMap<Tag, Position>, ReadError> {
    let rows = rows_of_tags(store, TAGS)?.into_iter();
    let tags = rows.map(|(tag, value)| {
        let position = record::open(FORMAT, &value)
            .map_err(|source| ReadError::Record { row: format!("tag/{tag}"), source })?;
        Ok((tag, position))
    });
    let mut tags: BTreeMap<Tag, Position> = tags.collect::<Result<_, ReadError>>()?;
    for tag in rows_of_tags(store, ASSIGNED)?.into_keys() {
        tags.entry(tag).or_default();
    }
    Ok(tags)
}

/// Returns the configuration in the system shard: its value, and the rows of the shards.
pub(crate) fn read_system_rows(
    store: &dyn Store,
) -> Result<(Option<Value>, Vec<KeyValue>), StoreError> {
    let config = store.get(SYSTEM, keys::CONFIG)?.map(Value);
    let base = OnDisk { store, table: SYSTEM };
    let mut shards = Vec::new();
    let mut rest = Some(keys::shards());
    while let Some(range) = rest {
        let scanned = base.scan(&range, Direction::Forward, SCAN)?;
        rest = split(&range, &scanned, Direction::Forward).1;
        shards
            .extend(scanned.rows.into_iter().map(|(key, row)| KeyValue { key, value: row.value }));
    }
    Ok((config, shards))
}
