//! Bounds the allocations that all services together make for one request under load.
//!
//! A simulation repeats exactly, so the counts have no noise. They include the simulated network and disks, and leave out
//! RocksDB and HTTP/2; `make cost` counts real processes.

use std::alloc::System;
use std::time::Duration;

use futures::future::join_all;
use plinth_simulation::child;
use stats_alloc::{INSTRUMENTED_SYSTEM, Region, StatsAlloc};
use tokio::time::{Instant, sleep_until};

use crate::harness::{Client, simulate};

#[global_allocator]
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

const CLIENTS: usize = 32;
const REQUESTS: usize = 640;
/// Every load is counted for this long, so that all include the same heartbeats, and the flushes of their writes. It is a
/// multiple of the periods of background work, such as the reports of findings.
const PERIOD: Duration = Duration::from_secs(10);

/// A request in which `KEY` stands for a key, and the most allocations that it may take. Each bound is about a tenth above
/// the count. The keys are valid base64, as etcd's JSON requires. Reads of a key share the allocations of their batch, and
/// few collect during the short round trip to the local storage.
const BOUNDS: [(&str, usize); 6] = [
    ("PUT /v1/keys/KEY value", 172),
    ("GET /v1/keys/KEY", 59),
    ("GET /v1/keys?from=KEY&limit=100", 325),
    (r#"POST /v3/kv/put {"key":"KEY","value":"dmFsdWU="}"#, 161),
    (r#"POST /v3/kv/range {"key":"KEY"}"#, 46),
    (
        r#"POST /v3/kv/txn {"compare":[{"key":"KEY","target":"VERSION","version":1}],
            "success":[{"request_put":{"key":"KEY","value":"bmV3"}}]}"#,
        170,
    ),
];

/// Returns the allocations of this process while it sends a request for each key.
async fn count(client: &Client, request: &str) -> usize {
    let (region, end) = (Region::new(ALLOCATOR), Instant::now() + PERIOD);
    let send = async |first: usize| {
        for key in (first..REQUESTS).step_by(CLIENTS) {
            let reply = client.send(&request.replace("KEY", &format!("key0{key:04}"))).await;
            assert_eq!(reply.status, 200, "{request}: {}", reply.body);
        }
    };
    join_all((0..CLIENTS).map(send)).await;
    assert!(Instant::now() < end, "{request} took longer than its period");
    sleep_until(end).await;
    let stats = region.change();
    stats.allocations + stats.reallocations
}

#[test]
fn requests_keep_to_their_allocation_bounds() {
    // Other tests may run on threads of this process.
    if child::seed().is_none() {
        let name = "allocations::requests_keep_to_their_allocation_bounds";
        let outcome = child::run(name, 1).expect("a process");
        assert!(
            outcome.status.success() && outcome.output.contains("counted"),
            "{}",
            outcome.output
        );
        return;
    }
    let result = simulate(1, None, async |bed| {
        let etcd = bed.anonymous.etcd();
        // This opens the connections, and outlasts the work that follows a start.
        for client in [&bed.anonymous, &etcd] {
            count(client, "GET /livez").await;
        }
        // The share of the test's own client, of HTTP and of an idle cluster.
        let baseline = count(&etcd, "GET /health?serializable=true").await;
        let mut are_kept = true;
        for (request, bound) in BOUNDS {
            let client = if request.contains("/v3/") { &etcd } else { &bed.anonymous };
            let each = count(client, request).await.saturating_sub(baseline) / REQUESTS;
            println!("counted {each} allocations, of at most {bound}: {request}");
            // A bound far above the count would let a gain be lost again.
            are_kept &= (bound * 3 / 4..=bound).contains(&each);
        }
        anyhow::ensure!(
            are_kept,
            "a count is above its bound, or so low that the bound must follow"
        );
        Ok(())
    });
    assert_eq!(result, Ok(()));
}
