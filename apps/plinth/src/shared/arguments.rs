//! Reads the bytes that a command's arguments name.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read as _};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use super::stop::{Stop, usage};
use crate::flags::KeyArgs;
use crate::output::escapes::unescape;

/// The bytes of an argument.
pub(crate) fn bytes_of(argument: &OsStr, common: &KeyArgs) -> Result<Vec<u8>, Stop> {
    if !common.escaped {
        return Ok(argument.as_bytes().to_vec());
    }
    unescape(argument.as_bytes()).map_err(usage)
}

/// Reads a file, or standard input for `-`. Input beyond `limit` bytes is refused without being read.
pub(crate) fn contents(file: &Path, limit: usize) -> Result<Vec<u8>, Stop> {
    let mut bytes = Vec::new();
    let bound = limit as u64 + 1;
    let (name, read) = if file == Path::new("-") {
        ("standard input".to_owned(), io::stdin().take(bound).read_to_end(&mut bytes))
    } else {
        let read = File::open(file).and_then(|file| file.take(bound).read_to_end(&mut bytes));
        (file.display().to_string(), read)
    };

    read.map_err(|error| usage(format!("{name} can't be read: {error}")))?;
    if bytes.len() > limit {
        return Err(usage(format!(
            "{name} exceeds the limit of {limit} bytes; to load many keys, use `plinth import`"
        )));
    }
    Ok(bytes)
}
