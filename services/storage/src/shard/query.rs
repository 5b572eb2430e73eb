//! A read of keys and ranges, and its evaluation over all of a storage's tags.

use std::time::Duration;

use plinth_api::storage::{
    ROW_RESPONSE_BYTES, RangeContent, RangeRead, RangeRows, RangeRowsRequest,
};
use plinth_store::Reader;
use plinth_types::{Epoch, Key, KeyRange, Row, Version};

use crate::config::Limits;
use crate::format::page::{COUNTED_ROWS, OMITTED_BYTES, RangePage};
use crate::refusal::Refusal;
use crate::shard::prefetch::{Prefetched, View};
use crate::shard::response_memory::Reservation;
use crate::shard::stream::Stream;
use crate::shard::window::Lookup;

/// How long a read waits for memory. Each attempt reads its rows once in vain, so a short wait would add to an overload.
const MEMORY_WAIT: Duration = Duration::from_secs(5);

/// A count responds after this many fetches from the disk.
const COUNT_FETCHES: usize = 8;

/// All streams of a storage.
pub(crate) trait Streams<'a>: Iterator<Item = &'a Stream> + Clone {}

impl<'a, T: Iterator<Item = &'a Stream> + Clone> Streams<'a> for T {}

/// A read of keys and ranges at one version.
#[derive(Clone, Debug)]
pub(crate) struct Query {
    pub(crate) epoch: Epoch,
    pub(crate) version: Version,
    /// Reads at the newest version that is known to be committed, if that is later.
    pub(crate) newest: bool,
    pub(crate) keys: Vec<Key>,
    pub(crate) ranges: Vec<RangeRead>,
    pub(crate) content: RangeContent,
    /// No further key is read once the values have this size, including values that are left out.
    pub(crate) key_bytes: usize,
    /// A range ends with the row at which the response reaches this size.
    pub(crate) range_bytes: usize,
    /// False for a read of a batch, which would hold up the others if it waited.
    pub(crate) is_patient: bool,
    /// Ranges are read from the store's files, so that damage to them is noticed.
    pub(crate) bypasses_cache: bool,
}

/// The result of a [`Query`].
#[derive(Debug, Default)]
pub(crate) struct Found {
    pub(crate) version: Version,
    /// The rows of the first keys; at least one if any was requested.
    pub(crate) rows: Vec<Option<Row>>,
    pub(crate) ranges: Vec<RangeRows>,
    /// The size of the keys and values above.
    pub(crate) bytes: usize,
    pub(crate) memory: Reservation,
}

impl Found {
    pub(crate) fn into_range(mut self) -> RangeRows {
        self.ranges.pop().unwrap_or_default()
    }
}

impl Query {
    /// Returns the length of the longest value that the response may contain.
    pub(crate) const fn value_limit(&self) -> u32 {
        match self.content {
            RangeContent::Rows { value_limit } => value_limit,
            RangeContent::Count => 0,
        }
    }

    /// Creates a query without keys or ranges, which returns whole values.
    pub(crate) fn new(epoch: Epoch, version: Version) -> Query {
        Query {
            epoch,
            version,
            newest: false,
            keys: Vec::new(),
            ranges: Vec::new(),
            content: RangeContent::Rows { value_limit: u32::MAX },
            key_bytes: ROW_RESPONSE_BYTES,
            range_bytes: ROW_RESPONSE_BYTES,
            is_patient: true,
            bypasses_cache: false,
        }
    }

    /// Extends a scan that missed the cache to all that the query is likely to read.
    pub(crate) fn widen(&self, miss: &mut Lookup, prefetched: &Prefetched) {
        let Lookup::Scan { rows, bytes, .. } = miss else { return };
        let (limit, limit_bytes) = match self.content {
            RangeContent::Count => (COUNTED_ROWS, OMITTED_BYTES),
            RangeContent::Rows { value_limit } => {
                let limit = self.ranges.iter().map(|range| range.limit).max().unwrap_or(0);
                let returned = if value_limit > 0 { self.range_bytes } else { 0 };
                (limit, returned + if value_limit < u32::MAX { OMITTED_BYTES } else { 0 })
            }
        };
        // Recent deletions can hide any number of rows on disk. Doubling keeps the attempts few.
        *rows = (limit as usize + 1).max(prefetched.scanned_rows());
        *bytes = limit_bytes.max(prefetched.bytes());
    }
}

impl From<RangeRowsRequest> for Query {
    fn from(request: RangeRowsRequest) -> Query {
        let RangeRowsRequest { epoch, version, read, limit_bytes, content, .. } = request;
        let range_bytes = ROW_RESPONSE_BYTES.min(limit_bytes as usize);
        Query { ranges: vec![read], content, range_bytes, ..Query::new(epoch, version) }
    }
}

/// Runs a query at its version.
///
/// # Errors
/// Any reason for which it can't be answered now; [`Refusal::Future`] may pass.
pub(crate) fn run<'a>(
    streams: impl Streams<'a>,
    view: &View<'_>,
    query: &Query,
    limits: Limits,
) -> Result<Found, Refusal> {
    let asked = query.keys.len() + query.ranges.len();
    if asked > limits.read_parts {
        return Err(Refusal::TooMuch { asked, limit: limits.read_parts });
    }
    let version = query.version.max(if query.newest {
        newest(streams.clone(), query)?
    } else {
        Version::ZERO
    });
    let wait = if query.is_patient { MEMORY_WAIT } else { Duration::ZERO };
    let value_limit = query.value_limit();
    let (mut found, mut examined) = (Found { version, ..Found::default() }, 0);
    found.rows.reserve_exact(query.keys.len());
    for key in &query.keys {
        if examined >= query.key_bytes {
            break;
        }
        let stream = serving(streams.clone(), key)?;
        stream.readable(version)?;
        let row = match value_limit {
            0 => stream.header(key, version, view)?,
            _ => stream.get(key, version, view)?,
        };
        let row = row.map(|row| row.limited(value_limit));
        examined += row.as_ref().map_or(0, Row::value_bytes);
        found.bytes += row.as_ref().map_or(0, |row| row.value.0.len());
        found.rows.push(row);
        view.reserve(found.bytes, wait)?;
    }
    for read in &query.ranges {
        let free = query.range_bytes.min(limits.read_bytes).saturating_sub(found.bytes);
        let mut page = RangePage::new(read, query.content, free);
        // A count turns what it scans into blocks, which its next attempt passes for free. Its limits alone would
        // therefore never end it.
        if page.is_forward_count() && view.fetched_scans() >= COUNT_FETCHES {
            page.end_soon();
        }
        // Each range of a full response would still get a row, and 10,000 large rows are too many.
        if found.bytes > limits.response_bytes {
            return Err(Refusal::TooLarge(limits.response_bytes));
        }
        read_range(streams.clone(), view, read, version, &mut page)?;
        found.bytes += page.bytes();
        found.ranges.push(page.finish());
        view.reserve(found.bytes, wait)?;
    }
    found.memory = view.take_reservation(found.bytes);
    Ok(found)
}

/// The newest version that is known to be committed in every tag that a read is about.
fn newest<'a>(streams: impl Streams<'a>, request: &Query) -> Result<Version, Refusal> {
    let mut newest: Option<Version> = None;
    let mut lower = |stream: &Stream| {
        newest = Some(newest.map_or(stream.committed(), |least| least.min(stream.committed())));
    };
    for key in &request.keys {
        lower(serving(streams.clone(), key)?);
    }
    for read in &request.ranges {
        parts(streams.clone(), &read.range)?.into_iter().for_each(|(stream, _)| lower(stream));
    }
    Ok(newest.unwrap_or(Version::ZERO))
}

/// Returns the stream that serves a key.
pub(crate) fn serving<'a>(mut streams: impl Streams<'a>, key: &Key) -> Result<&'a Stream, Refusal> {
    let serves = |it: &&Stream| it.served_ranges().iter().any(|it| it.contains(key.as_bytes()));
    streams.find(serves).ok_or_else(|| Refusal::WrongShard(key.clone()))
}

fn read_range<'a>(
    streams: impl Streams<'a>,
    store: &dyn Reader,
    read: &RangeRead,
    version: Version,
    page: &mut RangePage,
) -> Result<(), Refusal> {
    let mut parts = parts(streams, &read.range)?;
    for (stream, _) in &parts {
        stream.readable(version)?;
    }
    if read.reverse {
        parts.reverse();
    }
    for (stream, range) in parts {
        if !page.has_ended() {
            stream.range(&range, version, page, store)?;
        }
    }
    Ok(())
}

/// The parts of a range by who holds them, in order. All of it must be held.
fn parts<'a>(
    streams: impl Streams<'a>,
    range: &KeyRange,
) -> Result<Vec<(&'a Stream, KeyRange)>, Refusal> {
    let mut parts = Vec::new();
    let mut rest = range.clone();
    while !rest.is_empty() {
        let held = streams.clone().find_map(|stream| {
            let shard =
                stream.served_ranges().iter().find(|shard| shard.contains(rest.from.as_bytes()))?;
            Some((stream, shard.intersection(&rest)?))
        });
        let (stream, part) = held.ok_or_else(|| Refusal::WrongShard(rest.from.clone()))?;
        let end = part.to.clone();
        parts.push((stream, part));
        match end {
            Some(end) => rest.from = end,
            None => break,
        }
    }
    Ok(parts)
}
