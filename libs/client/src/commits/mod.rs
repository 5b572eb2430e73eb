//! Commits, each of which takes effect once.
//!
//! A commit bears a marker: a key of its own below `\xff/idempotency/`, in what it reads as well as
//! in what it writes. So of several attempts at most one is committed, and what became of one whose
//! answer was lost can be told: another attempt at the same read version either is committed, or
//! is refused, and then a later read of the marker says whether the first one was. Nothing of the
//! first one can come after the second is decided: where the second conflicts or is too old, so is
//! whatever of the first arrives later.

pub(crate) mod doubt;
mod fence;
pub(crate) mod groups;
mod marker;
pub(crate) mod raw;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use plinth_api::commit_proxy::{
    COMMIT, CommitRequest, Committed, GROUP_COMMIT, GroupCommitRequest, StampPlace,
};
use plinth_api::{ErrorCode, Target};
use plinth_system_config::Feature;
use plinth_types::{
    AtomicOp, CommitAttempt, Epoch, Key, KeyRange, Mutation, Version, Versionstamp,
};
use tokio::time::{Instant, timeout};

use self::doubt::{CommitObserver, Doubt};
use self::marker::Marker;
use crate::attempts::{Attempt, Attempts, Deadline, retry};
use crate::env::Env;
use crate::error::ClientError;
use crate::faults;
use crate::reads::Reads;
use crate::timeline::{self, Stage};
use crate::topology::Topology;
use crate::versions::{CACHED_AGE, ReadVersions};

/// How long the proxy of an epoch that is over may take to say what became of a commit.
const LAST_WORD: Duration = Duration::from_millis(200);

/// What is to be committed.
#[derive(Clone, Debug, Default)]
pub(crate) struct Commit {
    /// The version that was read at; none for blind writes.
    pub(crate) read_version: Option<Version>,
    pub(crate) reads: Vec<KeyRange>,
    pub(crate) writes: Vec<KeyRange>,
    pub(crate) mutations: Vec<Mutation>,
    pub(crate) stamps: Vec<StampPlace>,
    /// It writes and reads a key of its own already, or does no harm when it is done twice.
    pub(crate) is_marked: bool,
    /// It has asked for no read version, so the rate limit has not counted it yet.
    pub(crate) begins: bool,
    /// True if each attempt must pass the fence of an import or a restore.
    pub(crate) obeys_fences: bool,
    /// If above 1, this is a group of so many writes, each of which gets its own version.
    pub(crate) members: u16,
    /// True for a group that the proxy should refuse rather than delay.
    pub(crate) is_divisible: bool,
    pub(crate) observers: Vec<Arc<dyn CommitObserver>>,
}

impl Commit {
    /// Returns true if the commit has only mutations. It then cannot conflict, so it can share a verdict with others.
    pub(crate) fn is_blind(&self) -> bool {
        self.read_version.is_none()
            && self.reads.is_empty()
            && self.writes.is_empty()
            && self.stamps.is_empty()
            && !self.is_marked
    }
}

impl From<Commit> for GroupCommitRequest {
    /// Of no epoch yet.
    fn from(commit: Commit) -> GroupCommitRequest {
        let Commit { read_version, reads, writes, mutations, stamps, begins, members, .. } = commit;
        let commit = CommitRequest {
            epoch: Epoch::ZERO,
            read_version,
            reads,
            writes,
            mutations,
            stamps,
            system: false,
            begins,
            has_attempt: false,
        };
        GroupCommitRequest { commit, members, is_divisible: false }
    }
}

/// Sends commits to this client's commit proxy, and settles those whose response is lost.
pub(crate) struct Commits {
    env: Env,
    versions: ReadVersions,
    reads: Arc<Reads>,
}

impl Commits {
    pub(crate) fn new(env: &Env, versions: &ReadVersions, reads: &Arc<Reads>) -> Commits {
        Commits { env: env.clone(), versions: versions.clone(), reads: Arc::clone(reads) }
    }

    /// Commits, and tries again until it is known what became of it. A group returns its last version.
    ///
    /// # Errors
    /// [`ClientError::CommitUnknownResult`] only if that can't be told before the deadline;
    /// [`ClientError::CommitInDoubt`] where the commit is marked by its caller, who is to look at
    /// the mark.
    pub(crate) async fn commit(
        &self,
        commit: Commit,
        deadline: Deadline,
    ) -> Result<Committed, ClientError> {
        let is_cached = commit.begins && commit.read_version.is_some();
        let result = self.until_settled(commit, deadline).await;
        if is_cached && matches!(result, Ok(_) | Err(ClientError::Conflict)) {
            self.versions.first_attempt_ended(result.is_ok());
        }
        result
    }

    async fn until_settled(
        &self,
        mut commit: Commit,
        deadline: Deadline,
    ) -> Result<Committed, ClientError> {
        let Commit { read_version, is_marked, obeys_fences, is_divisible, .. } = commit;
        let mut observers = Doubt::new(std::mem::take(&mut commit.observers));
        let mut group = GroupCommitRequest::from(commit);
        let is_blind = read_version.is_none();
        let mut marker: Option<Marker> = None;
        let mut unknown: Option<String> = None;
        let mut fresh = false;
        let mut attempts = Attempts::new(&self.env.followed, deadline);
        loop {
            let (topology, left) = attempts.next().await.map_err(|error| {
                attempts.explain(unknown.take().map_or(error, ClientError::CommitUnknownResult))
            })?;
            let request = &mut group.commit;
            // That this attempt is refused says nothing of an earlier one.
            let refused = |error| unknown.clone().map_or(error, ClientError::CommitUnknownResult);
            check_allowed(&topology, &request.mutations, obeys_fences).map_err(refused)?;
            // While an attempt's fate is open the version stays: at a later one, what it may have
            // written would not count as a conflict.
            if is_blind && unknown.is_none() {
                match self.blind_version(&topology, fresh, left).await? {
                    Attempt::Done((version, begun)) => {
                        (request.read_version, request.begins) = (Some(version), !begun);
                    }
                    Attempt::Again(why) => {
                        attempts.failed(why);
                        continue;
                    }
                }
            }
            request.epoch = topology.epoch();
            adapt_arithmetic(&topology, &mut request.mutations, is_blind).map_err(refused)?;
            if marker.is_none() && !is_marked {
                marker = Some(self.mark(request));
            }

            // Members may part only while no attempt of their group can still commit.
            group.is_divisible = is_divisible && unknown.is_none();
            observers.begin_attempt(last_commit_version(&topology, &group.commit));
            let result = self.try_commit(&topology, &group, left, &mut attempts).await;
            observers.end_attempt(&result);
            let error = match result {
                Ok(Attempt::Done(committed)) => return Ok(committed),
                Ok(Attempt::Again(why)) => {
                    attempts.failed(why);
                    continue;
                }
                Err(ClientError::CommitUnknownResult(_))
                    if self.env.runtime.fault("client.conflict_for_unknown") =>
                {
                    return Err(ClientError::Conflict);
                }
                Err(ClientError::CommitUnknownResult(why)) => {
                    attempts.failed(why.clone());
                    unknown = Some(why);
                    continue;
                }
                Err(error @ (ClientError::Conflict | ClientError::TooOld)) => error,
                Err(error) => return Err(refused(error)),
            };
            let doubt = unknown.take();
            if doubt.is_some()
                && let Some(marker) = &marker
                && let Some(committed) = Box::pin(self.marked(marker, deadline)).await?
            {
                return Ok(committed);
            }
            if !is_blind {
                return Err(doubt.filter(|_| is_marked).map_or(error, ClientError::CommitInDoubt));
            }
            // No attempt at a blind write took effect; this one read too long ago.
            fresh = true;
            attempts.failed(error.to_string());
        }
    }

    /// Puts a key of its own into a commit, by which it can be told later whether it took effect.
    fn mark(&self, request: &mut CommitRequest) -> Marker {
        let attempt = CommitAttempt(self.env.runtime.random_u128());
        let newest = self.versions.recent(request.epoch, CACHED_AGE).unwrap_or_default();
        let marker = Marker::add_to(request, attempt, newest);
        faults::on_marked(&self.env.runtime, request);
        marker
    }

    /// A version that a blind write may say it read at, and whether it was asked for to that end. The marker is
    /// new, so any version will do that the resolvers still remember.
    async fn blind_version(
        &self,
        topology: &Arc<Topology>,
        fresh: bool,
        left: Duration,
    ) -> Result<Attempt<(Version, bool)>, ClientError> {
        if let Some(version) = self.versions.recent(topology.epoch(), CACHED_AGE).filter(|_| !fresh)
        {
            return Ok(Attempt::Done((version, false)));
        }
        if fresh {
            self.env.runtime.mark("client.blind_write_again");
        }
        Ok(match self.versions.try_latest(topology, left).await? {
            Attempt::Done(version) => Attempt::Done((version, true)),
            Attempt::Again(why) => Attempt::Again(why),
        })
    }

    /// What the marker says of the attempts that are decided by now.
    async fn marked(
        &self,
        marker: &Marker,
        deadline: Deadline,
    ) -> Result<Option<Committed>, ClientError> {
        // Whatever keeps the marker from being read, the commit may have taken effect.
        let late = |error: ClientError| ClientError::CommitUnknownResult(error.to_string());
        loop {
            let version = self.versions.latest(deadline).await.map_err(late)?;
            match marker.find(&self.reads, version, deadline).await {
                Ok(stamp) => {
                    if stamp.is_some() {
                        self.env.runtime.mark("client.unknown_commit_found");
                    }
                    return Ok(
                        stamp.map(|Versionstamp { version, index }| Committed { version, index })
                    );
                }
                // The epoch has changed in between.
                Err(ClientError::TooOld) => {}
                Err(error) => return Err(late(error)),
            }
        }
    }

    async fn try_commit(
        &self,
        topology: &Topology,
        group: &GroupCommitRequest,
        left: Duration,
        attempts: &mut Attempts<'_>,
    ) -> Result<Attempt<Committed>, ClientError> {
        let _stage = timeline::enter(attempts.unless_throttled(Stage::Commit));
        let Some(proxy) = topology.commit_proxy(self.env.affinity) else {
            return Ok(Attempt::Again("no commit proxy runs".to_owned()));
        };
        let target = Target::from(proxy);
        let (request, epoch) = (&group.commit, group.commit.epoch);
        let call = async {
            if group.members > 1 {
                self.env.peers.call(&target, &GROUP_COMMIT, group, Some(epoch), left).await
            } else {
                self.env.peers.call(&target, &COMMIT, request, Some(epoch), left).await
            }
        };
        let over = async {
            self.env.followed.superseded(epoch).await;

            // Once the next epoch is open, a retry settles the commit sooner than a proxy that waits for a silent log.
            let mut newest = self.env.followed.watch();
            let open =
                newest.wait_for(|it| it.as_ref().is_some_and(|it| it.live.accepting_commits));
            drop(timeout(LAST_WORD, open).await);
        };
        let sent = Instant::now();
        let answer = tokio::select! {
            biased;
            answer = call => answer,
            () = over => {
                let detail = format!("epoch {epoch} ended before {} answered", target.address);
                return Err(ClientError::CommitUnknownResult(detail));
            }
        };
        match answer {
            Ok(committed) => {
                self.versions.learn(epoch, committed.version, sent);
                Ok(Attempt::Done(committed))
            }
            Err(error) => match error.code() {
                Some(ErrorCode::Conflict) => {
                    note_conflict(request);
                    Err(ClientError::Conflict)
                }
                Some(ErrorCode::TransactionTooOld) => Err(ClientError::TooOld),
                _ if !error.had_no_effect() => {
                    Err(ClientError::CommitUnknownResult(error.to_string()))
                }
                Some(ErrorCode::Overloaded) => {
                    attempts.throttled(error.to_string());
                    retry(error)
                }
                _ => retry(error),
            },
        }
    }
}

/// Refuses mutations that a read-only cluster or a fence forbids.
fn check_allowed(
    topology: &Topology,
    mutations: &[Mutation],
    obeys_fences: bool,
) -> Result<(), ClientError> {
    fence::check_writable(topology.backups(), mutations)?;
    if obeys_fences {
        fence::check(topology.fence(), mutations)?;
    }
    Ok(())
}

/// Returns the last version at which an attempt can commit. It reads its marker, so the resolvers then find it too old.
fn last_commit_version(topology: &Topology, request: &CommitRequest) -> Version {
    let window = topology.live.recorded.config.parameters.window_versions;
    request.read_version.unwrap_or_default().plus(window)
}

/// Records a conflict in the request's timeline.
fn note_conflict(request: &CommitRequest) {
    timeline::reassign(Stage::OF_ATTEMPT, Stage::Conflicts);

    // The resolvers do not name the key. The likeliest are those that the transaction both reads and writes.
    let written: BTreeSet<Key> = request.mutations.iter().map(|it| it.range().from).collect();
    let reads = request.reads.iter().map(|range| &range.from).filter(|key| !key.is_system());
    let (updated, others): (Vec<&Key>, Vec<&Key>) = reads.partition(|key| written.contains(*key));
    let keys = if updated.is_empty() { others } else { updated };

    // The version picks one of them. Over many conflicts, the key that they have in common stands out.
    let lot = request.read_version.unwrap_or_default().0.checked_rem(keys.len() as u64);
    let key = lot.and_then(|lot| keys.get(usize::try_from(lot).ok()?));

    // A transaction that began at a cached version may only have missed its caller's previous write.
    if let Some(key) = key.filter(|_| !request.begins) {
        timeline::note_contention(key);
    }
}

/// Replaces the operations that storages need not know at the cluster's format level.
///
/// Only additions may be replaced unseen. For the others, a transaction's dry run has checked that the result is the same,
/// and has added a read conflict. Delete this once no cluster is served below format level 28.
fn adapt_arithmetic(
    topology: &Topology,
    mutations: &mut [Mutation],
    is_blind: bool,
) -> Result<(), ClientError> {
    let config = &topology.live.recorded.config;
    let Err(unsupported) = config.require(Feature::SignedExtremes) else { return Ok(()) };
    for mutation in mutations {
        let Mutation::Atomic { op, .. } = mutation else { continue };
        if is_blind && op.needs_counter() && *op != AtomicOp::CounterAdd {
            return Err(ClientError::Refused(Box::new(unsupported.into())));
        }

        *op = op.before_counters();
    }
    Ok(())
}
