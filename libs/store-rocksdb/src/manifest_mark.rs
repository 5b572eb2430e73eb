//! Records how much of RocksDB's manifest is durable, so that a shortened one is not taken for the result of a power cut.
//!
//! A flush adds its table file to the manifest, and then deletes its write-ahead log. If the manifest later loses that
//! record, RocksDB deletes the table file as an orphan and replays the newer logs. Rows from the middle are then gone, while
//! the newest write is still there, so the [mark](crate::mark) of synced writes does not notice.
//!
//! The file is not synced: whatever it says was true when it was written. A missing or damaged one says nothing.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

const FILE: &str = ".plinth-manifest";
/// The manifest's length, the CRC-32C of its name, and the CRC-32C of those two.
const SIZE: usize = 16;

/// Records that the first `length` bytes of a manifest are durable.
pub(crate) fn write(directory: &Path, manifest: &str, length: u64) -> io::Result<()> {
    let file = File::options().write(true).create(true).truncate(false).open(directory.join(FILE));
    file?.write_all_at(&encode(manifest, length), 0)
}

/// Returns the length that a manifest is known to have had.
pub(crate) fn read(directory: &Path, manifest: &str) -> Option<u64> {
    let bytes = std::fs::read(directory.join(FILE)).ok()?;
    let length = u64::from_be_bytes(*bytes.first_chunk()?);
    (bytes == encode(manifest, length)).then_some(length)
}

fn encode(manifest: &str, length: u64) -> [u8; SIZE] {
    let mut bytes = [0; SIZE];
    bytes[..8].copy_from_slice(&length.to_be_bytes());
    bytes[8..12].copy_from_slice(&crc32c::crc32c(manifest.as_bytes()).to_be_bytes());
    let checksum = crc32c::crc32c(&bytes[..12]);
    bytes[12..].copy_from_slice(&checksum.to_be_bytes());
    bytes
}
