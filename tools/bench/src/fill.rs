//! Runs an import and prints its progress.

use std::time::Duration;

use plinth_load::{Import, Load, import_until};
use tokio::time::{Instant, timeout};

use crate::Bench;

const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// Continues the import until `count` keys are written.
pub(crate) async fn fill(
    bench: &Bench,
    import: &Import,
    load: &Load,
    count: u64,
) -> anyhow::Result<()> {
    let (started, first) = (Instant::now(), import.written());
    let mut writing = Box::pin(import_until(&bench.world, load, import, count));
    loop {
        let result = timeout(PROGRESS_INTERVAL, &mut writing).await;
        let (written, seconds) = (import.written(), started.elapsed().as_secs_f64());
        eprintln!(
            "bench: {}: {written} of {count} keys after {seconds:.0} s, {:.0}/s, retries {:?}",
            load.protocol.as_str(),
            (written - first) as f64 / seconds,
            import.retries()
        );
        if let Ok(result) = result {
            return Ok(result?);
        }
    }
}
