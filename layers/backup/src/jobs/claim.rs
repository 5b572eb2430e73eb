//! A job's row, and exclusive updates of it.
//!
//! Every update is a compare-and-set of the whole row. A holder that was replaced, or whose job was cancelled, therefore
//! fails at its next update, and safety depends on no clock.

mod update;

use std::convert::Infallible;
use std::time::Duration;

use plinth_api::backup::JobError;
use plinth_client::ClientError;
use plinth_system_config::SystemConfig;
use plinth_types::{BACKUP_KEYS, Epoch, Key, KeyRange, Mutation, ServiceRef, Value, Version};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep_until};

pub use self::update::Update;
use super::env::{Env, WITHIN};
use crate::Error;

/// The holder updates its row at least this often, which shows that it is alive.
const HEARTBEAT: Duration = Duration::from_secs(1);

/// The configuration by which jobs decide.
pub type Config = SystemConfig<ServiceRef>;

/// The kinds of job. One of each can run at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JobKind {
    /// The continuous backup.
    Continuous,
    /// A one-off backup.
    Create,
    /// A verification.
    Verify,
    /// A restore.
    Restore,
    /// The count of keys for a restore's dry run.
    DryRun,
    /// A standby's copying of its primary, which the layer above runs.
    Standby,
    /// The copying of a running etcd, which a layer above runs.
    Follow,
}

impl JobKind {
    pub(super) const fn name(self) -> &'static str {
        match self {
            JobKind::Continuous => "continuous",
            JobKind::Create => "create",
            JobKind::Verify => "verify",
            JobKind::Restore => "restore",
            JobKind::DryRun => "dry_run",
            JobKind::Standby => "standby",
            JobKind::Follow => "follow",
        }
    }

    /// Returns false for the jobs that must not use the keys of a standby. A former primary still finishes its backup.
    pub(super) const fn runs_on_standby(self) -> bool {
        matches!(self, JobKind::Continuous | JobKind::Standby)
    }

    /// Returns the key of the job's row.
    pub fn key(self) -> Key {
        Key::from([BACKUP_KEYS, b"job/", self.name().as_bytes()].concat())
    }
}

/// The stored state of a job.
pub trait Job: Clone + Serialize + DeserializeOwned + Send + Sync + 'static {
    /// Returns the state to work from, or `None` if there is nothing to do.
    fn pending(kind: JobKind, config: &Config, stored: Option<Self>) -> Option<Self>;

    /// Returns a name that changes when the state belongs to another job.
    fn id(&self) -> String;

    /// Returns false once the job has ended.
    fn is_running(&self) -> bool;

    /// Makes a running job end.
    fn cancel(&mut self);

    /// Ends the job if no retry can get past this error.
    fn end_if_hopeless(&mut self, _: &Error) {}
}

/// A job's row, in JSON.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Record<J> {
    /// The process that runs the job. `None` lets any gateway take it at once.
    pub(super) holder: Option<u64>,
    /// The name of the gateway that has run the job last.
    pub gateway: Option<String>,
    /// Random, so that no two updates write the same value.
    pub(super) update: u64,
    /// The failure of the last attempt, until the job makes progress.
    pub error: Option<JobError>,
    /// The job's own state.
    pub job: J,
}

impl<J: Job> Record<J> {
    /// Returns the row of a job that nobody runs.
    pub const fn new(job: J) -> Record<J> {
        Record { holder: None, gateway: None, update: 0, error: None, job }
    }

    pub(super) fn decode(value: &Value) -> Option<Record<J>> {
        serde_json::from_slice(value.as_bytes()).ok()
    }

    /// Returns the row's next value.
    pub(super) fn encode(&mut self, env: &Env) -> Value {
        self.update = env.runtime.random_u64();
        // Jobs have no maps with non-string keys, so this cannot fail.
        serde_json::to_vec(self).unwrap_or_default().into()
    }
}

struct State<J> {
    record: Record<J>,
    stored: Option<Value>,
    /// The version and time of the last update.
    updated: Option<(Version, Instant)>,
}

/// The right to advance a job, within one epoch.
pub struct Claim<'a, J> {
    env: &'a Env,
    key: Key,
    /// A manual recovery can lose commits that the holder has already read. So nothing that it has read is saved in a
    /// later epoch, and it starts again from the row.
    epoch: Epoch,
    state: Mutex<State<J>>,
}

impl<'a, J: Job> Claim<'a, J> {
    /// Takes a job if its row still has the value `stored`.
    pub(super) async fn take(
        env: &'a Env,
        kind: JobKind,
        stored: Option<Value>,
        record: Record<J>,
    ) -> Result<Claim<'a, J>, Error> {
        let record =
            Record { holder: Some(env.process), gateway: Some(env.gateway.clone()), ..record };
        let state = Mutex::new(State { record, stored, updated: None });
        let claim = Claim { env, key: kind.key(), epoch: env.topology()?.epoch(), state };
        claim.save(|_| {}).await.map(|_| claim)
    }

    /// Returns the job's state, including the changes that are not stored yet.
    pub async fn job(&self) -> J {
        self.state.lock().await.record.job.clone()
    }

    /// Changes the state in memory. The next update stores it.
    pub async fn edit(&self, change: impl FnOnce(&mut J)) {
        change(&mut self.state.lock().await.record.job);
    }

    /// Forgets the last failure.
    pub async fn clear_error(&self) {
        self.state.lock().await.record.error = None;
    }

    /// Changes the state and stores it.
    ///
    /// # Errors
    /// As [`Claim::commit`].
    pub async fn save(&self, change: impl FnOnce(&mut J)) -> Result<Version, Error> {
        self.commit(Vec::new(), |record| change(&mut record.job)).await
    }

    /// Commits mutations together with a change of the row.
    ///
    /// # Errors
    /// The claim is lost, or the cluster is unavailable.
    pub async fn commit(
        &self,
        mutations: Vec<Mutation>,
        change: impl FnOnce(&mut Record<J>),
    ) -> Result<Version, Error> {
        let mut state = self.state.lock().await;
        let mut record = state.record.clone();
        change(&mut record);
        let value = record.encode(self.env);
        let mut mutations = mutations;
        mutations.push(Mutation::Set { key: self.key.clone(), value: value.clone() });
        // The row was ours at the last update, so its version serves as the read version and saves a read.
        let mut known = state
            .updated
            .filter(|(_, at)| at.elapsed() < 2 * HEARTBEAT)
            .map(|(version, _)| version);
        let version = loop {
            let version = match known.take() {
                Some(version) => version,
                None => self.check(state.stored.as_ref()).await?,
            };
            let reads = vec![KeyRange::single(&self.key)];
            match self.env.database.commit_raw(version, reads, mutations.clone(), WITHIN).await {
                Err(ClientError::Conflict | ClientError::TooOld) => {}
                result => break result?,
            }
        };
        *state = State { record, stored: Some(value), updated: Some((version, Instant::now())) };
        Ok(version)
    }

    /// Returns a version of the claim's epoch at which the row has the expected value.
    async fn check(&self, expected: Option<&Value>) -> Result<Version, Error> {
        let version = self.env.database.read_version(WITHIN).await?;
        let is_same_epoch = self.env.topology()?.epoch() == self.epoch;
        if is_same_epoch
            && self.env.database.get_raw(&self.key, version, WITHIN).await?.as_ref() == expected
        {
            return Ok(version);
        }
        Err(Error::Superseded)
    }

    /// Keeps the claim alive, and returns once it is lost.
    pub(super) async fn heartbeat(&self) -> Result<Infallible, Error> {
        loop {
            let updated = self.state.lock().await.updated;
            match updated.map(|(_, at)| at + HEARTBEAT).filter(|due| *due > Instant::now()) {
                Some(due) => sleep_until(due).await,
                None => drop(self.save(|_| {}).await?),
            }
        }
    }
}
