//! Reading a segment back, and telling damage from what a loss of power leaves.
//!
//! A write that was not synced may be on the disk in part: each page of it new, old or zeros. So a record
//! that can't be read is one of two things. If anything later says that it had been synced, it is damage:
//! a later segment, or a later record whose header names it. If nothing does, it is the torn end of what
//! was never synced, or was synced and not yet confirmed by a later record, and ends the journal.
//!
//! Where only the payload of a synced record is damaged, the records after it can still be read. The caller, which knows
//! what is in it, decides what is lost.

use crate::format::{
    ALIGNMENT, FIRST_RECORD, Place, RECORD_HEADER, RecordHeader, SegmentHeader, record_size,
};

/// A record that counts.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Found {
    /// Where its payload begins.
    pub(crate) offset: u32,
    pub(crate) header: RecordHeader,
    /// Whether the payload does not match its checksum, though it had been synced.
    pub(crate) is_damaged: bool,
}

/// How the records of a segment end.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum End {
    /// Nothing follows them.
    Clean,
    /// What follows can't be read, and nothing says that it was synced. It goes up to this offset.
    Torn { through: u32 },
    /// What follows had been synced, and can't be read.
    Damaged { detail: String },
}

/// The records of a segment.
pub(crate) struct Scan {
    pub(crate) records: Vec<Found>,
    /// Where the next record goes.
    pub(crate) offset: u32,
    /// The sequence of the next record.
    pub(crate) sequence: u64,
    pub(crate) end: End,
}

impl Scan {
    /// Whether a torn end was dropped and no entry has followed, given the same of the segment before.
    pub(crate) fn is_torn(&self, before: bool) -> bool {
        self.records.iter().fold(before, |is_torn, record| match record.header.length {
            0 => is_torn || record.header.marks_torn_end(),
            _ => false,
        })
    }
}

/// What is known beside a segment of whether its records had been synced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Followers {
    /// Another segment follows: all had been.
    Segment,
    /// Later records may say so.
    Records,
    /// A deliberate fault: nothing that follows is believed.
    Ignored,
}

/// Reads the records of a whole segment file.
pub(crate) fn scan(bytes: &[u8], header: &SegmentHeader, followers: Followers) -> Scan {
    let place = |offset| Place { journal: header.journal, segment: header.number, offset };
    let (mut records, mut offset, mut sequence) = (Vec::new(), FIRST_RECORD, header.first_sequence);
    let mut reason = "there is no record";
    while let Some(header) = header_at(bytes, place(offset)) {
        let (from, size) = (offset + RECORD_HEADER, record_size(header.length as usize));
        let payload =
            bytes.get(from as usize..).and_then(|rest| rest.get(..header.length as usize));
        let (Some(payload), Some(size)) = (payload, size) else { break };
        if header.sequence != sequence {
            reason = "another record stands in its place";
            break;
        }
        let is_damaged = crc32c::crc32c(payload) != header.checksum;
        let witness = || match followers {
            Followers::Segment => true,
            Followers::Records => witness(bytes, place(offset), sequence).is_some(),
            Followers::Ignored => false,
        };
        if is_damaged && !witness() {
            break;
        }
        records.push(Found { offset: from, header, is_damaged });
        offset += size;
        sequence += 1;
    }
    let end = match end_at(bytes, place(offset), sequence, reason) {
        End::Damaged { .. } if followers == Followers::Ignored => {
            End::Torn { through: last_used(bytes, place(offset)).map_or(offset, |last| last + 1) }
        }
        end => end,
    };
    Scan { records, offset, sequence, end }
}

fn header_at(bytes: &[u8], place: Place) -> Option<RecordHeader> {
    RecordHeader::decode(bytes.get(place.offset as usize..)?, place)
}

/// Judges what stands where the record of this sequence should.
fn end_at(bytes: &[u8], end: Place, sequence: u64, reason: &str) -> End {
    let Some(last) = last_used(bytes, end) else { return End::Clean };
    match witness(bytes, end, sequence) {
        None => End::Torn { through: last + 1 },
        Some(witness) => End::Damaged {
            detail: format!(
                "record {sequence} at offset {} had been synced, as record {} says, and {reason}",
                end.offset, witness.sequence
            ),
        },
    }
}

/// What most of a segment looks like.
static EMPTY: [u8; 4096] = [0; 4096];

/// The last byte from a place on that is not zero.
fn last_used(bytes: &[u8], from: Place) -> Option<u32> {
    let rest = bytes.get(from.offset as usize..)?;
    // Most of a segment is empty. Whole blocks are compared at the speed of memory, in a build without optimisation too.
    let empty = rest.rchunks(EMPTY.len()).take_while(|block| **block == EMPTY[..block.len()]);
    let used = rest.len() - empty.map(<[u8]>::len).sum::<usize>();
    let last = rest[..used].iter().rposition(|byte| *byte != 0)?;
    u32::try_from(last).ok()?.checked_add(from.offset)
}

/// A later record that says that the one of this sequence had been synced. What an earlier life of the journal
/// left behind is erased before anything follows it, so whatever stands there was written after it.
fn witness(bytes: &[u8], record: Place, sequence: u64) -> Option<RecordHeader> {
    let last = last_used(bytes, record)?;
    let later = (record.offset..=last).step_by(ALIGNMENT as usize).skip(1);
    later
        .filter_map(|offset| header_at(bytes, Place { offset, ..record }))
        .find(|header| header.sequence > sequence && header.synced > sequence)
}
