//! Sends a read to the replicas of a shard until one responds.

use std::future::ready;
use std::pin::pin;
use std::time::Duration;

use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use plinth_api::storage::PARTIAL_HISTORY;
use plinth_api::{CallError, ErrorCode, Problem, Target};
use plinth_types::{Pid, Tag, Version};
use tokio::time::{sleep, timeout};

use crate::attempts::Attempt;
use crate::database::Shared;
use crate::timeline::{self, Stage};
use crate::{ClientError, Database, Topology};

/// The longest that one peer may take before another one is tried.
pub(crate) const PEER: Duration = Duration::from_millis(1_500);
/// How long one replica may take before the next one is asked as well.
const HEDGE: Duration = Duration::from_millis(100);

/// Returns the reason for a read of a shard whose storages are all down.
pub(crate) fn no_storage(tag: Tag) -> String {
    format!("no storage of shard {tag} is running; see `plinth status`")
}

impl Topology {
    /// Returns the running storages of a shard, rotated by `turn`.
    pub(crate) fn replicas(&self, tag: Tag, turn: usize) -> Vec<&Pid> {
        let mut replicas: Vec<&Pid> = self.storages(tag).collect();
        let first = turn.checked_rem(replicas.len()).unwrap_or(0);
        replicas.rotate_left(first);
        replicas
    }
}

impl Database {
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
        let Shared { runtime, replica_health, .. } = &*self.shared;
        let replicas = || topology.storages(tag).cloned().collect();
        if refusals.iter().all(|it| it.facts.contains_key(PARTIAL_HISTORY))
            && ((is_one_behind && replica_health.expects_catch_up(tag, replicas()))
                || replica_health.expects_replica(topology, tag))
            && !runtime.fault("client.ignores_absent_replica")
        {
            runtime.mark("client.history_of_absent_replica");
            let detail =
                format!("a storage of shard {tag} that may have this version is down or behind");
            return ClientError::Unavailable { within_ms: 0, detail };
        }

        // The replica with the longest history decides where a watch can start.
        let longest =
            refusals.into_iter().min_by_key(|it| it.oldest_version().unwrap_or(Version(u64::MAX)));
        let (detail, mut facts) = longest.map(|it| (it.detail, it.facts)).unwrap_or_default();
        facts.remove(PARTIAL_HISTORY);
        ClientError::Refused(Box::new(Problem {
            facts,
            ..Problem::new(ErrorCode::HistoryGone, detail)
        }))
    }

    /// Selects the replica that a read of a shard goes to first. Shards begin at different replicas, or all reads of a
    /// moment would go to one storage of their team.
    pub(crate) fn turn(&self, tag: Tag) -> usize {
        self.shared.key_reads.turn() + tag.0.saturating_sub(1) as usize
    }

    /// Asks the replicas of a shard in turn. One that is slow or gone costs a short wait, because the next one is then
    /// asked as well.
    pub(crate) async fn ask_team<T: Send, F: Future<Output = Result<T, CallError>> + Send>(
        &self,
        topology: &Topology,
        tag: Tag,
        turn: usize,
        ask: impl Fn(Target) -> F,
    ) -> Result<Attempt<T>, ClientError> {
        let _stage = timeline::enter(Stage::Read);
        let mut unasked = topology.replicas(tag, turn).into_iter();
        let Some(first) = unasked.next() else {
            return Ok(Attempt::Again(no_storage(tag)));
        };
        // Nearly always the first replica responds in time, and nothing needs to be boxed.
        let mut first = pin!(ask(Target::from(first)));
        let first = match timeout(HEDGE, first.as_mut()).await {
            Ok(Ok(answer)) => return Ok(Attempt::Done(answer)),
            Ok(Err(error)) => ready(Err(error)).boxed(),
            Err(_) => first.boxed(),
        };
        let mut asked = FuturesUnordered::from_iter([first]);
        // The version is too old only if every replica says so.
        let mut other_failure = None;
        loop {
            if let Some(replica) = unasked.next() {
                asked.push(ask(Target::from(replica)).boxed());
            }
            tokio::select! {
                biased;
                answer = asked.next() => match answer {
                    Some(Ok(answer)) => return Ok(Attempt::Done(answer)),
                    Some(Err(error)) if error.code() == Some(ErrorCode::TransactionTooOld) => {}
                    Some(Err(error)) => {
                        other_failure = Some(error.to_string());
                        // The storage may have been replaced.
                        self.shared.key_reads.keep_only(&topology.all_storages());
                    }
                    None => return other_failure.map(Attempt::Again).ok_or(ClientError::TooOld),
                },
                () = sleep(HEDGE), if unasked.len() > 0 => {}
            }
        }
    }
}
