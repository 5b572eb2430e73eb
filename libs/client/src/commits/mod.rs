//! Commits, each of which takes effect once.
//!
//! A commit bears a marker: a key of its own below `\xff/idempotency/`, in what it reads as well as
//! in what it writes. So of several attempts at most one is committed, and what became of one whose
//! answer was lost can be told: another attempt at the same read version either is committed, or
//! is refused, and then a later read of the marker says whether the first one was. Nothing of the
//! first one can come after the second is decided: where the second conflicts or is too old, so is
//! whatever of the first arrives later.

mod fence;
pub(crate) mod raw;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use plinth_api::commit_proxy::{COMMIT, CommitRequest, Committed, StampPart, StampPlace};
use plinth_api::{ErrorCode, Target};
use plinth_types::{CommitAttempt, Epoch, Key, KeyRange, Mutation, Value, Version, Versionstamp};
use tokio::time::{Instant, timeout};

use crate::attempts::{Attempt, Attempts, Deadline, retry};
use crate::database::Database;
use crate::error::ClientError;
use crate::timeline::{self, Stage};
use crate::topology::Topology;

/// How long the proxy of an epoch that is over may take to say what became of a commit.
const LAST_WORD: Duration = Duration::from_millis(200);
/// How old the read version of a blind write may be. The marker is new, so any version will do that
/// resolvers still remember.
const BLIND_AGE: Duration = Duration::from_secs(2);

/// Rows that are looked through for a marker at a time.
const ROWS: usize = 1_000;

/// What tells later whether a commit took effect.
struct Marker {
    attempt: CommitAttempt,
    key: Key,
    /// The commit has a later version than this one, if it has any.
    since: Version,
}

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
}

impl From<Commit> for CommitRequest {
    /// Of no epoch yet.
    fn from(commit: Commit) -> CommitRequest {
        let Commit { read_version, reads, writes, mutations, stamps, begins, .. } = commit;
        CommitRequest {
            epoch: Epoch::ZERO,
            read_version,
            reads,
            writes,
            mutations,
            stamps,
            system: false,
            begins,
            has_attempt: false,
        }
    }
}

impl Database {
    /// Commits blind writes, once: mutations that depend on nothing read. A commit whose fate is
    /// not known is settled by another attempt.
    ///
    /// # Errors
    /// [`ClientError::Unavailable`] at the deadline; [`ClientError::CommitUnknownResult`] if an
    /// attempt's fate is not known even then.
    pub async fn write(
        &self,
        mutations: Vec<Mutation>,
        within: Duration,
    ) -> Result<Committed, ClientError> {
        let commit = Commit { mutations, obeys_fences: self.obeys_fences, ..Commit::default() };
        self.commit_once(commit, Deadline::after(within)).await
    }

    /// Commits, and tries again until it is known what became of it.
    ///
    /// # Errors
    /// [`ClientError::CommitUnknownResult`] only if that can't be told before the deadline;
    /// [`ClientError::CommitInDoubt`] where the commit is marked by its caller, who is to look at
    /// the mark.
    pub(crate) async fn commit_once(
        &self,
        commit: Commit,
        deadline: Deadline,
    ) -> Result<Committed, ClientError> {
        let Commit { read_version, is_marked, obeys_fences, .. } = commit;
        let mut request = CommitRequest::from(commit);
        let is_blind = read_version.is_none();
        let mut marker: Option<Marker> = None;
        let mut unknown: Option<String> = None;
        let mut fresh = false;
        let mut attempts = Attempts::new(&self.shared.followed, deadline);
        loop {
            let (topology, left) = attempts.next().await.map_err(|error| {
                attempts.explain(unknown.take().map_or(error, ClientError::CommitUnknownResult))
            })?;
            if obeys_fences && let Err(error) = fence::check(topology.backups(), &request.mutations)
            {
                return Err(unknown.map_or(error, ClientError::CommitUnknownResult));
            }
            // While an attempt's fate is open the version stays: at a later one, what it may have
            // written would not count as a conflict.
            if is_blind && unknown.is_none() {
                match self.blind_version(&topology, fresh, left).await? {
                    Attempt::Done((version, begun)) => {
                        request.read_version = Some(version);
                        request.begins = !begun;
                    }
                    Attempt::Again(why) => {
                        attempts.failed(why);
                        continue;
                    }
                }
            }
            request.epoch = topology.epoch();
            if marker.is_none() && !is_marked {
                marker = Some(self.mark(&mut request));
            }
            let sent = Instant::now();
            let error = match self.try_commit(&topology, &request, left, &mut attempts).await {
                Ok(Attempt::Done(committed)) => {
                    self.shared.read_versions.learn(request.epoch, committed.version, sent);
                    return Ok(committed);
                }
                Ok(Attempt::Again(why)) => {
                    attempts.failed(why);
                    continue;
                }
                Err(ClientError::CommitUnknownResult(_))
                    if self.shared.runtime.fault("client.conflict_for_unknown") =>
                {
                    return Err(ClientError::Conflict);
                }
                Err(ClientError::CommitUnknownResult(why)) => {
                    attempts.failed(why.clone());
                    unknown = Some(why);
                    continue;
                }
                Err(error @ (ClientError::Conflict | ClientError::TooOld)) => error,
                // That this attempt is refused says nothing of an earlier one.
                Err(error) => return Err(unknown.map_or(error, ClientError::CommitUnknownResult)),
            };
            let doubt = unknown.take();
            if doubt.is_some()
                && let Some(marker) = &marker
                && let Some(committed) = Box::pin(self.marked(marker, deadline)).await?
            {
                return Ok(committed);
            }
            if !is_blind {
                let doubt = doubt.filter(|_| is_marked);
                return Err(doubt.map_or(error, ClientError::CommitInDoubt));
            }
            // No attempt at a blind write took effect; this one read too long ago.
            fresh = true;
            attempts.failed(error.to_string());
        }
    }

    /// Puts a key of its own into a commit, by which it can be told later whether it took effect.
    fn mark(&self, request: &mut CommitRequest) -> Marker {
        let read = request.read_version.unwrap_or_default();
        let marker = mark(request, read, CommitAttempt(self.shared.runtime.random_u128()));
        if self.shared.runtime.fault("client.mark_not_read") {
            request.reads.pop();
        }
        // No commit gets a version below those that are committed already.
        let newest = self.shared.read_versions.recent(request.epoch, BLIND_AGE).unwrap_or_default();
        Marker { since: read.max(newest), ..marker }
    }

    /// A version that a blind write may say it read at, and whether it was asked for to that end.
    async fn blind_version(
        &self,
        topology: &Arc<Topology>,
        fresh: bool,
        left: Duration,
    ) -> Result<Attempt<(Version, bool)>, ClientError> {
        if let Some(version) =
            self.shared.read_versions.recent(topology.epoch(), BLIND_AGE).filter(|_| !fresh)
        {
            return Ok(Attempt::Done((version, false)));
        }
        if fresh {
            self.shared.runtime.mark("client.blind_write_again");
        }
        Ok(match self.try_read_version(topology, left).await? {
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
            let version = self.read_version_by(deadline).await.map_err(late)?;
            match self.find_marker(marker, version, deadline).await {
                Ok(stamp) => {
                    if stamp.is_some() {
                        self.shared.runtime.mark("client.unknown_commit_found");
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

    /// Looks for a marker at a version: in its own row, then in those of the batches that can have it.
    async fn find_marker(
        &self,
        marker: &Marker,
        version: Version,
        deadline: Deadline,
    ) -> Result<Option<Versionstamp>, ClientError> {
        if let Some(value) = self.get_at(version, &marker.key, deadline).await? {
            return Ok(Versionstamp::from_prefix(value.as_bytes()));
        }
        let mut rest = Some(CommitAttempt::rows(marker.since, version.plus(1)));
        while let Some(range) = rest {
            let chunk = self.chunk_at(version, &range, ROWS, deadline).await?;
            let mut found = chunk.items.iter();
            if let Some(stamp) = found.find_map(|row| marker.attempt.find(&row.key, &row.value)) {
                return Ok(Some(stamp));
            }
            rest = chunk.rest;
        }
        Ok(None)
    }

    async fn try_commit(
        &self,
        topology: &Topology,
        request: &CommitRequest,
        left: Duration,
        attempts: &mut Attempts<'_>,
    ) -> Result<Attempt<Committed>, ClientError> {
        let _stage = timeline::enter(attempts.unless_throttled(Stage::Commit));
        let Some(proxy) = topology.commit_proxy(self.shared.lot) else {
            return Ok(Attempt::Again("no commit proxy runs".to_owned()));
        };
        let target = Target::from(proxy);
        let epoch = request.epoch;
        let call =
            async { self.shared.peers.call(&target, &COMMIT, request, Some(epoch), left).await };
        let over = async {
            self.shared.followed.superseded(epoch).await;

            // Once the next epoch is open, a retry settles the commit sooner than a proxy that waits for a silent log.
            let mut newest = self.shared.followed.watch();
            let open =
                newest.wait_for(|it| it.as_ref().is_some_and(|it| it.live.accepting_commits));
            drop(timeout(LAST_WORD, open).await);
        };
        let answer = tokio::select! {
            biased;
            answer = call => answer,
            () = over => {
                let detail = format!("epoch {epoch} ended before {} answered", target.address);
                return Err(ClientError::CommitUnknownResult(detail));
            }
        };
        match answer {
            Ok(committed) => Ok(Attempt::Done(committed)),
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

/// Gives a commit a marker, which its versionstamp is written to.
fn mark(request: &mut CommitRequest, since: Version, attempt: CommitAttempt) -> Marker {
    let key = attempt.key(since);
    let mutation = u32::try_from(request.mutations.len()).unwrap_or(u32::MAX);
    request.reads.push(KeyRange::single(&key));
    request.stamps.push(StampPlace { mutation, part: StampPart::Value, offset: 0 });
    let value = Value::from(vec![0; Versionstamp::LENGTH]);
    request.mutations.push(Mutation::Set { key: key.clone(), value });
    request.has_attempt = true;
    Marker { attempt, key, since }
}
