//! The background check finds damage in a three-node cluster whose epochs are shorter than a pass, and the damaged
//! replica is rebuilt.

use std::path::Path;
use std::time::Duration;

use plinth_api::check::{CheckPass, CheckSpeed, CheckStatus, DamageKind, SET_SPEED, STATUS};
use plinth_api::director::{DISMISS, Dismissal};
use plinth_api::{Nothing, Target};
use plinth_runtime::Scope;
use plinth_service::{Peers, Sender, Transport};
use plinth_simulation::{Options, Simulation, When, child};
use plinth_storage::format::records::USER;
use plinth_test_simulation::{Cluster, Fate, Gateway, Shape, User, log_if_asked};
use tokio::time::sleep;

const PATIENCE: Duration = Duration::from_secs(30);
const PAUSE: Duration = Duration::from_millis(200);

struct Operator {
    gateway: Gateway,
    peers: Peers,
}

impl Operator {
    /// Returns the check's state, after starting a fast pass if `start` is set.
    async fn check(&self, start: bool) -> anyhow::Result<CheckStatus> {
        loop {
            sleep(PAUSE).await;
            let status = self.gateway.ready(PATIENCE).await?;
            let director = status.coordinator.and_then(|it| it.director).expect("a director");
            let target = Target::from(&director.pid);
            let status = if start {
                self.peers
                    .call(&target, &SET_SPEED, &CheckSpeed { fast: true }, None, PATIENCE)
                    .await
            } else {
                self.peers.call(&target, &STATUS, &Nothing {}, None, PATIENCE).await
            };
            if let Ok(status) = status {
                return Ok(status);
            }
        }
    }

    async fn fast_pass(&self) -> anyhow::Result<CheckPass> {
        let mut status = self.check(true).await?;
        while status.running.is_some() {
            status = self.check(false).await?;
        }
        Ok(status.last.expect("a finished pass"))
    }

    async fn end_epoch(&self) -> anyhow::Result<()> {
        let status = self.gateway.ready(PATIENCE).await?;
        let pid = status.coordinator.and_then(|it| it.director).expect("a director").pid;
        let dismissal =
            Dismissal { epoch: status.epoch, director: pid.incarnation, reason: "test".to_owned() };
        // The director may exit before it responds.
        let _ = self.peers.call(&Target::from(&pid), &DISMISS, &dismissal, None, PATIENCE).await;
        while self.gateway.ready(PATIENCE).await?.epoch == status.epoch {
            sleep(PAUSE).await;
        }
        Ok(())
    }
}

fn history(seed: u64) {
    log_if_asked();
    let kind = if seed.is_multiple_of(2) { DamageKind::Differs } else { DamageKind::Unreadable };
    // The duration is the deadline of every wait below.
    let world =
        Simulation::new(seed, Options { duration: Duration::from_secs(120), ..Options::default() });
    world.faults().switch_on("director.small_chunks", When::Always);
    let mut sim = world.sim();
    let mut cluster = Cluster::new(&world, &Shape::default()).expect("a cluster");
    cluster.power_on(&mut sim);
    let (address, secrets) = (cluster.nodes()[0].gateway(), cluster.secrets().clone());
    let disk = cluster.nodes()[1].disk.clone();
    sim.client("user", async move {
        let (runtime, (scope, _guard)) = (world.runtime("user"), Scope::new());
        let gateway = User::new(runtime.clone(), scope.clone()).gateway(&address);
        let sender = Sender { service: Some("gateway-99@user".parse()?), secrets };
        let peers = Peers::new(Transport::new(runtime, scope, &sender));
        let operator = Operator { gateway: gateway.clone(), peers };
        gateway.ready(PATIENCE).await?;
        let put = async |key: String| {
            assert!(matches!(gateway.put(&key, "value").await, Fate::Committed(_)))
        };
        futures::future::join_all((0..100).map(|number| put(format!("key/{number:03}")))).await;

        // The damage is in the last key, several chunks into the pass.
        if kind == DamageKind::Differs {
            sleep(PAUSE).await;
            world.faults().switch_on_at("storage-1@node-2", "storage.skip_entry", When::Always);
        }
        put("last".to_owned()).await;
        sleep(Duration::from_secs(1)).await;
        world.faults().switch_off_at("storage-1@node-2", "storage.skip_entry");
        if kind == DamageKind::Unreadable {
            assert!(disk.corrupt_row(Path::new("/data/node-2/storage-1/store"), USER, b"last"));
        }

        let mut status = operator.check(false).await?;
        for _ in 0..2 {
            let before = status.running.expect("a background pass");
            operator.end_epoch().await?;
            status = operator.check(false).await?;
            let after = status.running.as_ref().expect("the pass continues");
            assert!(
                after.fast
                    || (after.started_unix_ms == before.started_unix_ms
                        && !after.position.0.is_empty()),
                "{after:?}"
            );
        }
        while status.last.is_none() {
            status = operator.check(false).await?;
        }
        let found = status.last.expect("a finished pass").damaged;
        let found: Vec<_> =
            found.iter().map(|damage| (damage.service.to_string(), damage.kind)).collect();
        assert_eq!(found, [("storage-1@node-2".to_owned(), kind)]);

        while operator.fast_pass().await?.verified.len() < 3 {}
        assert_eq!(operator.fast_pass().await?.checked.keys, 101);
        assert_eq!(world.faults().marks().get("director.teams.drop"), Some(&1));
        Ok(())
    });
    sim.run().expect("the history ends");
}

#[test]
fn damage_is_found_across_recoveries_and_repaired() {
    if let Some(seed) = child::seed() {
        return history(seed);
    }
    for seed in 1..=2 {
        let outcome = child::run("check::damage_is_found_across_recoveries_and_repaired", seed)
            .expect("it starts");
        assert!(outcome.status.success(), "{}", outcome.output);
    }
}

#[test]
#[should_panic = "an invariant"]
fn simulations_check_debug_assertions() {
    debug_assert!(std::hint::black_box(false), "an invariant");
}

#[test]
#[should_panic = "overflow"]
fn simulations_check_for_overflow() {
    std::hint::black_box(std::hint::black_box(u64::MAX) + 1);
}
