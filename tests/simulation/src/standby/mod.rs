//! A primary and its standby in one simulation, with one bucket. An operator switches between them during faults.
//!
//! | module | job |
//! |---|---|
//! | `plan` | chooses the sizes of the clusters, and the events |
//! | `ledger` | the model: the commits of both clusters, and the state after each |
//! | `regions` | the machines of both clusters, and their faults |
//! | `trial` | the state that the clients share, and the names of the checks |
//! | `site` | one cluster as clients see it |
//! | `writer` | commits at a cluster whenever that lets it |
//! | `observer` | compares the states that a cluster serves with the ledger |
//! | `operator` | founds the standby, carries out the events, and checks their results |
//!
//! Each module uses only those above it.

mod ledger;
mod observer;
mod operator;
mod plan;
mod regions;
mod site;
mod trial;
mod writer;

use std::rc::Rc;
use std::sync::mpsc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{join, join_all};
use plinth_backup::MemoryBucket;
use plinth_runtime::Scope;
use plinth_simulation::{Options, Simulation};

use self::operator::Operator;
use self::plan::Plan;
pub use self::plan::StandbyScript;
use self::regions::{Contact, Regions, Side};
use self::site::Site;
use self::trial::{PROGRESS, Trial};
use crate::findings::Findings;
use crate::report::Report;
use crate::setup::{Setup, switch_on};

/// The simulated time after which a run has failed to end. Each of the operator's waits gives up much earlier.
const END: Duration = Duration::from_secs(400);

/// Runs a script until it ends, or until the first finding. Of `setup`, only the controls and the kept events apply.
pub(crate) fn run(
    seed: u64,
    script: StandbyScript,
    setup: &Setup,
    findings: &Findings,
) -> anyhow::Result<(Report, Simulation)> {
    let options = Options {
        duration: END,
        latency: Duration::ZERO..=script.latency(seed),
        kept_events: setup.kept_events,
        ..Options::default()
    };
    let world = Simulation::new(seed, options);
    setup.controls.iter().for_each(|(point, when)| switch_on(world.faults(), point, *when));

    let (plan, bucket) = (Plan::new(script, &*world.random("plan")), MemoryBucket::default());
    let mut sim = world.sim();
    let mut regions = Regions::start(&world, &mut sim, &plan, &bucket)?;
    let (to_regions, directives) = mpsc::channel();
    let trial = Rc::new(Trial::new(&world, plan, bucket, findings, to_regions));
    let contacts = [Side::East, Side::West].map(|side| regions.contact(side));
    let shared = Rc::clone(&trial);
    sim.client("user", async move {
        // A check that ends the operator's work has already reported under its own name.
        if let Err(error) = act(&shared, contacts).await
            && shared.findings.is_empty()
        {
            shared.findings.report(PROGRESS, format!("{error:#}"));
        }
        Ok(())
    });

    while findings.is_empty() {
        match sim.step() {
            Ok(true) => break,
            Ok(false) => {}
            Err(error) => findings.report(PROGRESS, error.to_string()),
        }
        directives.try_iter().for_each(|directive| regions.obey(&mut sim, directive));
        regions.step(&mut sim);
    }

    let (ledger, points) = (trial.ledger(), world.faults());
    let fired = |control: &str| points.fired(control.split('@').next().unwrap_or(control));
    let report = Report {
        seed,
        hash: world.trace().hash().to_string(),
        events: world.trace().events(),
        simulated_ms: u64::try_from(sim.elapsed().as_millis())?,
        workloads: vec!["standby".to_owned()],
        commits: ledger.acknowledged(),
        reads: ledger.checked_states(),
        epochs: trial.newest_epoch.get().0,
        faults: regions.counts,
        fired: setup.controls.iter().map(|(control, _)| fired(control)).sum(),
        marks: points.marks(),
        violations: findings.all(),
        account: regions.account,
    };
    Ok((report, world))
}

/// Runs all clients, until the operator has finished.
async fn act(trial: &Trial, [east, west]: [Contact; 2]) -> anyhow::Result<()> {
    let (scope, _guard) = Scope::new();
    let east = Site::connect(trial, &scope, east)?;
    operator::found_standby(trial, &east).boxed_local().await?;
    let west = Site::connect(trial, &scope, west)?;
    west.expect_refusals();

    let clients = [&east, &west]
        .map(|site| join(writer::run(trial, site), observer::run(trial, site)).boxed_local());
    let operating = Operator::new(trial, &east, &west).run().boxed_local();
    tokio::select! {
        biased;
        result = operating => result,
        _ = join_all(clients) => anyhow::bail!("the clients have stopped"),
    }
}
