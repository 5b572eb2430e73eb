//! Writes every key of an import once, in batches.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use futures::future::try_join_all;
use plinth_runtime::{Runtime, Scope};
use tokio::time::{Instant, sleep};

use crate::session::{Request, Session, Setup, Verdict};
use crate::{Import, Load, LoadError, Protocol};

/// The most bytes of values in a batch, unless one value is larger.
const BATCH_BYTES: usize = 256 << 10;
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// A batch is retried for this many request timeouts.
const RETRY_TIMEOUTS: u32 = 12;

/// Continues an import until `count` keys are written, with the servers, values and timeout of `load`.
///
/// # Errors
/// The load is invalid, or a batch kept failing.
pub async fn import_until(
    runtime: &Runtime,
    load: &Load,
    import: &Import,
    count: u64,
) -> Result<(), LoadError> {
    let addresses = load.check()?;
    let (batch, writers) = match load.protocol {
        Protocol::Plinth | Protocol::RustClient => (1_000, 4),
        // By default etcd allows 128 operations in a transaction.
        Protocol::Etcd | Protocol::EtcdGrpc => (128, 16),
        Protocol::Zookeeper => (1, load.connections),
    };
    let batch = (BATCH_BYTES / load.value_size.max(1)).clamp(1, batch) as u64;
    import.begin_stage();

    let (scope, _guard) = Scope::new();
    let setup = Arc::new(Setup::new(runtime, &scope, load.clone(), addresses));
    let writers = (0..writers.min(load.connections)).map(|number| {
        let mut session = Session::new(Arc::clone(&setup), number);
        async move {
            while let Some(positions) = import.claim(batch, count) {
                write(import, &mut session, positions, load.timeout).await?;
            }
            Ok(())
        }
    });
    try_join_all(writers).await.map(drop)
}

async fn write(
    import: &Import,
    session: &mut Session,
    positions: Range<u64>,
    timeout: Duration,
) -> Result<(), LoadError> {
    let keys: Vec<u64> = positions.clone().map(|position| import.key_at(position)).collect();
    let started = Instant::now();
    while let Verdict::Failed(code) = session.send(Request::PutAll(&keys)).await {
        // Give up sooner if nothing has ever succeeded: the address or the token is probably wrong.
        let written = import.written();
        let patience = if written == 0 { timeout } else { timeout * RETRY_TIMEOUTS };
        if started.elapsed() >= patience {
            return Err(LoadError::Import { written, code });
        }
        import.count_retry(code);
        sleep(RETRY_PAUSE).await;
    }
    import.acknowledge(&positions);
    Ok(())
}
