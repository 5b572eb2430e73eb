//! What a log has on disk: which rows there are, and how they are read back.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use plinth_api::log::{Entry, Generation};
use plinth_service::read_kept_config;
use plinth_store::record::{self, RecordError};
use plinth_store::{Batch, Change, Direction, Store, StoreError, Table};
use plinth_system_config::{DecodeError, Recorded};
use plinth_types::{Epoch, Incarnation, Tag, Version};
use serde::{Deserialize, Serialize};

use crate::backlog::{Sizes, entry_bytes};
use crate::entry_format;
use crate::refusal::Refusal;
use crate::spilled::{Spilled, SpilledSizes};

pub use crate::backlog::TagRecord;

/// Entries by version.
pub const ENTRIES: Table = "entries";
/// Everything else, a row each.
pub const META: Table = "meta";

const FORMAT: u8 = 1;
const LOCK: &[u8] = b"lock";
const STATE: &[u8] = b"state";
const CONFIG: &[u8] = b"config";
const TORN: &[u8] = b"torn";
/// Entries that are read at a time when the log opens; each may be as large as a batch.
const SCAN: usize = 16;

/// The director that locked the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lock {
    /// The epoch.
    pub epoch: Epoch,
    /// Its director.
    pub director: Incarnation,
}

/// What a log knows beside its entries.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct State {
    /// The epochs that it took part in, oldest first.
    pub generations: Vec<Generation>,
    /// Its tags.
    pub tags: BTreeMap<Tag, TagRecord>,
    /// A version that it holds, though no entry may be left that shows it.
    pub end: Version,
    /// The newest known committed version when this was written.
    pub known_committed: Version,
}

/// A change of what is on disk.
#[derive(Clone, Debug)]
pub enum Row {
    /// The lock.
    Lock(Lock),
    /// Everything beside lock, entries and configuration.
    State(State),
    /// An entry.
    Entry(Arc<Entry>),
    /// Deletes the entries in a range of versions, which nobody needs any more.
    DropThrough {
        /// The range begins above this version.
        after: Version,
        /// The last version of the range.
        through: Version,
    },
    /// No entry above this version counts.
    DropAbove(Version),
    /// The kept configuration in its stored form.
    Config(Bytes),
    /// Whether an end was dropped that others may have. So the next process knows it, too.
    Torn(bool),
}

/// What was found on disk.
#[derive(Clone, Debug, Default)]
pub struct Found {
    /// The lock.
    pub lock: Option<Lock>,
    /// What is known beside the entries.
    pub state: State,
    /// The newest entries, oldest first.
    pub entries: Vec<Entry>,
    /// Entries up to here are left on disk; 0 where none are.
    pub spilled: Version,
    /// The sizes of the entries that are left on disk.
    pub spilled_sizes: SpilledSizes,
    /// The sizes of all entries, those on disk alone included.
    pub sizes: Sizes,
    /// The kept configuration.
    pub config: Option<Recorded>,
    /// What is wrong with it, where it can't be read.
    pub config_damage: Option<String>,
    /// Whether a damaged end was dropped of which nothing shows that it had been synced.
    pub torn_end: bool,
}

/// Why a log's directory can't be taken up.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The store refuses.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// A record is damaged, or has an unknown format.
    #[error("the record {row} can't be read")]
    Record {
        /// Which one.
        row: String,
        /// What is wrong with it.
        #[source]
        source: RecordError,
    },
    /// The kept configuration comes from a release that this one can't read.
    #[error("the kept configuration can't be read")]
    Config(#[from] DecodeError),
    /// An entry stands under another version's key.
    #[error("the entry of version {0} stands under another version")]
    Misplaced(Version),
}

impl ReadError {
    /// Returns true if the data has passed its checksum, but is in a format that this release cannot read.
    pub(crate) fn is_unknown_format(&self) -> bool {
        match self {
            ReadError::Record { source, .. } => matches!(source, RecordError::Format { .. }),
            ReadError::Config(_) => true,
            ReadError::Store(_) | ReadError::Misplaced(_) => false,
        }
    }
}

fn entry_key(version: Version) -> Bytes {
    Bytes::copy_from_slice(&version.0.to_be_bytes())
}

/// Turns rows into the batch that writes them.
///
/// # Errors
/// A row that can't be written, which is a bug.
pub fn batch(rows: &[Row]) -> Result<Batch, RecordError> {
    let mut batch = Batch::new();
    for row in rows {
        match row {
            Row::Lock(lock) => batch.put(META, LOCK, record::seal(FORMAT, lock)?),
            Row::State(state) => batch.put(META, STATE, record::seal(FORMAT, state)?),
            Row::Entry(entry) => {
                batch.put(ENTRIES, entry_key(entry.version), entry_format::seal(entry)?)
            }
            Row::DropThrough { after, through } => {
                batch.delete_range(ENTRIES, entry_key(after.plus(1)), entry_key(through.plus(1)))
            }
            Row::DropAbove(version) => batch.delete_range(
                ENTRIES,
                entry_key(version.plus(1)),
                Bytes::from_static(&[0xff; 9]),
            ),
            Row::Config(bytes) => batch.put(META, CONFIG, bytes.clone()),
            Row::Torn(true) => batch.put(META, TORN, Bytes::new()),
            Row::Torn(false) => batch.delete(META, TORN),
        };
    }
    Ok(batch)
}

/// Returns the row that [`batch`] has turned into this change. The simulation uses it to follow a log's disk.
///
/// # Errors
/// No row makes this change.
pub fn row(change: &Change) -> Result<Row, RecordError> {
    let version = |key: &[u8]| Some(Version(u64::from_be_bytes(key.try_into().ok()?)));
    let unknown = || RecordError::Body(format!("no row makes the change {change:?}"));

    Ok(match change {
        Change::Put(table, _, value) if *table == ENTRIES => {
            Row::Entry(Arc::new(entry_format::open(value)?))
        }
        Change::Put(_, key, value) => match &key[..] {
            LOCK => Row::Lock(record::open(FORMAT, value)?),
            STATE => Row::State(record::open(FORMAT, value)?),
            CONFIG => Row::Config(value.clone()),
            TORN => Row::Torn(true),
            _ => return Err(unknown()),
        },
        Change::Delete(_, key) if &key[..] == TORN => Row::Torn(false),
        Change::Delete(..) => return Err(unknown()),
        Change::DeleteRange(_, from, to) => {
            let after = version(&from[..]).ok_or_else(unknown)?.minus(1);
            match version(&to[..]) {
                Some(next) => Row::DropThrough { after, through: next.minus(1) },
                None => Row::DropAbove(after),
            }
        }
    })
}

/// Reads the kept configuration alone: it may be whole where the rest is damaged, and the rest where
/// it is. What is wrong with a damaged one is in the error inside.
///
/// # Errors
/// The store can't be read, or the configuration comes from a release that this one can't read.
pub fn read_config(store: &dyn Store) -> Result<Result<Option<Recorded>, String>, ReadError> {
    read_kept_config(store, META, CONFIG)
}

/// Reads everything, and checks it. A batch is written whole or not at all, so a record that does
/// not open is damage and never a torn tail. Of entries that are known to be committed only the
/// newest are kept in memory, as long as they have `memory_bytes` together.
///
/// # Errors
/// Anything that can't be read.
pub fn read(store: &dyn Store, memory_bytes: u64) -> Result<Found, ReadError> {
    let mut state: State = read_row(store, STATE)?.unwrap_or_default();
    let mut entries = VecDeque::new();
    let (mut bytes, mut spilled, mut sizes) = (0, Version::ZERO, Sizes::default());
    let mut spilled_sizes = SpilledSizes::default();
    let mut after = Version::ZERO;
    loop {
        let read = read_entries(store, after, None, SCAN)?;
        let Some(last) = read.last() else { break };
        after = last.version;
        for entry in read {
            state.known_committed = state.known_committed.max(entry.known_committed);
            bytes += entry_bytes(&entry);
            sizes.add(&entry);
            entries.push_back(entry);
            let is_sure = |first: &mut Entry| first.version <= state.known_committed;
            while bytes > memory_bytes
                && let Some(first) = entries.pop_front_if(is_sure)
            {
                let size = entry_bytes(&first);
                bytes -= size;
                spilled = first.version;
                spilled_sizes.insert(spilled, size);
            }
        }
    }
    for (tag, record) in &state.tags {
        sizes.drop_through(*tag, record.popped);
    }
    let lock = read_row(store, LOCK)?;
    let (config, config_damage) = match read_config(store)? {
        Ok(config) => (config, None),
        Err(damage) => (None, Some(damage)),
    };
    let (entries, torn_end) = (entries.into(), store.get(META, TORN)?.is_some());
    Ok(Found {
        lock,
        state,
        entries,
        spilled,
        spilled_sizes,
        sizes,
        config,
        config_damage,
        torn_end,
    })
}

/// Up to `limit` entries above `after` and up to `through`, or to the end.
fn read_entries(
    store: &dyn Store,
    after: Version,
    through: Option<Version>,
    limit: usize,
) -> Result<Vec<Entry>, ReadError> {
    let (from, to) = (entry_key(after.plus(1)), through.map(|last| entry_key(last.plus(1))));
    let rows = store.scan(ENTRIES, &from, to.as_deref(), Direction::Forward, limit)?;
    let open = |(key, value): (Bytes, Bytes)| {
        let entry = entry_format::open(&value).map_err(|source| ReadError::Record {
            row: format!("entries/{}", key.escape_ascii()),
            source,
        })?;
        if key != entry_key(entry.version) {
            return Err(ReadError::Misplaced(entry.version));
        }
        Ok(entry)
    };
    rows.into_iter().map(open).collect()
}

/// The entries of a store.
pub struct OnDisk<'a>(pub &'a dyn Store);

impl Spilled for OnDisk<'_> {
    fn next(&self, after: Version, through: Version) -> Result<Option<Entry>, Refusal> {
        let read = read_entries(self.0, after, Some(through), 1).map_err(|error| {
            tracing::error!(%error, "entries can't be read back");
            Refusal::Damaged(error.to_string())
        });
        Ok(read?.pop())
    }
}

fn read_row<T: serde::de::DeserializeOwned>(
    store: &dyn Store,
    key: &'static [u8],
) -> Result<Option<T>, ReadError> {
    let Some(bytes) = store.get(META, key)? else {
        return Ok(None);
    };
    record::open(FORMAT, &bytes)
        .map(Some)
        .map_err(|source| ReadError::Record { row: key.escape_ascii().to_string(), source })
}
