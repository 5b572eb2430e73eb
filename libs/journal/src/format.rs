//! The bytes of a segment file. `docs/internals/journal-format.md` describes them.

/// The first page of a segment holds its header alone, so that no later write touches it.
pub(crate) const FIRST_RECORD: u32 = 4096;
/// Records begin at multiples of this, so a record header never crosses a disk's sector.
pub(crate) const ALIGNMENT: u32 = 32;
/// Bytes of a record before its payload.
pub(crate) const RECORD_HEADER: u32 = 32;

const MAGIC: &[u8; 8] = b"PLNTHJNL";
const VERSION: u32 = 1;
const SEGMENT_HEADER: usize = 48;

/// What the first page of a segment says.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SegmentHeader {
    /// Random, the same in all segments of a journal.
    pub(crate) journal: u64,
    pub(crate) number: u32,
    /// The oldest segment that was needed when this one was made.
    pub(crate) oldest: u32,
    /// The sequence of its first record. All before it were synced when this one was made.
    pub(crate) first_sequence: u64,
    /// Bytes of the file.
    pub(crate) size: u32,
}

/// Why a first page is no segment header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HeaderError {
    Damaged,
    /// A later release wrote it.
    Version(u32),
}

impl SegmentHeader {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(FIRST_RECORD as usize);
        bytes.extend_from_slice(MAGIC);
        bytes.extend_from_slice(&VERSION.to_le_bytes());
        bytes.extend_from_slice(&self.number.to_le_bytes());
        bytes.extend_from_slice(&self.journal.to_le_bytes());
        bytes.extend_from_slice(&self.first_sequence.to_le_bytes());
        bytes.extend_from_slice(&self.oldest.to_le_bytes());
        bytes.extend_from_slice(&self.size.to_le_bytes());
        bytes.extend_from_slice(&[0; 4]);
        let checksum = crc32c::crc32c(&bytes);
        bytes.extend_from_slice(&checksum.to_le_bytes());
        bytes.resize(FIRST_RECORD as usize, 0);
        bytes
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<SegmentHeader, HeaderError> {
        let header = bytes.first_chunk::<SEGMENT_HEADER>().ok_or(HeaderError::Damaged)?;
        if &header[..8] != MAGIC || crc32c::crc32c(&header[..44]) != u32_at(header, 44) {
            return Err(HeaderError::Damaged);
        }
        match u32_at(header, 8) {
            VERSION => Ok(SegmentHeader {
                number: u32_at(header, 12),
                journal: u64_at(header, 16),
                first_sequence: u64_at(header, 24),
                oldest: u32_at(header, 32),
                size: u32_at(header, 36),
            }),
            version => Err(HeaderError::Version(version)),
        }
    }
}

/// Where a record stands. Its header's checksum covers this too, so that a record that is found
/// anywhere else, or in another journal, is none.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Place {
    pub(crate) journal: u64,
    pub(crate) segment: u32,
    pub(crate) offset: u32,
}

/// What stands before a record's payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RecordHeader {
    /// Bytes of the payload.
    pub(crate) length: u32,
    /// The payload's CRC-32C.
    pub(crate) checksum: u32,
    /// Counts the journal's records, from 1.
    pub(crate) sequence: u64,
    /// All records below this sequence had been synced when this one was written.
    pub(crate) synced: u64,
    /// How many segments before this one were still needed.
    pub(crate) older: u32,
}

impl RecordHeader {
    /// A record without payload that says that the end of the journal was torn here, and dropped. It confirms
    /// nothing, which no other record does.
    pub(crate) fn torn_end(sequence: u64, older: u32) -> RecordHeader {
        RecordHeader { length: 0, checksum: crc32c::crc32c(&[]), sequence, synced: 0, older }
    }

    pub(crate) fn marks_torn_end(&self) -> bool {
        self.length == 0 && self.synced == 0
    }

    pub(crate) fn encode(&self, place: Place) -> [u8; RECORD_HEADER as usize] {
        let mut bytes = [0; RECORD_HEADER as usize];
        bytes[..4].copy_from_slice(&self.length.to_le_bytes());
        bytes[4..8].copy_from_slice(&self.checksum.to_le_bytes());
        bytes[8..16].copy_from_slice(&self.sequence.to_le_bytes());
        bytes[16..24].copy_from_slice(&self.synced.to_le_bytes());
        bytes[24..28].copy_from_slice(&self.older.to_le_bytes());
        let checksum = header_checksum(place, &bytes[..28]);
        bytes[28..].copy_from_slice(&checksum.to_le_bytes());
        bytes
    }

    /// The header at a place, if there is one.
    pub(crate) fn decode(bytes: &[u8], place: Place) -> Option<RecordHeader> {
        let bytes = bytes.first_chunk::<{ RECORD_HEADER as usize }>()?;
        if u64_at(bytes, 8) == 0 || header_checksum(place, &bytes[..28]) != u32_at(bytes, 28) {
            return None;
        }
        Some(RecordHeader {
            length: u32_at(bytes, 0),
            checksum: u32_at(bytes, 4),
            sequence: u64_at(bytes, 8),
            synced: u64_at(bytes, 16),
            older: u32_at(bytes, 24),
        })
    }
}

/// Bytes that a record takes in its segment; none where that is more than a segment can have.
pub(crate) fn record_size(payload: usize) -> Option<u32> {
    let payload = u32::try_from(payload).ok()?;
    payload.checked_next_multiple_of(ALIGNMENT)?.checked_add(RECORD_HEADER)
}

fn header_checksum(place: Place, bytes: &[u8]) -> u32 {
    let checksum = crc32c::crc32c(&place.journal.to_le_bytes());
    let checksum = crc32c::crc32c_append(checksum, &place.segment.to_le_bytes());
    let checksum = crc32c::crc32c_append(checksum, &place.offset.to_le_bytes());
    crc32c::crc32c_append(checksum, bytes)
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    bytes[at..].first_chunk().map_or(0, |bytes| u32::from_le_bytes(*bytes))
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    bytes[at..].first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes))
}
