//! The large trial's burst of reads of the largest values.

use std::sync::Arc;
use std::time::Duration;

use plinth_load::{Amount, Import, Load, Operation, Order, drive, import_until};
use tokio::time::sleep;

use super::{Trial, summary};
use crate::large::repairs::check_stability;

const KEYS: u64 = 200;
const VALUE_BYTES: usize = 3 << 19;
const READERS: usize = 4_096;
/// Longer than the gateway's deadline, so that abandoned reads have ended.
const PAUSE: Duration = Duration::from_secs(6);
const DURATION: Duration = Duration::from_secs(20);

impl Trial<'_> {
    /// Overwrites the first keys with values of 1.5 MiB, and requests 6 GiB of them at once.
    /// The cluster may refuse reads. The nodes' cgroups show whether it has stayed within its memory.
    pub(super) async fn read_large_values(&mut self) -> anyhow::Result<()> {
        let world = &self.bench.world;
        let import = Arc::new(Import::new(KEYS, Order::Sorted));
        let load = |operation| Load {
            keys: KEYS,
            import: Some(Arc::clone(&import)),
            value_size: VALUE_BYTES,
            ..self.load(operation)
        };
        let since_unix_ms = world.unix_ms();
        import_until(world, &load(Operation::Put), &import, KEYS).await?;
        self.status.wait_after_writes().await?;
        // A gateway accepts only 4,096 connections, and the trial holds some. The second one takes a few readers.
        let mut urls = vec![self.cluster.nodes[0].url.clone(); 63];
        urls.push(self.cluster.nodes[1].url.clone());
        let amount = Amount::Time(DURATION);
        let burst = Load { urls, connections: READERS, amount, ..load(Operation::Get) };
        let calm = Load { connections: 1, amount: Amount::Requests(KEYS), ..load(Operation::Get) };
        let peak = &self.cluster.nodes[0].peak_anonymous_bytes;
        let earlier_peak = peak.take();
        let burst = drive(world, burst).await;
        let mib = peak.replace(peak.get().max(earlier_peak)).unwrap_or(0) >> 20;
        sleep(PAUSE).await;
        let (burst, calm) = (burst?, drive(world, calm).await?);

        let name = format!("{READERS} readers of 1.5 MiB values");
        let is_refusal = |code: &String| ["overloaded", "not_ready"].contains(&code.as_str());
        let met = burst.succeeded > 0 && burst.errors().keys().all(is_refusal);
        let result = format!("{}, node at {mib} MiB", summary(&burst));
        self.results.check(&name, result, "correct or refused", met);
        let met = calm.succeeded == KEYS;
        self.results.check("one reader afterwards", summary(&calm), "all correct", met);
        check_stability(self.cluster, self.results, &name, since_unix_ms).await.map(drop)
    }
}
