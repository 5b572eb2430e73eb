//! Reads the bytes that a command's arguments name.

use std::ffi::OsStr;
use std::io::{self, Read as _};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use super::escapes::unescape;
use super::stop::{Stop, usage};
use crate::cli::KeyArgs;

/// The bytes of an argument.
pub(crate) fn bytes_of(argument: &OsStr, common: &KeyArgs) -> Result<Vec<u8>, Stop> {
    if !common.escaped {
        return Ok(argument.as_bytes().to_vec());
    }
    unescape(argument.as_bytes()).map_err(usage)
}

/// What a file has, or standard input for `-`.
pub(crate) fn contents(file: &Path) -> Result<Vec<u8>, Stop> {
    let mut bytes = Vec::new();
    let read = if file == Path::new("-") {
        io::stdin().lock().read_to_end(&mut bytes).map(drop)
    } else {
        std::fs::read(file).map(|read| bytes = read)
    };
    read.map_err(|error| usage(format!("{} can't be read: {error}", file.display())))?;
    Ok(bytes)
}
