//! `plinth version`.

use std::process::ExitCode;

use crate::output;

/// Prints one line per component.
pub(crate) fn print() -> ExitCode {
    output::say(&concat!("plinth ", env!("CARGO_PKG_VERSION")));
    #[cfg(feature = "rocksdb")]
    output::say(&format!("rocksdb {}", plinth_store_rocksdb::ROCKSDB_VERSION));
    ExitCode::SUCCESS
}
