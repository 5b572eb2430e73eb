//! The ends of RocksDB's log files after a power cut.
//!
//! The write-ahead logs and the manifest have one format: blocks of 32 KiB, in them fragments with a
//! checksum, a length and a type each, and a record is one fragment or several. A power cut may leave
//! each page that was written since the last sync new, old or zero. RocksDB drops such an end of a
//! write-ahead log by itself, but for two cases:
//!
//! - a manifest with such an end is refused. Nothing in it was synced, so nothing was built on it: it is
//!   cut off here, if it [cannot be damage](is_torn);
//! - a header of zeros passes for unused space, and what follows it is taken: a gap that nobody would hear
//!   of. The header is spoilt here, so that RocksDB stops there.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use plinth_store::StoreError;

use crate::{files, manifest_mark};

const BLOCK: usize = 32 << 10;
/// The smallest unit that a disk writes entirely or not at all.
const SECTOR: usize = 512;
const HEADER: usize = 7;
const FULL: u8 = 1;
const FIRST: u8 = 2;
const MIDDLE: u8 = 3;
const LAST: u8 = 4;
/// A header that fits no content: one byte is to follow, and the checksum is wrong for each.
const SPOILT: [u8; HEADER] = [0, 0, 0, 0, 1, 0, FULL];
/// The file that names the manifest.
const CURRENT: &str = "CURRENT";
/// What the names of write-ahead logs end with.
pub(crate) const WRITE_AHEAD_LOG: &str = ".log";

/// How whole a log file is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Soundness {
    /// Where the whole records before the first flaw end.
    whole: u64,
    /// The first fragment that is invalid or missing.
    flaw: Option<u64>,
    /// The first header of zeros that is outside of any record.
    zeros: Option<u64>,
    /// Whether something else than zeros comes after that.
    is_gap: bool,
}

/// Cuts off what a power cut has left at the end of the manifest.
///
/// # Errors
/// [`StoreError::Corrupt`] for any other flaw, since RocksDB would take some of them for the end of the file. Also if the
/// manifest is not named, since RocksDB would create an empty store.
pub(crate) fn repair_manifest(directory: &Path) -> Result<(), StoreError> {
    let corrupt = |detail| StoreError::Corrupt { path: directory.display().to_string(), detail };
    let names = files::list(directory)?;
    let Some(current) = files::read(&directory.join(CURRENT))? else {
        let is_used = names.iter().any(|it| it.ends_with(".sst") || it.ends_with(WRITE_AHEAD_LOG));
        return if is_used { Err(corrupt(format!("{CURRENT} is missing"))) } else { Ok(()) };
    };
    let is_named = |name: &&String| current.trim_ascii_end() == name.as_bytes();
    let Some(name) = names.iter().find(is_named) else {
        return Err(corrupt(format!("{CURRENT} names no existing manifest")));
    };

    let path = directory.join(name);
    let failed = |error| files::failed(&path, &error);
    let bytes = std::fs::read(&path).map_err(failed)?;
    let sound = examine(&bytes[..]).map_err(failed)?;
    if let Some(length) = manifest_mark::read(directory, name).filter(|it| sound.whole < *it) {
        let whole = sound.whole;
        return Err(corrupt(format!("{name} had {length} bytes, of which {whole} are intact")));
    }
    let Some(flaw) = sound.flaw else { return Ok(()) };
    // The first records are synced before the manifest is named.
    if sound.whole == 0 || !is_torn(&bytes, flaw as usize) {
        return Err(corrupt(format!("{name} has an invalid record at byte {flaw}")));
    }

    tracing::warn!(path = %path.display(), at = sound.whole, "the manifest was being written when the power went: its end is cut off");
    let file = File::options().write(true).open(&path).map_err(failed)?;
    file.set_len(sound.whole).and_then(|()| file.sync_all()).map_err(failed)
}

/// Records the durable length of an open store's manifest. Must follow each flush, before its write-ahead log is deleted.
pub(crate) fn mark_manifest(directory: &Path) -> io::Result<()> {
    let current = std::fs::read_to_string(directory.join(CURRENT))?;
    let name = current.trim_ascii_end();
    let manifest = File::open(directory.join(name))?;

    // Another job may be appending a record. Whatever has been read is durable after the sync.
    let length = examine(&manifest)?.whole;
    manifest.sync_data()?;
    manifest_mark::write(directory, name, length)
}

/// Returns true if a power cut explains a manifest's first flaw. The first row that applies decides.
///
/// | the invalid fragment | torn? | reason |
/// |---|---|---|
/// | begins inside a sector, whose rest is zeros | yes | The sector is as it was at the last sync. Later records are of the same write. |
/// | has an intact record after it | no | A write with a lost sector in its middle looks the same, but is rare, and is safe to refuse. |
/// | overlaps a sector of zeros | yes | That sector was not written. |
/// | is valid if it ends with the file | no | Only its length is wrong. |
/// | extends beyond the file | yes | The file's new length was not written. |
/// | any other | no | A power cut flips no bits. |
fn is_torn(bytes: &[u8], flaw: usize) -> bool {
    let is_blank = |from: usize| {
        let to = (from + 1).next_multiple_of(SECTOR).min(bytes.len());
        from < to && !has_content(&bytes[from..to])
    };
    if !flaw.is_multiple_of(SECTOR) && is_blank(flaw) {
        return true;
    }

    // The fragment's length may be wrong, so a later record can begin anywhere.
    let begins_record = |rest: &[u8]| {
        matches!(rest.get(HEADER - 1), Some(&(FULL | FIRST))) && fragment(rest).is_some()
    };
    if (flaw + 1..bytes.len()).any(|at| begins_record(&bytes[at..])) {
        return false;
    }

    let rest = &bytes[flaw..];
    let Some(&[.., low, high, _]) = rest.first_chunk::<HEADER>() else { return true };
    let end = flaw + HEADER + usize::from(u16::from_le_bytes([low, high]));
    (flaw.next_multiple_of(SECTOR)..end).step_by(SECTOR).any(is_blank)
        || (end > bytes.len() && !has_valid_checksum(rest))
}

/// Sees to it that RocksDB stops at a gap in the write-ahead logs of a directory.
pub(crate) fn mark_gaps(directory: &Path) -> Result<(), StoreError> {
    let mut names = files::list(directory)?;
    names.retain(|name| name.ends_with(WRITE_AHEAD_LOG));
    // They are numbers with zeros in front.
    names.sort_by_key(|name| std::cmp::Reverse((name.len(), name.clone())));
    let mut is_last = true;
    for name in &names {
        let path = directory.join(name);
        let marked = File::options().read(true).write(true).open(&path).and_then(|file| {
            let sound = examine(&file)?;
            if let Some(zeros) = sound.zeros
                && (sound.is_gap || !is_last)
            {
                tracing::warn!(path = %path.display(), at = zeros, "a write-ahead log has a gap");
                file.write_all_at(&SPOILT, zeros)?;
                file.sync_data()?;
            }
            is_last &= sound.whole == 0;
            Ok(())
        });
        marked.map_err(|error| files::failed(&path, &error))?;
    }
    Ok(())
}

/// Reads a log file as RocksDB does: after a flaw it goes on with the next block.
fn examine(mut file: impl Read) -> io::Result<Soundness> {
    let mut sound = Soundness::default();
    let mut block = vec![0; BLOCK];
    let mut start = 0;
    // Whether a record has begun and not ended.
    let mut is_inside = false;
    loop {
        let length = fill(&mut file, &mut block)?;
        let block = block.get(..length).unwrap_or_default();
        sound.is_gap |= sound.zeros.is_some() && has_content(block);
        let mut at = 0;
        while let Some(rest) = block.get(at..).filter(|rest| rest.len() >= HEADER) {
            let Some((kind, size)) = fragment(rest) else {
                let is_unused = rest.get(4..HEADER) == Some(&[0; 3]);
                if is_unused && !is_inside && sound.zeros.is_none() {
                    sound.zeros = Some(start + at as u64);
                    sound.is_gap = has_content(rest);
                }
                sound.flaw.get_or_insert(start + at as u64);
                (at, is_inside) = (length, false);
                break;
            };
            let is_end = match kind {
                FIRST => false,
                MIDDLE | LAST if !is_inside => {
                    sound.flaw.get_or_insert(start + at as u64);
                    false
                }
                // Else it is a record in one piece, or a remark of RocksDB's own.
                _ => kind != MIDDLE,
            };
            is_inside = !is_end && (kind == FIRST || is_inside);
            at += size;
            if is_end && sound.flaw.is_none() {
                sound.whole = start + at as u64;
            }
        }
        if length < BLOCK {
            // What is too small for a header fills up a block, and is nothing at the end of a file.
            if is_inside || at < length {
                sound.flaw.get_or_insert(start + at as u64);
            }
            return Ok(sound);
        }
        start += length as u64;
    }
}

fn has_content(bytes: &[u8]) -> bool {
    bytes.iter().any(|byte| *byte != 0)
}

/// The type and size of the fragment that the bytes begin with, header included; none where it is not
/// whole.
fn fragment(bytes: &[u8]) -> Option<(u8, usize)> {
    let &[.., low, high, kind] = bytes.first_chunk::<HEADER>()?;
    let size = HEADER + usize::from(u16::from_le_bytes([low, high]));
    (kind != 0 && has_valid_checksum(bytes.get(..size)?)).then_some((kind, size))
}

/// The checksum covers a fragment's type and content, but not its length.
fn has_valid_checksum(fragment: &[u8]) -> bool {
    let Some(&[a, b, c, d, ..]) = fragment.first_chunk::<HEADER>() else { return false };
    // RocksDB turns its checksums, so that those of data with checksums in it stay good ones.
    let checksum = crc32c::crc32c(&fragment[HEADER - 1..]).rotate_right(15);
    checksum.wrapping_add(0xa282_ead8) == u32::from_le_bytes([a, b, c, d])
}

fn fill(file: &mut impl Read, block: &mut [u8]) -> io::Result<usize> {
    let mut length = 0;
    while let Some(rest) = block.get_mut(length..).filter(|rest| !rest.is_empty()) {
        match file.read(rest) {
            Ok(0) => break,
            Ok(count) => length += count,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(length)
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::*;

    const RECORD: usize = 300;

    /// Returns a manifest whose records begin at the multiples of `RECORD`.
    fn manifest(records: usize) -> Vec<u8> {
        let covered = [&[FULL][..], &[0x55; RECORD - HEADER]].concat();
        let checksum = crc32c::crc32c(&covered).rotate_right(15).wrapping_add(0xa282_ead8);
        let length = (RECORD - HEADER) as u16;
        [&checksum.to_le_bytes()[..], &length.to_le_bytes(), &covered].concat().repeat(records)
    }

    fn is_cut(bytes: &[u8]) -> bool {
        is_torn(bytes, examine(bytes).unwrap().flaw.unwrap() as usize)
    }

    #[test]
    fn no_flipped_bit_passes_for_a_power_cut() {
        for bit in 0..3 * RECORD * 8 {
            let mut bytes = manifest(3);
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert!(!is_cut(&bytes), "bit {bit}");
        }
    }

    #[test]
    fn an_unwritten_end_is_cut_but_a_lost_sector_before_other_records_is_not() {
        let is_cut_without = |lost: Range<usize>| {
            let mut bytes = manifest(6);
            bytes[lost].fill(0);
            is_cut(&bytes)
        };
        assert!((RECORD + 1..2 * RECORD).all(|length| is_cut(&manifest(2)[..length])));
        assert!(is_cut_without(RECORD..6 * RECORD) && is_cut_without(SECTOR..6 * RECORD));
        assert!(is_cut_without(RECORD..SECTOR));
        assert!(!is_cut_without(SECTOR..2 * SECTOR));
    }
}
