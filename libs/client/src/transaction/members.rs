//! The callers' side of groups: chooses a [lane](Lane) for a put or an update, and waits for its round (ADR 44).

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use plinth_api::commit_proxy::Committed;
use plinth_types::{Key, Mutation, Row, Tag, Version};
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::LEASED_KEY_LIMIT;
use super::rounds::Rounds;
use crate::attempts::Deadline;
use crate::commits::Commit;
use crate::commits::groups::{
    KeyUpdate, KeyWrite, Lane, MEMBER_BYTES, Member, Outcome, Traffic, WriteInFlight,
};
use crate::database::Database;
use crate::error::ClientError;
use crate::timeline::{self, Stage};

/// The result of [`Database::update`].
pub enum Updated {
    /// The update has taken effect, as decided for `row`.
    Done {
        /// The key's row at `version`. It may lack its value if the update writes, unless [`KeyUpdate::reads_value`] is set.
        row: Option<Row>,
        /// The version before the update's write. Without a write, the last change of any key before the update.
        version: Version,
    },
    /// The update has had no effect, and the caller must use a transaction of its own. Keep the value until that has ended.
    Alone(Option<WriteInFlight>),
}

/// # Writing outside a transaction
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
        self.commit_or_join(commit, Deadline::after(within)).await
    }

    /// Offers an update to share its read and its commit with concurrent ones. It is strictly serializable, takes effect at most
    /// once, and has a version of its own. No attempt begins after `deadline`, and a commit may then take `commit_time`.
    ///
    /// # Errors
    /// As [`Database::write`].
    pub async fn update(
        &self,
        update: KeyUpdate,
        deadline: Instant,
        commit_time: Duration,
    ) -> Result<Updated, ClientError> {
        if !may_join(&update.key, update.value_bytes) {
            return Ok(Updated::Alone(None));
        }

        let (in_flight, traffic) = self.groups().begin_update(&update.key);
        let mut lane = match self.busy_shard(&update.key, traffic) {
            _ if traffic == Traffic::SameKey => {
                timeline::note_contention(&update.key);
                Lane::Key(update.key.clone())
            }
            Some(tag) => Lane::Shard { tag, has_lease: update.lease.is_some() },
            None => return Ok(Updated::Alone(Some(in_flight))),
        };

        let update = Arc::new(update);
        let deadline = Deadline { at: deadline, within: commit_time };
        while !deadline.left().is_zero() {
            match self.join(&lane, &update, deadline).await {
                Outcome::Committed { row, committed, has_written } => {
                    let version = committed.version.minus(has_written.into());
                    return Ok(Updated::Done { row, version });
                }
                Outcome::Read { row, version } => {
                    match Box::pin(self.last_change(version, deadline.left())).await {
                        Ok(version) => return Ok(Updated::Done { row, version }),
                        Err(ClientError::TooOld) => {}
                        Err(error) => return Err(error),
                    }
                }
                // The resolvers do not name the key of a conflict. Apart, the members can fail only those of their own key.
                Outcome::Again => lane = Lane::Key(update.key.clone()),
                Outcome::Alone => return Ok(Updated::Alone(Some(in_flight))),
                Outcome::Failed(error) => return Err(error),
            }
        }

        let within_ms = u64::try_from(commit_time.as_millis()).unwrap_or(u64::MAX);
        let detail = "the key could not be read, or others kept writing it".to_owned();
        Err(ClientError::Unavailable { within_ms, detail })
    }

    /// Commits, in a group if the commit is a small blind put and others are in flight.
    pub(super) async fn commit_or_join(
        &self,
        commit: Commit,
        deadline: Deadline,
    ) -> Result<Committed, ClientError> {
        let mut _in_flight = None;
        if let [Mutation::Set { key, value }] = commit.mutations.as_slice()
            && commit.is_blind()
            && may_join(key, value.0.len())
        {
            let (in_flight, traffic) = self.groups().begin_put();
            _in_flight = Some(in_flight);

            if self.busy_shard(key, traffic).is_some() {
                let write = KeyWrite::Set(value.clone(), None);
                let put = Arc::new(KeyUpdate {
                    key: key.clone(),
                    value_bytes: value.0.len(),
                    lease: None,
                    may_clear: false,
                    reads_value: false,
                    compared_version: Version::ZERO,
                    decide: Box::new(move |_| Some(write.clone())),
                    observers: commit.observers.clone(),
                });
                match self.join(&Lane::Puts, &put, deadline).await {
                    Outcome::Committed { committed, .. } => return Ok(committed),
                    Outcome::Failed(error) => return Err(error),
                    Outcome::Read { .. } | Outcome::Again | Outcome::Alone => {}
                }
            }
        }
        self.commits().commit(commit, deadline).await
    }

    /// Returns the key's shard if a write should join those of other keys. During a recovery it waits alone, so that its
    /// timeline shows why.
    fn busy_shard(&self, key: &Key, traffic: Traffic) -> Option<Tag> {
        if traffic == Traffic::Quiet && !self.env().runtime.fault("client.groups_eagerly") {
            return None;
        }
        let topology = self.topology().filter(|topology| topology.live.accepting_commits)?;
        topology.tag_of(key.as_bytes())
    }

    /// Waits for one round of a lane.
    async fn join(&self, lane: &Lane, update: &Arc<KeyUpdate>, deadline: Deadline) -> Outcome {
        let stage = match lane {
            Lane::Puts => Stage::Commit,
            Lane::Shard { .. } => Stage::Read,
            Lane::Key(_) => Stage::Conflicts,
        };
        let _stage = timeline::enter(stage);
        let commit_began = (stage != Stage::Commit).then(Arc::default);
        let mut waiting = Waiting { stage, commit_began: commit_began.clone() };

        let (reply, outcome) = oneshot::channel();
        let member = Member { update: Arc::clone(update), deadline, commit_began, reply };
        if let Some(due) = self.groups().push(lane, member) {
            Rounds::start(self, lane, due);
        }

        let Ok((outcome, times)) = outcome.await else {
            let why = "the client is stopping".to_owned();
            return Outcome::Failed(ClientError::CommitUnknownResult(why));
        };
        waiting.commit_began = None;
        if let Some(times) = times {
            timeline::adopt(stage, &times);
        }
        outcome
    }
}

/// Returns true if a write may be a member of a group. One that would be refused must not fail the
/// others, and a sampled request needs its own reads and commit in its trace.
fn may_join(key: &Key, value_bytes: usize) -> bool {
    !key.is_system()
        && key.0.len() <= LEASED_KEY_LIMIT
        && key.0.len() + value_bytes <= MEMBER_BYTES
        && plinth_telemetry::current_traceparent().is_none()
}

/// Charges the wait of a caller that leaves during its round's commit to that commit. A gateway admits fewer writes when
/// clients give up on slow commits (ADR 39).
struct Waiting {
    stage: Stage,
    commit_began: Option<Arc<OnceLock<Instant>>>,
}

impl Drop for Waiting {
    fn drop(&mut self) {
        if let Some(cell) = &self.commit_began
            && let Some(began) = cell.get()
        {
            timeline::adopt(self.stage, &[(Stage::Commit, began.elapsed())]);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_caller_that_leaves_has_waited_for_the_commit_since_that_began() {
        let times = timeline::record(Instant::now(), async {
            let stage = timeline::enter(Stage::Read);
            let began = Arc::new(OnceLock::from(Instant::now() + Duration::from_millis(3)));
            let waiting = Waiting { stage: Stage::Read, commit_began: Some(began) };
            tokio::time::sleep(Duration::from_millis(10)).await;
            drop((waiting, stage));
            timeline::stage_times()
        });

        let times = times.await;
        let ms = [Stage::Read, Stage::Commit].map(|stage| times[stage as usize].1.as_millis());
        assert_eq!(ms, [3, 7]);
    }
}
