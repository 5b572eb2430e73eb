//! A cluster that is offered three times its capacity completes most of that capacity in time.

use std::cell::Cell;
use std::time::Duration;

use futures::future::join_all;
use plinth_runtime::Scope;
use plinth_simulation::{MessageCost, Options, Processor, Simulation, When, child};
use plinth_test_simulation::{Cluster, Fate, Gateway, Shape, User, log_if_asked};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

/// Bytes dominate, so that a refusal costs a fraction of a replicated write. The coordinators' port is free.
const COST: MessageCost = MessageCost {
    per_message: Duration::from_micros(20),
    per_byte: Duration::from_nanos(500),
    free_port: 4500,
};
const VALUE: &[u8] = &[b'v'; 1_000];
/// The time after which a client gives up.
const TIMEOUT: Duration = Duration::from_secs(5);
/// The length of the overload in seconds. The goodput is that of its last [`MEASURED`] seconds.
const SECONDS: u32 = 12;
const MEASURED: u32 = 4;

/// Rates are writes per second.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Outcome {
    capacity: u32,
    goodput: u32,
    refused: usize,
    recoveries: u64,
    /// Refused writes whose key exists afterwards, among a sample.
    refused_but_written: usize,
}

/// Returns the rate of 150 clients that each wait for their response. None of them may be refused.
async fn capacity(gateways: &[Gateway]) -> u32 {
    let (began, count) = (Instant::now(), Cell::new(0));
    let (began, count) = (&began, &count);
    let clients =
        gateways.iter().cycle().take(150).enumerate().map(|(client, gateway)| async move {
            while began.elapsed() < Duration::from_secs(3) {
                let fate = gateway.put(&format!("closed/{client}"), VALUE).await;
                assert!(matches!(fate, Fate::Committed(_)), "{fate:?}");
                count.set(count.get() + u32::from((1..3).contains(&began.elapsed().as_secs())));
            }
        });
    join_all(clients).await;
    count.get() / 2
}

/// Sends writes on schedule. Returns the goodput, and the keys of the writes that were refused.
async fn flood(gateways: &[Gateway], per_second: u32) -> (u32, Vec<String>) {
    let began = Instant::now();
    let writes = (0..SECONDS * per_second).zip(gateways.iter().cycle());
    let writes = writes.map(|(number, gateway)| async move {
        sleep(Duration::from_secs(1) * number / per_second).await;
        let key = format!("open/{number}");
        let fate = timeout(TIMEOUT, Box::pin(gateway.put(&key, VALUE))).await.ok();
        (key, fate, began.elapsed().as_secs())
    });

    let measured = u64::from(SECONDS - MEASURED)..u64::from(SECONDS);
    let (mut committed, mut refused) = (0, Vec::new());
    for (key, fate, second) in join_all(writes).await {
        match fate {
            Some(Fate::Committed(_)) if measured.contains(&second) => committed += 1,
            Some(Fate::NotCommitted(_)) => refused.push(key),
            _ => {}
        }
    }
    (committed / MEASURED, refused)
}

fn overload(is_control: bool) -> Outcome {
    log_if_asked();
    let latency = Duration::ZERO..=Duration::from_millis(2);
    let world = Simulation::new(1, Options { latency, ..Options::default() });
    let mut sim = world.sim();

    // A simulated node has one queue for all messages. Real heartbeats have a thread of their own.
    let mut shape = Shape::default();
    shape.parameters.failure_timeout_ms = 1_400;
    let mut cluster = Cluster::new(&world, &shape).expect("a cluster");
    let nodes = cluster.nodes().iter();
    let processors: Vec<_> = nodes.map(|it| world.limit_processor(it.id.as_str(), COST)).collect();
    cluster.power_on(&mut sim);
    if is_control {
        world.faults().switch_on("gateway.admits_all_writes", When::Always);
    }

    let addresses: Vec<String> = cluster.nodes().iter().map(|node| node.gateway()).collect();
    let (runtime, (done, outcome)) = (world.runtime("user"), watch::channel(None));
    sim.client("user", async move {
        let (scope, _guard) = Scope::new();
        let user = User::new(runtime, scope);
        let gateways: Vec<Gateway> = addresses.iter().map(|it| user.gateway(it)).collect();
        gateways[0].ready(Duration::from_secs(30)).await?;
        sleep(Duration::from_secs(5)).await;
        let first_epoch = gateways[0].ready(Duration::from_secs(30)).await?.epoch;

        processors.iter().for_each(Processor::start);
        let capacity = capacity(&gateways).await;
        let (goodput, refused) = flood(&gateways, 3 * capacity).await;

        let last_epoch = gateways[0].ready(Duration::from_secs(60)).await?.epoch;
        let mut refused_but_written = 0;
        for key in refused.iter().step_by(100).filter(|_| !is_control) {
            refused_but_written += usize::from(gateways[0].get(key).await?.1.is_some());
        }
        let (refused, recoveries) = (refused.len(), last_epoch.0 - first_epoch.0);
        done.send_replace(Some(Outcome {
            capacity,
            goodput,
            refused,
            recoveries,
            refused_but_written,
        }));
        Ok(())
    });
    sim.run().expect("it ends");
    outcome.borrow().clone().expect("an outcome")
}

/// Runs the simulation in a process of its own. Returns `None` in that process.
fn outcome_of(test: &str, is_control: bool) -> Option<Outcome> {
    if child::seed().is_some() {
        println!("\noutcome: {}", serde_json::to_string(&overload(is_control)).expect("JSON"));
        return None;
    }

    let run = child::run(&format!("overload::{test}"), 1).expect("it starts");
    assert!(run.status.success(), "{}", run.output);
    let line = run.output.lines().find_map(|line| line.strip_prefix("outcome: "));
    Some(serde_json::from_str(line.expect("an outcome")).expect("JSON"))
}

impl Outcome {
    fn meets_targets(&self) -> bool {
        self.goodput * 10 >= self.capacity * 7 && self.recoveries == 0
    }
}

#[test]
fn the_excess_is_refused_and_the_rest_completes() {
    let Some(outcome) = outcome_of("the_excess_is_refused_and_the_rest_completes", false) else {
        return;
    };
    assert!(outcome.meets_targets(), "{outcome:?}");
    assert!(outcome.refused > 0 && outcome.refused_but_written == 0, "{outcome:?}");
}

#[test]
fn control_without_the_queue_collapses() {
    let Some(outcome) = outcome_of("control_without_the_queue_collapses", true) else { return };
    assert!(!outcome.meets_targets(), "{outcome:?}");
}
