//! The distributor's task: runs the rounds, and carries out their decisions and the requested changes.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;

use futures::future::join_all;
use plinth_api::ErrorCode;
use plinth_api::config_change::ConfigChange;
use plinth_api::shards::{ChangeShards, SWEEP, SweepRequest};
use plinth_service::Failure;
use plinth_system_config::{Recorded, ShardChange};
use plinth_types::{ServiceRef, Tag};
use tokio::time::{Instant, sleep};

use super::foremen::Foremen;
use super::observation::{Observation, Observer, copies};
use super::resizing::Resizing;
use super::teams::cleanup::SpareLogs;
use super::teams::log_repair::LogTrouble;
use super::teams::{
    self, Change, Drain, LogSpread, Relocation, Step, View, balance, cleanup, listing, log_repair,
};
use crate::config::{PROBE_LIMIT, REPLICATION_PERIOD, REPLICATION_PERIOD_BUSY};
use crate::config_commit::requests::carry_out;
use crate::config_commit::{Account, CurrentPlan, commit_config};
use crate::epoch::change_queue::WaitingChange;
use crate::epoch::context::EpochContext;
use crate::epoch::fatal::Fatal;

struct Distributor {
    ctx: EpochContext,
    current: CurrentPlan,
    account: Account,
    observer: Observer,
    foremen: Foremen,
    resizing: Resizing,
    log_spread: LogSpread,
    drain: Drain,
    spare_logs: SpareLogs,
    /// The stuck logs whose nodes have been excluded for it.
    stuck_logs: BTreeSet<ServiceRef>,
}

/// When the next round begins.
enum NextRound {
    /// The configuration has changed, which may allow another step.
    Now,
    /// A copy or a split is in progress.
    Soon,
    Later,
}

/// Runs the distributor until the epoch ends.
pub(crate) fn start(ctx: &EpochContext, current: &CurrentPlan, account: Account) {
    let mut distributor = Distributor {
        ctx: ctx.clone(),
        current: current.clone(),
        account,
        observer: Observer::default(),
        foremen: Foremen::default(),
        resizing: Resizing::default(),
        log_spread: LogSpread::default(),
        drain: Drain::default(),
        spare_logs: SpareLogs::default(),
        stuck_logs: BTreeSet::new(),
    };
    let task = async move {
        let Err(fatal) = distributor.run().await;
        distributor.ctx.fail(fatal);
    };
    drop(ctx.service.scope().spawn("replicating", task));
}

impl Distributor {
    /// Returns only with the reason to end the epoch.
    async fn run(&mut self) -> Result<Infallible, Fatal> {
        let ctx = self.ctx.clone();
        let mut requests = ctx.changes.take().await;
        loop {
            while let Ok(request) = requests.try_recv() {
                self.serve(request).await?;
            }

            let pause = match self.round().await? {
                NextRound::Now => continue,
                NextRound::Soon => REPLICATION_PERIOD_BUSY,
                NextRound::Later => ctx.service.runtime().until_tick(REPLICATION_PERIOD),
            };

            // Most changes call for a round at once. Those of users affect no copy, and often come by the hundred.
            let mut next_round = pin!(sleep(pause));
            loop {
                let waiting = tokio::select! {
                    biased;
                    () = &mut next_round => break,
                    Some(waiting) = requests.recv() => waiting,
                };
                let is_of_users = matches!(
                    waiting.request.change,
                    ConfigChange::User(_) | ConfigChange::Accounts(_)
                );
                self.serve(waiting).await?;
                if !is_of_users {
                    break;
                }
            }
        }
    }

    async fn observe(&mut self) -> Observation {
        self.observer.observe(&self.ctx, &self.current, &self.foremen).await
    }

    async fn round(&mut self) -> Result<NextRound, Fatal> {
        let observed = self.observe().await;
        let (view, progress) = (observed.view(), &self.ctx.progress);
        let mut problems = listing::degraded(&view);
        problems.extend(log_repair::describe(&view.sites, &observed.log_troubles));
        progress.show_copies(copies(&observed), self.observer.lasting(problems));
        progress.show_shards(listing::shards(&view, progress.data()));

        // The last commits have too few copies meanwhile, and most changes of teams need every log.
        if let Some(reason) = self.repair_logs(&observed).await {
            return Err(reason);
        }

        // A change makes the observation stale, so it ends the round.
        let mut step = teams::next(&view).or_else(|| balance::next(&view, self.ctx.elapsed()));
        teams::faults::on_step(self.ctx.service.runtime(), &view, &mut step);
        let is_settled = step.is_none();
        match step {
            Some(Step::Change(change)) => {
                self.change_teams(&view, &change).await?;
                return Ok(NextRound::Now);
            }
            Some(Step::Make(storage)) => {
                self.foremen.create(&self.ctx, &observed.nodes, storage).await;
            }
            None => {}
        }
        if self.resize(&observed).await? {
            return Ok(NextRound::Now);
        }

        sweep(&self.ctx, &observed).await;
        self.remove_leftover(&observed).await;

        let storage_teams = &observed.plan.layout().storage_teams;
        let is_copying = storage_teams.iter().any(|team| !team.joining.is_empty());
        if let Some(reason) = self.reason_to_end_epoch(&observed, is_settled, is_copying).await {
            return Err(reason);
        }

        let is_splitting = !view.recorded.config.sharding.retired.is_empty();
        let has_ended_log =
            observed.log_troubles.values().any(|it| matches!(it, LogTrouble::Ended(_)));
        Ok(if is_copying || is_splitting || has_ended_log {
            NextRound::Soon
        } else {
            NextRound::Later
        })
    }

    async fn change_teams(&mut self, view: &View<'_>, change: &Change) -> Result<(), Fatal> {
        self.observer.copies.note_change(view, change, Instant::now());
        if teams::gives_up_history(view, change) {
            self.ctx.mark("director.gives_up_history");
        }

        self.commit(change.apply(view.recorded, &view.sites.entries()), change.describe()).await?;
        self.ctx.mark(format_args!("director.teams.{}", change.kind()));
        Ok(())
    }

    async fn commit(&mut self, next: Recorded, what: String) -> Result<(), Fatal> {
        commit_config(&self.ctx, &self.current, &mut self.account, next, what).await
    }

    /// Carries out a requested change, unless only the distributor knows that it must be refused.
    async fn serve(&mut self, waiting: WaitingChange) -> Result<(), Fatal> {
        if let ConfigChange::Shards(ChangeShards { change }) = &waiting.request.change
            && let Some(detail) = self.objection(change).await
        {
            let _ = waiting.reply.send(Err(Failure::new(ErrorCode::Unsatisfiable, detail)));
            return Ok(());
        }
        carry_out(&self.ctx, &self.current, &mut self.account, waiting).await
    }

    async fn objection(&mut self, change: &ShardChange) -> Option<String> {
        match change {
            // Abandoning a shard destroys data, so ask the storages again. Since the last round, a member may have returned
            // or a newcomer may have completed its copy.
            ShardChange::Abandon(tag) => {
                let plan = Arc::clone(&self.current.borrow());
                if plan.recorded.shards.data_shards().all(|(_, shard)| shard != *tag) {
                    return None;
                }
                let observed = self.observe().await;
                observed.view().has_whole_copy(*tag).then(|| {
                    format!("shard {tag} still has a copy; only an unavailable shard can be abandoned")
                })
            }
            // The order would be accepted, and then withdrawn in the next round.
            ShardChange::Move { to, .. } => {
                self.observer.copies.unfit(Instant::now()).contains(to).then(|| {
                    format!("{to} receives no shards for now, because a copy to it has stalled; choose another node, or retry after 20 times storage_lost_ms")
                })
            }
            ShardChange::Split(_) | ShardChange::Merge(_) | ShardChange::Pause(_) => None,
        }
    }

    /// Lets the automatic sizes follow the number of nodes. Returns true if the configuration has changed.
    async fn resize(&mut self, observed: &Observation) -> Result<bool, Fatal> {
        let (recorded, nodes) = (&observed.plan.recorded, observed.nodes.nodes().collect());
        let due = self.resizing.next(recorded, &nodes, observed.has_light_logs(), Instant::now());
        let Some((next, change)) = due else { return Ok(false) };

        // Without a majority of the config team the commit would time out and end the epoch.
        if !teams::can_confirm(&observed.view(), &next) {
            return Ok(false);
        }
        let what = format!("sizes follow the number of nodes: {}", change.describe());
        self.commit(next, what.clone()).await?;
        if change.begins_epoch() { Err(Fatal::planned(what)) } else { Ok(true) }
    }

    /// Removes one storage or log that the layout does not name. Its foreman verifies that at the coordinators.
    async fn remove_leftover(&mut self, observed: &Observation) {
        let (troubles, now) = (&observed.log_troubles, Instant::now());
        let mut leftovers = cleanup::leftovers(&observed.view());
        leftovers.extend(self.spare_logs.next(&observed.view().sites, troubles, now));
        teams::faults::on_leftovers(self.ctx.service.runtime(), &observed.plan, &mut leftovers);

        let due = leftovers.into_iter().find(|(_, it)| !observed.unable.contains(&it.node));
        if let Some((store, service)) = due {
            self.foremen.retire(&self.ctx, &observed.nodes, store, service).await;
        }
    }

    /// Prepares the replacement of a failed or missing log. Returns the reason to end the epoch once that stands by.
    async fn repair_logs(&mut self, observed: &Observation) -> Option<Fatal> {
        let (troubles, layout) = (&observed.log_troubles, observed.plan.layout());

        // The next recovery would otherwise wait for such a log, or recruit it again. If the log has fallen silent, its node has
        // been blamed already, and a second exclusion would count as a relapse.
        let stuck = troubles.iter().filter(|(_, trouble)| **trouble == LogTrouble::Stuck);
        for (log, _) in stuck {
            if self.stuck_logs.insert(log.clone()) && !self.ctx.failed_logs.contains(log) {
                self.ctx.health.exclude_once(&log.node, format!("{log} made no progress"));
                return None;
            }
        }
        self.stuck_logs.retain(|log| troubles.contains_key(log));

        let lost = log_repair::given_up(troubles);
        let relocation =
            log_repair::missing_log(&observed.view().sites, troubles, observed.has_light_logs());
        if let Some(relocation) = relocation {
            let log = self.prepare(observed, relocation).await?;
            self.ctx.mark("director.replaces_log");
            return Some(if lost.is_empty() {
                Fatal::planned(format!(
                    "the logs can be spread better: {log} stands by on another node"
                ))
            } else {
                Fatal::without_logs(format_args!("{log} stands by"), lost)
            });
        }

        // A new copy is complete only once every log has confirmed it.
        if !lost.is_empty() && layout.storage_teams.iter().any(|team| !team.joining.is_empty()) {
            self.ctx.mark("director.leaves_failed_log");
            return Some(Fatal::without_logs("a new copy needs every log", lost));
        }

        // The config team can grow within an epoch.
        let tolerated = observed.plan.parameters().tolerated_losses() as usize;
        let is_weak = layout.majority && layout.log_quorum(Tag::SYSTEM) <= tolerated;
        (is_weak && observed.has_light_logs())
            .then(|| Fatal::planned(format!("the logs must survive the loss of {tolerated} nodes")))
    }

    /// Returns the reason to end the epoch, if the next one would have better shards, logs or nodes.
    async fn reason_to_end_epoch(
        &mut self,
        observed: &Observation,
        is_settled: bool,
        is_copying: bool,
    ) -> Option<Fatal> {
        let view = observed.view();
        if balance::should_reshape(&view) {
            self.ctx.mark("director.reshapes");
            return Some(Fatal::planned("shard boundaries change"));
        }
        if !observed.has_light_logs() {
            self.log_spread.postpone();
            self.drain.postpone();
            return None;
        }

        // With the majority, a node without a log gets one through `repair_logs`, and a failed log has no place.
        if is_copying || !observed.log_troubles.is_empty() {
            self.log_spread.postpone();
        } else if observed.can_drop_logs() && !self.ctx.assumes_backlog() {
            // The recovery that drops them also spreads the others.
            if self.log_spread.has_lasted(true, Instant::now()) {
                self.ctx.mark("director.drops_surplus_logs");
                return Some(Fatal::planned("the logs hold little, so fewer of them suffice"));
            }
        } else if let Some(relocation) = self.log_spread.next(&view.sites, Instant::now())
            && let Some(log) = self.prepare(observed, relocation).await
        {
            self.ctx.mark("director.spreads_the_logs");
            let reason = format!("the logs can be spread better: {log} stands by in another zone");
            return Some(Fatal::planned(reason));
        }

        if !is_settled {
            return None;
        }
        let relocation = self.drain.next(&view, self.ctx.service.service(), Instant::now())?;
        self.prepare(observed, relocation).await?;
        self.ctx.mark("director.leaves_draining_nodes");
        Some(Fatal::planned("replacements are ready for the services on draining nodes"))
    }

    /// Takes one step of a relocation. Returns the first replacement once all of them have confirmed that they stand by.
    async fn prepare(
        &mut self,
        observed: &Observation,
        relocation: Relocation,
    ) -> Option<ServiceRef> {
        match relocation {
            Relocation::Make(service) => {
                self.foremen.create(&self.ctx, &observed.nodes, service).await;
                None
            }
            Relocation::Ready(standbys) => {
                for (service, pid) in &standbys {
                    if !self.foremen.stands_by(&self.ctx, service, pid).await {
                        return None;
                    }
                }
                standbys.into_iter().next().map(|(service, _)| service)
            }
        }
    }
}

/// Tells storages to delete the shards that have left them. The configuration in force is durable whenever this runs.
async fn sweep(ctx: &EpochContext, observed: &Observation) {
    // Lets a simulation move a shard back before its earlier copy is deleted.
    if ctx.service.runtime().fault("director.postpones_sweeps") {
        return;
    }

    let config_version = observed.plan.recorded.config.config_version;
    let sweeps = cleanup::unswept(&observed.view()).into_iter().filter_map(|(store, tags)| {
        let peer = observed.storages.get(&store)?;
        let request = SweepRequest { epoch: ctx.epoch, config_version, tags };
        // A storage that refuses is asked again in the next round.
        Some(async move { ctx.call(peer, SWEEP, &request, PROBE_LIMIT).await })
    });
    join_all(sweeps).await;
}
