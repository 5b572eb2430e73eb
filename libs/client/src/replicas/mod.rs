//! Chooses the replicas of a shard for reads and watches, and works around those that fail.
//!
//! Suppose that a gateway reads at its own node's storage, which then freezes:
//!
//! 1. `table` ranks the team by each replica's `health`: its round trip, and the queue of this client's reads there. The
//!    local storage comes first, until its queue outweighs the distance to the others. That spreads a hot range.
//! 2. A read gets no response within three times the expected time, so `hedging` asks the next replica as well. A budget
//!    limits these duplicates, because on an overloaded cluster every read is late.
//! 3. The second replica responds first, and the local one has served nothing meanwhile. It becomes a *suspect*: new reads
//!    avoid it, and those that still wait there move on without charge to the budget.
//! 4. A watch cannot tell a frozen replica from a quiet key, so `probes` reads from every replica at which one waits. When a
//!    probe is overtaken like the read above, the watches leave.
//! 5. The suspect is probed until it is current again, and for longer if it keeps failing. Then it gets requests again.
//!
//! Health only orders the replicas. A request that the others cannot serve still reaches a suspect. So does a read that would
//! otherwise queue for longer than a hedge takes, provided that a probe has found the suspect current.
//!
//! `outages` answers another question: whether a replica that is down or behind is still worth waiting for. `key_batches` holds
//! the queue of reads for each storage, and sends those that have collected in one request.

pub(crate) mod damage;
mod health;
mod hedging;
pub(crate) mod key_batches;
#[cfg(test)]
mod load_tests;
mod outages;
mod probes;
mod table;

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};

use plinth_api::storage::PARTIAL_HISTORY;
use plinth_api::{CallError, ErrorCode, Problem, Target};
use plinth_runtime::{Runtime, Scope};
use plinth_types::{NodeId, Pid, Tag};
use tokio::time::Instant;

use self::key_batches::KeyBatches;
use self::outages::Outages;
use self::probes::Prober;
use self::table::Table;
pub(crate) use self::table::{Preference, ReadSize};
use crate::attempts::Attempt;
use crate::env::Env;
use crate::error::ClientError;
use crate::faults;
use crate::timeline::{self, Stage};
use crate::topology::{Followed, Topology};
use crate::versions::ReadVersions;

/// Returns the reason for a read of a shard whose storages are all down.
pub(crate) fn no_storage(tag: Tag) -> String {
    format!("no storage of shard {tag} is running; see `plinth status`")
}

/// Interprets the result of [`Replicas::race`] for a read of a recent version, which is too old only if every replica says so.
pub(crate) fn recent_attempt<T>(
    topology: &Topology,
    tag: Tag,
    result: Result<T, Vec<CallError>>,
) -> Result<Attempt<T>, ClientError> {
    match result {
        Ok(response) => Ok(Attempt::Done(response)),
        Err(errors) if errors.is_empty() => Ok(Attempt::Again(no_storage(tag))),
        Err(errors) => {
            damage::check(topology, tag, &errors)?;
            let other = errors.iter().rfind(|it| it.code() != Some(ErrorCode::TransactionTooOld));
            other.map(|error| Attempt::Again(error.to_string())).ok_or(ClientError::TooOld)
        }
    }
}

/// One client's knowledge of the storages.
pub(crate) struct Replicas {
    runtime: Runtime,
    followed: Followed,
    /// A random number that breaks ties, so that clients differ in their choice among equal replicas.
    affinity: usize,
    /// The node on which this client runs, if it is part of the cluster.
    node: OnceLock<NodeId>,
    table: Arc<Table>,
    outages: Outages,
    batches: KeyBatches,
}

impl Replicas {
    /// Starts the tasks that follow the layout and send probes. They live in `scope`.
    pub(crate) fn start(env: &Env, scope: &Scope, read_versions: &ReadVersions) -> Replicas {
        let batches = KeyBatches::new(scope, env.peers.clone());
        let (table, to_probe) = Table::new();
        let (table, outages) = (Arc::new(table), Outages::default());

        let prober = Prober {
            table: Arc::clone(&table),
            followed: env.followed.clone(),
            read_versions: read_versions.clone(),
            batches: batches.clone(),
        };
        drop(scope.spawn("probing storages", prober.run(to_probe)));
        let following = follow_layout(
            env.followed.clone(),
            Arc::clone(&table),
            outages.clone(),
            batches.clone(),
        );
        drop(scope.spawn("following the storages", following));

        let (affinity, node) = ((env.affinity % 1_024) as usize, OnceLock::new());
        let (runtime, followed) = (env.runtime.clone(), env.followed.clone());
        Replicas { runtime, followed, affinity, node, table, outages, batches }
    }

    /// Returns the storages' queues for reads of keys.
    pub(crate) fn batches(&self) -> &KeyBatches {
        &self.batches
    }

    pub(crate) fn set_node(&self, node: NodeId) {
        self.node.get_or_init(|| node);
    }

    /// Returns the running storages of a shard, the best for a watch first.
    pub(crate) fn ranked<'a>(
        &self,
        topology: &'a Topology,
        tag: Tag,
        preference: Preference,
    ) -> Vec<&'a Pid> {
        // Only a probe reveals that a watch's replica has frozen. At its own node's, no other node's fault delays a watch.
        let own = topology.storages(tag).position(|pid| Some(&pid.node) == self.node.get());
        self.ranked_for(topology, tag, own.map_or(preference, Preference::Spread), None)
    }

    fn ranked_for<'a>(
        &self,
        topology: &'a Topology,
        tag: Tag,
        preference: Preference,
        read: Option<ReadSize>,
    ) -> Vec<&'a Pid> {
        let mut team: Vec<&Pid> = topology.storages(tag).collect();
        if team.len() < 2 {
            return team;
        }

        let turn = match preference {
            Preference::Fastest => self.affinity + tag.0 as usize,
            Preference::Spread(number) => number,
        };
        let first = turn % team.len();
        team.rotate_left(first);

        // A feed that is to trust a stalled replica must not learn of it from reads or probes either.
        if self.runtime.fault("client.ignores_replica_health")
            || self.runtime.fault("client.feed_trusts_stalled_replica")
        {
            self.table.retain(|_| false);
        } else {
            self.table.rank(&mut team, tag, preference, read);
        }
        team
    }

    /// Returns the first response to a hedged read, or else the error of every running replica.
    pub(crate) async fn race<T: Send, F: Future<Output = Result<T, CallError>> + Send>(
        &self,
        topology: &Topology,
        tag: Tag,
        preference: Preference,
        size: ReadSize,
        ask: impl Fn(Target) -> F,
    ) -> Result<T, Vec<CallError>> {
        let _stage = timeline::enter(Stage::Read);
        let ranked = self.ranked_for(topology, tag, preference, Some(size));
        let superseded = self.followed.superseded(topology.epoch());
        hedging::race(&self.table, &ranked, size, superseded, ask).await
    }

    /// Has a replica probed while a watch waits there. Returns once it is silent although another replica responds, or has
    /// left the layout.
    pub(crate) async fn until_silent(&self, replica: &Pid) {
        self.table.until_deserted(replica).await;
    }

    /// Makes a replica a suspect because it has kept a watch of a shard waiting for a commit.
    pub(crate) fn record_lag(&self, replica: &Pid, tag: Tag) {
        self.table.update(replica, |it| {
            it.focus(tag);
            it.health.record_failure(Instant::now());
        });
    }

    /// Makes a replica a suspect if a watch's request has failed through its fault.
    pub(crate) fn record_error(&self, replica: &Pid, tag: Tag, error: &CallError) {
        // A storage that has too many watches may still serve reads well.
        if hedging::is_replicas_fault(error) && error.code() != Some(ErrorCode::Overloaded) {
            self.record_lag(replica, tag);
        }
    }

    /// Returns the error for a version that every current replica of a shard has refused.
    ///
    /// After a move, the replicas that are running may all be new copies. If the one with the history is restarting, the
    /// version is only unavailable. That holds for a limited time, or a node that stays down would keep callers from reading
    /// their keys again. A replica that is behind counts likewise.
    pub(crate) fn history_error(
        &self,
        topology: &Topology,
        tag: Tag,
        refusals: Vec<Problem>,
        is_one_behind: bool,
    ) -> ClientError {
        let Replicas { runtime, outages, .. } = self;
        let replicas = || topology.storages(tag).cloned().collect();
        let may_have_version = refusals.iter().all(|it| it.facts.contains_key(PARTIAL_HISTORY))
            && ((is_one_behind && outages.expects_catch_up(tag, replicas()))
                || outages.expects_replica(topology, tag));
        if faults::on_absent_replica(runtime, may_have_version) {
            runtime.mark("client.history_of_absent_replica");
            let detail =
                format!("a storage of shard {tag} that may have this version is down or behind");
            return ClientError::Unavailable { within_ms: 0, detail };
        }

        // The replica with the longest history decides where a watch can start. One that names no oldest version goes
        // first: a large deletion has left out the rows of these keys.
        let longest = refusals.into_iter().min_by_key(Problem::oldest_version);
        let (detail, mut facts) = longest.map(|it| (it.detail, it.facts)).unwrap_or_default();
        facts.remove(PARTIAL_HISTORY);
        ClientError::Refused(Box::new(Problem {
            facts,
            ..Problem::new(ErrorCode::HistoryGone, detail)
        }))
    }
}

/// Times the outages in the layout, and forgets the storages that have left it.
async fn follow_layout(
    followed: Followed,
    table: Arc<Table>,
    outages: Outages,
    batches: KeyBatches,
) {
    let mut layouts = followed.watch();
    layouts.mark_changed();
    while layouts.changed().await.is_ok() {
        let Some(topology) = layouts.borrow_and_update().clone() else { continue };
        outages.record(&topology);

        let storages = topology.all_storages();
        let running: BTreeSet<_> = storages.iter().filter_map(|it| it.incarnation).collect();
        table.retain(|incarnation| running.contains(&incarnation));
        batches.keep_only(&storages);
    }
}
