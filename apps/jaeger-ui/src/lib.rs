//! The files of the Jaeger UI.

const FILES: &[(&str, &[u8])] = include!(concat!(env!("OUT_DIR"), "/files.rs"));

/// The file with this path, such as `index.html`, compressed with gzip.
#[must_use]
pub fn gzipped(path: &str) -> Option<&'static [u8]> {
    FILES.iter().find(|(name, _)| *name == path).map(|(_, bytes)| *bytes)
}
