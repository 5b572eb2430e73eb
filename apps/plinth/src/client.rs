//! Commands that read and write data.

pub(crate) mod bench;
mod escapes;
pub(crate) mod keys;
pub(crate) mod shell;
pub(crate) mod watch;
