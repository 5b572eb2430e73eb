//! An append-only record of entries, in segment files, that survives the loss of power and tells damage
//! from what power took.
//!
//! Every record carries its length, checksums, its place in the sequence, and up to where the journal was
//! known to be synced when it was written. So a bad record that a later one names as synced is damage, and
//! is reported; bad records at the very end that nothing confirms are what a loss of power leaves, and are
//! dropped. Entries that are no longer needed go with their segment: only the oldest segments are removed.
//!
//! The journal does no work of its own and waits for nobody: it blocks, one call at a time. The format is
//! in `docs/internals/journal-format.md`, and why there is a journal at all in `docs/adr/0010-journal.md`.

mod files;
mod format;
mod paged;
mod replay;

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use crate::format::{FIRST_RECORD, HeaderError, Place, RecordHeader, SegmentHeader, record_size};
use crate::replay::{End, Followers, Scan, scan};

pub use files::{File, Files, SystemFiles};
pub use paged::{PagedFiles, Saved, Traffic};

/// A segment that is being made has this name.
const UNFINISHED: &str = "unfinished";
const ENDING: &str = ".segment";
/// While syncs are small, zeros are written this far ahead of the records. A sync then has no change of the file's
/// extents to write: on ext4 that is one flush of the disk instead of two.
const ZEROS_AHEAD: u32 = 1 << 20;
/// From this mean size of a sync, in bytes, no zeros are written: they would double the traffic to save few flushes.
///
/// Zeros only save time. A segment has its final size and reads as zeros before it gets its name, so a power cut leaves
/// the same states with and without them. `docs/internals/journal-format.md` lists the cases.
const LARGE_SYNC: u64 = 16 << 10;
/// The mean size of a sync follows about this many of the latest syncs.
const RECENT_SYNCS: u64 = 16;

/// What went wrong.
#[derive(Debug, thiserror::Error)]
pub enum JournalError {
    /// The files' refusal.
    #[error("{file}: {source}")]
    Io {
        /// The file's name.
        file: String,
        /// What the operating system said.
        #[source]
        source: io::Error,
    },
    /// What had been synced can't be read.
    #[error("{file} is damaged: {detail}")]
    Damaged {
        /// The file's name.
        file: String,
        /// What was found.
        detail: String,
    },
    /// A write or a sync has failed before.
    #[error("stopped after a failed write")]
    Stopped,
    /// More than a segment can hold.
    #[error("an entry has {0} bytes, which is more than a segment can hold")]
    TooLarge(usize),
}

/// How a journal is kept.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// Bytes of a segment file. One whose entries need more is larger.
    pub segment_size: u32,
    /// A random name for a journal that is made anew.
    pub id: u64,
    /// A deliberate fault, to try the tests: damage to what had been synced is taken for a torn end.
    pub drops_damage: bool,
}

/// Where an entry is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Position {
    /// The number of its segment.
    pub segment: u32,
    /// The offset of its first byte in there.
    pub offset: u32,
}

/// An entry as it is read when a journal is opened.
pub struct Entry<'a> {
    /// Where it is.
    pub position: Position,
    /// What was appended.
    pub bytes: &'a [u8],
    /// Whether it is not any more what was appended, though it had been synced.
    pub is_damaged: bool,
    /// The file that it is in, which can be read after the segment was removed.
    pub file: &'a Arc<dyn File>,
}

/// What was found when a journal was opened.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Opened {
    /// Whether the end was torn, and dropped: it was never synced, or nothing is left that shows it. Said until an
    /// entry is written.
    pub torn: bool,
}

struct Segment {
    file: Arc<dyn File>,
    size: u32,
}

/// An open journal. One process has it open at a time; to see to that is the caller's part.
pub struct Journal {
    files: Arc<dyn Files>,
    options: Options,
    /// Those that are still needed, by number. The last one is written to.
    segments: BTreeMap<u32, Segment>,
    /// The number of the last one.
    newest: u32,
    /// Segments to be removed, each once the record of a sequence is synced, which does without it.
    released: Vec<(u32, u64)>,
    /// Where the next record goes in the last segment.
    offset: u32,
    /// The end of the zeros in the last segment. Below `offset` if records have overtaken them.
    zeroed: u32,
    /// Bytes of the records written since the last sync.
    unsynced_bytes: u64,
    /// The moving average of `unsynced_bytes` at a sync. The size of a single write would mislead, because small
    /// records, such as confirmations, come between the large ones.
    mean_sync_bytes: u64,
    /// Up to here a write that failed may have left something behind.
    leftover: u32,
    /// The sequence of the next record.
    sequence: u64,
    /// All records below this sequence are synced.
    synced: u64,
    /// All records below this sequence are said to be synced by a later one.
    confirmed: u64,
    is_stopped: bool,
}

impl std::fmt::Debug for Journal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Journal")
            .field("segments", &self.segments.keys())
            .field("offset", &self.offset)
            .field("sequence", &self.sequence)
            .finish_non_exhaustive()
    }
}

impl Journal {
    /// Opens a journal, or makes one where there is none, and shows each entry in order. All that it holds
    /// is durable afterwards. `entry` refuses a damaged entry unless it knows what of it can still be used.
    ///
    /// # Errors
    /// What had been synced is damaged, or a file can't be read or written.
    pub fn open(
        files: Arc<dyn Files>,
        options: Options,
        mut entry: impl FnMut(Entry<'_>) -> Result<(), String>,
    ) -> Result<(Journal, Opened), JournalError> {
        let numbers = segment_numbers(&*files)?;
        let mut journal = Journal {
            files,
            options,
            segments: BTreeMap::new(),
            newest: numbers.last().copied().unwrap_or_default(),
            released: Vec::new(),
            offset: FIRST_RECORD,
            zeroed: FIRST_RECORD,
            unsynced_bytes: 0,
            mean_sync_bytes: 0,
            leftover: 0,
            sequence: 1,
            synced: 1,
            confirmed: 1,
            is_stopped: false,
        };
        if numbers.is_empty() {
            journal.begin_segment(1, 0)?;
            return Ok((journal, Opened::default()));
        }
        let newest = journal.load(journal.newest, None)?;
        journal.options.id = newest.header.journal;
        // The last record knows best which segments are needed.
        let older = newest.scan.records.last().map(|record| record.header.older);
        let oldest =
            older.map_or(newest.header.oldest, |older| newest.header.number.saturating_sub(older));
        let (mut first_sequence, mut was_torn) = (None, false);
        for number in oldest..newest.header.number {
            let loaded = journal.load(number, first_sequence)?;
            first_sequence = Some(loaded.scan.sequence);
            was_torn = loaded.scan.is_torn(was_torn);
            loaded.show(&mut entry)?;
            journal.segments.insert(number, loaded.segment);
        }
        if first_sequence.is_some_and(|sequence| sequence != newest.header.first_sequence) {
            let detail = "its last records had been synced, and are not there".to_owned();
            return Err(damaged(newest.header.number - 1, detail));
        }
        newest.show(&mut entry)?;
        was_torn = newest.scan.is_torn(was_torn);
        let torn = journal.take_up(newest)? || was_torn;
        for number in numbers.into_iter().filter(|number| *number < oldest) {
            // One that can't be removed is there the next time too, and is not needed then either.
            let _ = journal.files.remove(&segment_name(number));
        }
        Ok((journal, Opened { torn }))
    }

    /// Goes on behind the last whole record of the newest segment. Answers whether its end was torn.
    fn take_up(&mut self, newest: Loaded) -> Result<bool, JournalError> {
        newest.rewrite_unconfirmed()?;
        let Loaded { header, segment, scan, .. } = newest;
        self.segments.insert(header.number, segment);
        (self.offset, self.sequence) = (scan.offset, scan.sequence);
        // Where the zeros end is not known.
        self.zeroed = scan.offset;
        self.confirmed =
            scan.records.last().map_or(header.first_sequence, |last| last.header.synced);
        let torn = match scan.end {
            End::Clean => false,
            End::Torn { through } => {
                self.leftover = through;
                self.mark_torn_end()?;
                true
            }
            End::Damaged { detail } => return Err(damaged(header.number, detail)),
        };
        // A process that was killed leaves records that only the system's memory has.
        self.erase_leftover()?;
        self.sync()?;
        Ok(torn)
    }

    fn load(&self, number: u32, first_sequence: Option<u64>) -> Result<Loaded, JournalError> {
        let file_name = segment_name(number);
        let failed = |source| JournalError::Io { file: file_name.clone(), source };
        let (file, size) = match self.files.open(&file_name) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Err(damaged(number, "it is missing".to_owned()));
            }
            opened => opened.map_err(failed)?,
        };
        let size = u32::try_from(size).map_err(|_| damaged(number, "it is too long".to_owned()))?;
        let bytes = file.read_at(0, size).map_err(failed)?;
        let header = SegmentHeader::decode(&bytes).map_err(|error| match error {
            HeaderError::Damaged => damaged(number, "its header can't be read".to_owned()),
            HeaderError::Version(version) => {
                damaged(number, format!("it has version {version}, which a newer release reads"))
            }
        })?;
        let is_known = self.segments.is_empty() || header.journal == self.options.id;
        if header.number != number || header.size != size || !is_known {
            return Err(damaged(number, "it belongs elsewhere, or was cut short".to_owned()));
        }
        if first_sequence.is_some_and(|sequence| sequence != header.first_sequence) {
            let detail = "the records before it had been synced, and are not there".to_owned();
            return Err(damaged(number, detail));
        }
        let followers = match self.options.drops_damage {
            _ if number < self.newest => Followers::Segment,
            true => Followers::Ignored,
            false => Followers::Records,
        };
        let scan = scan(&bytes, &header, followers);
        Ok(Loaded { header, segment: Segment { file, size }, scan, bytes })
    }

    /// Appends entries, which may not be empty, all or none: after a failure none of them counts. They are durable after the next
    /// [`Journal::sync`].
    ///
    /// # Errors
    /// There is no room, or any other refusal of the files.
    pub fn append(&mut self, entries: &[&[u8]]) -> Result<Vec<Position>, JournalError> {
        self.check()?;
        self.erase_leftover()?;
        let sizes = entries.iter().map(|entry| record_size(entry.len()));
        let size = sizes.into_iter().try_fold(0, |sum: u32, size| sum.checked_add(size?));
        let total = || entries.iter().map(|entry| entry.len()).sum();
        let size = size.filter(|size| *size < u32::MAX - FIRST_RECORD - ZEROS_AHEAD);
        let size = size.ok_or_else(|| JournalError::TooLarge(total()))?;
        if size > self.room() {
            self.sync()?;
            self.begin_segment(self.newest + 1, size)?;
        }
        self.write(entries, size)
    }

    fn write(&mut self, entries: &[&[u8]], size: u32) -> Result<Vec<Position>, JournalError> {
        let (segment, begin) = (self.newest, self.offset);
        let mut bytes = Vec::with_capacity(size as usize);
        let mut positions = Vec::with_capacity(entries.len());
        for (sequence, entry) in (self.sequence..).zip(entries) {
            let offset = begin + u32::try_from(bytes.len()).unwrap_or(u32::MAX);
            let header = RecordHeader {
                length: u32::try_from(entry.len()).unwrap_or(u32::MAX),
                checksum: crc32c::crc32c(entry),
                sequence,
                synced: self.synced,
                older: u32::try_from(self.segments.len()).unwrap_or(u32::MAX) - 1,
            };
            let place = Place { journal: self.options.id, segment, offset };
            bytes.extend_from_slice(&header.encode(place));
            positions.push(Position { segment, offset: offset + format::RECORD_HEADER });
            bytes.extend_from_slice(entry);
            bytes.resize(bytes.len().next_multiple_of(format::ALIGNMENT as usize), 0);
        }

        let end = begin + size;
        let written = self.zero_ahead(end).and_then(|()| self.last().file.write_at(begin, &bytes));
        if let Err(source) = written {
            // A full disk may have taken some whole records, which a restart would find. Erasing them needs no new
            // space. If it fails, it is repeated before the next append.
            self.leftover = end;
            let _ = self.erase_leftover();
            return Err(JournalError::Io { file: segment_name(segment), source });
        }

        self.offset = end;
        self.unsynced_bytes += u64::from(size);
        self.sequence += entries.len() as u64;
        self.confirmed = self.synced;
        Ok(positions)
    }

    /// Writes zeros from `end` on, if the records are about to overtake the earlier zeros and syncs are small.
    fn zero_ahead(&mut self, end: u32) -> io::Result<()> {
        if end > self.zeroed && self.mean_sync_bytes < LARGE_SYNC {
            let to = end.saturating_add(ZEROS_AHEAD).min(self.last().size);
            self.last().file.write_at(end, &vec![0; (to - end) as usize])?;
            self.zeroed = to;
        }
        Ok(())
    }

    /// Makes durable all that was appended.
    ///
    /// # Errors
    /// It can't. The journal then takes nothing more until it is opened again: what of it is on the disk
    /// can't be known.
    pub fn sync(&mut self) -> Result<(), JournalError> {
        self.check()?;
        if let Err(source) = self.last().file.sync() {
            self.is_stopped = true;
            return Err(JournalError::Io { file: segment_name(self.newest), source });
        }
        self.synced = self.sequence;
        let bytes = std::mem::take(&mut self.unsynced_bytes);
        self.mean_sync_bytes = (self.mean_sync_bytes * (RECENT_SYNCS - 1) + bytes) / RECENT_SYNCS;
        self.remove_released();
        Ok(())
    }

    /// Writes down, without a sync, that all before is synced: what the next record would say, for when none
    /// comes soon. So damage to the last entries is noticed too.
    ///
    /// # Errors
    /// The files' refusal.
    pub fn confirm(&mut self) -> Result<(), JournalError> {
        if self.confirmed < self.synced && self.room() >= format::RECORD_HEADER {
            self.append(&[&[]])?;
        }
        Ok(())
    }

    /// To be called when nothing else comes soon: removes what was released, and confirms the last entries.
    ///
    /// # Errors
    /// The files' refusal.
    pub fn settle(&mut self) -> Result<(), JournalError> {
        if !self.released.is_empty() && self.room() >= format::RECORD_HEADER {
            // Released segments go once a later record is synced.
            self.append(&[&[]])?;
            self.sync()?;
        }
        self.confirm()
    }

    /// An entry's bytes, or any part of them. Where they are needed later, [`Journal::file`] outlives the
    /// removal of the segment.
    ///
    /// # Errors
    /// They can't be read.
    pub fn read(&self, position: Position, length: u32) -> Result<Vec<u8>, JournalError> {
        let failed = |source| JournalError::Io { file: segment_name(position.segment), source };
        let file =
            self.file(position.segment).ok_or_else(|| failed(io::ErrorKind::NotFound.into()))?;
        file.read_at(position.offset, length).map_err(failed)
    }

    /// The file of a segment that was not released.
    #[must_use]
    pub fn file(&self, segment: u32) -> Option<Arc<dyn File>> {
        self.segments.get(&segment).map(|segment| Arc::clone(&segment.file))
    }

    /// The segments that are needed, oldest first, with their sizes. The last one is written to.
    pub fn segments(&self) -> impl DoubleEndedIterator<Item = (u32, u32)> {
        self.segments.iter().map(|(number, segment)| (*number, segment.size))
    }

    /// Gives up the oldest segment. It is removed once that is durable, which takes a later record and its sync.
    /// The last segment stays.
    pub fn release_oldest(&mut self) {
        if self.segments.len() > 1
            && let Some((number, _)) = self.segments.pop_first()
        {
            self.released.push((number, self.sequence));
        }
    }

    fn remove_released(&mut self) {
        let synced = self.synced;
        for (number, _) in self.released.extract_if(.., |(_, sequence)| *sequence < synced) {
            // One that can't be removed is removed when the journal is opened.
            let _ = self.files.remove(&segment_name(number));
        }
    }

    /// Makes the next segment, with room for `needed` bytes of records at least. What was written before
    /// must be synced.
    fn begin_segment(&mut self, number: u32, needed: u32) -> Result<(), JournalError> {
        let size = self.options.segment_size.max(FIRST_RECORD + needed);
        let header = SegmentHeader {
            journal: self.options.id,
            number,
            oldest: self.segments.keys().next().copied().unwrap_or(number),
            first_sequence: self.sequence,
            size,
        };
        let made = self.files.create(UNFINISHED, size).and_then(|file| {
            file.write_at(0, &header.encode())?;
            file.sync()?;
            self.files.rename(UNFINISHED, &segment_name(number))?;
            Ok(file)
        });
        let file = made.map_err(|source| {
            // Half a file would keep the room that there is. It may not be there at all.
            let _ = self.files.remove(UNFINISHED);
            JournalError::Io { file: segment_name(number), source }
        })?;
        self.segments.insert(number, Segment { file, size });
        self.newest = number;
        (self.offset, self.zeroed, self.leftover) = (FIRST_RECORD, FIRST_RECORD, 0);
        Ok(())
    }

    /// Writes down that the end was torn before it is erased: otherwise a process that dies before its first write
    /// would take the journal for whole the next time.
    fn mark_torn_end(&mut self) -> Result<(), JournalError> {
        if self.room() < format::RECORD_HEADER {
            return Ok(());
        }
        let place = Place { journal: self.options.id, segment: self.newest, offset: self.offset };
        let older = u32::try_from(self.segments.len()).unwrap_or(u32::MAX) - 1;
        let header = RecordHeader::torn_end(self.sequence, older);
        let file = Arc::clone(&self.last().file);
        let written = file.write_at(self.offset, &header.encode(place)).and_then(|()| file.sync());
        written.map_err(|source| JournalError::Io { file: segment_name(self.newest), source })?;
        self.offset += format::RECORD_HEADER;
        self.sequence += 1;
        Ok(())
    }

    /// Overwrites what a torn or failed write left behind the last record. Otherwise a later record might end
    /// just where one of these begins, and it would count again.
    fn erase_leftover(&mut self) -> Result<(), JournalError> {
        if self.leftover <= self.offset {
            return Ok(());
        }
        let zeros = vec![0; (self.leftover - self.offset) as usize];
        let erased = self.last().file.write_at(self.offset, &zeros);
        // On a full disk the zeros stop where the failed write did, so sync even a part of them. If the sync fails, the
        // journal stops, because earlier unsynced records may have been lost with it.
        self.sync()?;
        erased.map_err(|source| JournalError::Io { file: segment_name(self.newest), source })?;
        self.leftover = 0;
        Ok(())
    }

    fn check(&self) -> Result<(), JournalError> {
        if self.is_stopped { Err(JournalError::Stopped) } else { Ok(()) }
    }

    fn room(&self) -> u32 {
        self.last().size - self.offset
    }

    fn last(&self) -> &Segment {
        #[expect(
            clippy::expect_used,
            reason = "an open journal has a segment, and the last is never released"
        )]
        self.segments.values().next_back().expect("a segment")
    }
}

/// A segment file as it was read.
struct Loaded {
    header: SegmentHeader,
    segment: Segment,
    scan: Scan,
    bytes: Vec<u8>,
}

impl Loaded {
    /// Writes the records again that no later one confirms as synced.
    ///
    /// After a failed `fdatasync`, Linux marks the pages clean although they never reached the disk. They read back
    /// from the page cache, and another sync succeeds without writing them. Only a new write makes them dirty again.
    fn rewrite_unconfirmed(&self) -> Result<(), JournalError> {
        let records = &self.scan.records;
        let confirmed = records.iter().map(|record| record.header.synced).max().unwrap_or(0);
        let Some(first) = records.iter().find(|record| record.header.sequence >= confirmed) else {
            return Ok(());
        };
        let from = first.offset - format::RECORD_HEADER;
        let tail = self.bytes.get(from as usize..self.scan.offset as usize).unwrap_or_default();
        let written = self.segment.file.write_at(from, tail);
        written
            .map_err(|source| JournalError::Io { file: segment_name(self.header.number), source })
    }

    fn show(
        &self,
        entry: &mut impl FnMut(Entry<'_>) -> Result<(), String>,
    ) -> Result<(), JournalError> {
        let segment = self.header.number;
        for record in self.scan.records.iter().filter(|record| record.header.length > 0) {
            let (from, length) = (record.offset as usize, record.header.length as usize);
            let position = Position { segment, offset: record.offset };
            let bytes = self.bytes.get(from..from + length).unwrap_or_default();
            let file = &self.segment.file;
            let is_damaged = record.is_damaged;
            entry(Entry { position, bytes, is_damaged, file })
                .map_err(|detail| damaged(segment, detail))?;
        }
        Ok(())
    }
}

fn segment_numbers(files: &dyn Files) -> Result<Vec<u32>, JournalError> {
    let names = files.list().map_err(|source| JournalError::Io { file: ".".to_owned(), source })?;
    let number = |name: &String| u32::from_str_radix(name.strip_suffix(ENDING)?, 16).ok();
    let mut numbers: Vec<u32> = names.iter().filter_map(number).collect();
    numbers.sort_unstable();
    Ok(numbers)
}

/// The name of a segment's file.
#[must_use]
pub fn segment_name(number: u32) -> String {
    format!("{number:08x}{ENDING}")
}

fn damaged(number: u32, detail: String) -> JournalError {
    JournalError::Damaged { file: segment_name(number), detail }
}
