//! Clusters of real processes for tests: `plinth up` in a directory of its own, killed and started
//! again at will, with a receiver for its traces and a look at its system calls.

pub mod added;
pub mod golden;
pub mod kills;
pub mod machines;
pub mod otlp;
pub mod s3;
pub mod soak;
pub mod stores;
pub mod strace;
pub mod users;

use std::path::{Path, PathBuf};

use anyhow::ensure;

pub use added::Added;
pub use plinth_test_launcher::cluster::{self, Cluster, Ready, has_kind};
pub use plinth_test_launcher::{
    Frozen, PATIENCE, Remains, client, client_trusting, eventually, executable, has_ended,
    processes_of, rounds, signal,
};

/// The Python that has what the tests need, as `tools/setup full` installs it.
///
/// # Errors
/// It is not there.
pub fn python() -> anyhow::Result<PathBuf> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../.venv/bin/python");
    ensure!(path.is_file(), "{} is missing: run tools/setup full", path.display());
    Ok(path)
}
