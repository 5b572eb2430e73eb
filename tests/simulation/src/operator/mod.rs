//! An operator, who does what a [`Variant`] needs while users work and faults continue, and checks the result.
//!
//! | module | job |
//! |---|---|
//! | `ledger` | writes numbered keys, and checks which of them a loss may take |
//! | `data_losses` | loses a shard or all logs, and repairs that with `abandon` or `recover` |
//! | `config_losses` | loses copies of the configuration, and repairs that with `recover` |
//! | `levels` | checks and raises the format level |
//! | `interruptions` | aims faults at the phases of a recorded cluster's first recovery |
//! | `recorded_keys` | checks that cluster's keys |
//! | `values` | writes and checks values that are stored in files |
//! | `tight_disks` | uses up the disks with such values, and requires the space of their garbage |
//! | `damaged_values` | damages such values on every replica, and requires their repair |
//! | `moves` | follows a model of etcd, and takes over from it |

mod config_losses;
mod damaged_values;
mod data_losses;
mod interruptions;
mod ledger;
mod levels;
mod moves;
mod recorded_keys;
mod tight_disks;
mod values;

use std::sync::mpsc::Sender;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use futures::future::{BoxFuture, FutureExt as _};
use plinth_api::coordinator::{CARRY_OUT, CarryOut, RECOVERY_PLAN, RecoveryPlan};
use plinth_api::director::LiveLayout;
use plinth_api::{Client, Endpoint, Nothing, Target};
use plinth_simulation::Simulation;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

pub(crate) use self::tight_disks::shape_tight_disks;
use crate::backup::Backup;
use crate::nemesis::Directive;
use crate::recording::Recording;
use crate::scene::Scene;
use crate::setup::Setup;
use crate::variant::Variant;
use crate::workloads::LAYOUT;

/// The name under which failures are reported.
const NAME: &str = "operator";
/// How long one step may take. Faults continue meanwhile, but become rare.
const PATIENCE: Duration = Duration::from_secs(90);
const RETRY: Duration = Duration::from_millis(300);
/// How long one request may take.
const CALL: Duration = Duration::from_secs(25);

/// The operator of one run. Without a variant, it acts only if the configuration is lost while shards change.
pub(crate) struct Operator {
    world: Simulation,
    variant: Option<Variant>,
    /// The disks from which the cluster starts, unless it is founded.
    recording: Option<Recording>,
    changes_shards: bool,
    backup: Option<Backup>,
    nemesis: Sender<Directive>,
    /// Becomes true when the workloads that were held back may start.
    released: watch::Sender<bool>,
}

impl Operator {
    pub(crate) fn new(
        world: &Simulation,
        setup: &Setup,
        recording: Option<Recording>,
        backup: Option<Backup>,
        nemesis: Sender<Directive>,
    ) -> Operator {
        Operator {
            world: world.clone(),
            variant: setup.variant,
            recording,
            changes_shards: setup.changes_shards || setup.balances_load,
            backup,
            nemesis,
            released: watch::Sender::new(false),
        }
    }

    /// Returns true if the cluster starts from recorded disks.
    pub(crate) const fn has_recording(&self) -> bool {
        self.recording.is_some()
    }

    /// Delays a workload until its checks apply to the cluster.
    pub(crate) fn when_allowed(
        &self,
        name: &str,
        workload: BoxFuture<'static, ()>,
    ) -> BoxFuture<'static, ()> {
        // All others assume that no acknowledged commit is lost.
        let waits =
            self.variant == Some(Variant::LostLogs) && !["status", "config"].contains(&name);
        if !waits {
            return workload;
        }
        let mut released = self.released.subscribe();
        async move {
            if released.wait_for(|is_released| *is_released).await.is_ok() {
                workload.await;
            }
        }
        .boxed()
    }

    /// Does the operator's work, and reports the first failure.
    pub(crate) async fn run(&self, scene: &Scene) {
        let shift = Shift { operator: self, scene };
        let variant = async {
            match self.variant {
                Some(Variant::Abandon) => data_losses::abandon_shard(&shift).await,
                Some(Variant::LostLogs) => data_losses::lose_logs(&shift).await,
                Some(Variant::LostConfigTeam) => config_losses::lose_config_team(&shift).await,
                Some(Variant::LostConfig) => config_losses::lose_config(&shift).await,
                Some(Variant::Level27) => levels::raise(&shift).await,
                Some(Variant::TightDeletion) => tight_disks::delete_tenant(&shift).await,
                Some(Variant::TightOverwrites) => tight_disks::overwrite_tenant(&shift).await,
                Some(Variant::DamagedValues) => damaged_values::damage_values(&shift).await,
                Some(Variant::Follow) => moves::move_from_etcd(&shift).boxed_local().await,
                _ => match &self.recording {
                    Some(recording) => levels::migrate(&shift, recording).await,
                    None => Ok(()),
                },
            }
        };
        // Other seeds have nobody on call, and so check that a cluster recovers by itself if its epoch was ready.
        let on_call = async {
            if self.changes_shards { config_losses::stay_on_call(&shift).await } else { Ok(()) }
        };
        if let Err(error) = tokio::try_join!(variant, on_call) {
            scene.findings.report(NAME, format!("{error:#}"));
        }
    }
}

/// An operator at work on a running cluster.
struct Shift<'a> {
    operator: &'a Operator,
    scene: &'a Scene,
}

impl Shift<'_> {
    /// Adds a line to the run's account.
    fn note(&self, what: impl Into<String>) {
        self.order(Directive::Note(format!("operator: {}", what.into())));
    }

    fn order(&self, directive: Directive) {
        // The receiver is dropped only when the run is over.
        let _ = self.operator.nemesis.send(directive);
    }

    /// Starts the workloads that were held back.
    fn release(&self) {
        self.operator.released.send_replace(true);
    }

    /// Lets the run end.
    fn finish(&self) {
        self.release();
        self.order(Directive::Finish);
    }

    /// Waits for a random time between `least` and `least + spread` milliseconds.
    async fn pause(&self, least: usize, spread: usize) {
        sleep(Duration::from_millis((least + self.scene.below(spread)) as u64)).await;
    }

    async fn call<T: Serialize + Sync, R: DeserializeOwned>(
        &self,
        endpoint: &Endpoint<T, R>,
        body: &T,
    ) -> anyhow::Result<R> {
        let target = Target::address(self.scene.any_gateway().address());
        Ok(Client::new(self.scene.peers.clone()).call(&target, endpoint, body, None, CALL).await?)
    }

    /// Returns the layout of an epoch that accepts commits.
    async fn layout(&self) -> anyhow::Result<LiveLayout> {
        let layout = self.scene.any_gateway().ask(&LAYOUT).await?;
        ensure!(layout.accepting_commits, "no epoch accepts commits");
        Ok(layout)
    }

    /// Does what `plinth recover` does, if `review` accepts the plan. Passing faults make the cluster offer plans that
    /// give up more than was lost.
    async fn recover(&self, review: impl Fn(&RecoveryPlan) -> bool) -> anyhow::Result<()> {
        let plan = self.call(&RECOVERY_PLAN, &Nothing {}).await?;
        ensure!(review(&plan), "the plan is to {}, with the risks {:?}", plan.action, plan.risks);
        self.note(format!("recover: {}", plan.action));
        self.scene.history.record().forced.extend(plan.recorded.as_ref().map(|it| it.stamp()));
        if !plan.losses.is_empty() {
            self.scene.history.record().threats.losses.push(self.scene.now());
        }
        self.call(&CARRY_OUT, &CarryOut { id: plan.id, without: None }).await?;
        Ok(())
    }
}

/// Repeats an attempt until it succeeds.
async fn persist<T>(what: &str, attempt: impl AsyncFn() -> anyhow::Result<T>) -> anyhow::Result<T> {
    let deadline = Instant::now() + PATIENCE;
    loop {
        match attempt().await {
            Err(_) if Instant::now() < deadline => sleep(RETRY).await,
            result => return result.with_context(|| format!("cannot {what} within {PATIENCE:?}")),
        }
    }
}
