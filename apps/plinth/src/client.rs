//! Commands that read and write data.

mod arguments;
pub(crate) mod bench;
mod conditions;
pub(crate) mod escapes;
pub(crate) mod export;
pub(crate) mod import;
pub(crate) mod keys;
pub(crate) mod lease;
pub(crate) mod list;
pub(crate) mod lock;
mod progress;
pub(crate) mod reports;
pub(crate) mod shell;
pub(crate) mod stop;
pub(crate) mod transaction;
pub(crate) mod watch;
