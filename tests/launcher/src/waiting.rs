//! Waits for a state, with a deadline.

use std::time::Duration;

use anyhow::Context as _;
use tokio::time::Instant;

/// How long any state may take to come. Generous: machines are slow, and no test is about time.
pub const PATIENCE: Duration = Duration::from_secs(60);

/// Tries until it succeeds, for as long as [`PATIENCE`] lasts.
///
/// # Errors
/// The last failure.
pub fn eventually<T>(
    what: &str,
    mut attempt: impl FnMut() -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let deadline = Instant::now() + PATIENCE;
    loop {
        match attempt() {
            Ok(value) => return Ok(value),
            Err(error) if Instant::now() > deadline => return Err(error).context(what.to_owned()),
            Err(_) => std::thread::park_timeout(Duration::from_millis(20)),
        }
    }
}
