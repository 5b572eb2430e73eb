//! The liveness probes of a node whose foreman hangs.

use std::time::Duration;

use plinth_simulation::{UNRESPONSIVE, When};
use tokio::time::Instant;

use crate::harness::simulate;

#[test]
fn a_node_fails_its_liveness_probes_while_its_foreman_hangs() {
    let result = simulate(1, None, async |bed| {
        let (node, hung) = (bed.anonymous.at(2), Instant::now());
        bed.world.faults().switch_on_at("foreman-1@node-3", UNRESPONSIVE, When::Always);

        let reply = node.until(503, "GET /livez").await;
        assert!(reply.body.contains("foreman"), "{reply:?}");
        assert!((20..30).contains(&hung.elapsed().as_secs()), "after {:?}", hung.elapsed());
        for probe in ["GET /livez", "GET /health?serializable=true"] {
            assert_eq!(node.etcd().send(probe).await.status, 503, "{probe}");
        }
        for other in 0..2 {
            assert_eq!(bed.anonymous.at(other).send("GET /livez").await.status, 200);
        }

        let woken = Instant::now();
        bed.world.faults().switch_off(UNRESPONSIVE);
        node.until(200, "GET /livez").await;
        assert!(woken.elapsed() < Duration::from_secs(3), "after {:?}", woken.elapsed());
        Ok(())
    });
    assert_eq!(result, Ok(()));
}
