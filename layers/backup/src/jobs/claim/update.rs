//! An update of a job's row that also reads other keys.

use plinth_client::{ClientError, RawCommit};
use plinth_types::{KeyRange, Mutation, Version};
use tokio::sync::MutexGuard;
use tokio::time::Instant;

use super::{Claim, HEARTBEAT, Job, State};
use crate::Error;
use crate::jobs::env::WITHIN;

/// A transaction of a job's holder. It blocks the heartbeat, which would otherwise conflict with it.
pub struct Update<'c, 'a, J> {
    claim: &'c Claim<'a, J>,
    state: MutexGuard<'c, State<J>>,
    /// The version to read at.
    pub version: Version,
}

impl<'a, J: Job> Claim<'a, J> {
    /// Begins a transaction that also updates the job's row.
    ///
    /// # Errors
    /// As [`Claim::commit`].
    pub async fn begin(&self) -> Result<Update<'_, 'a, J>, Error> {
        let state = self.state.lock().await;
        let version = match state.updated.filter(|(_, at)| at.elapsed() < HEARTBEAT / 4) {
            Some((version, _)) => version,
            None => self.check(state.stored.as_ref()).await?,
        };
        Ok(Update { claim: self, state, version })
    }
}

impl<J: Job> Update<'_, '_, J> {
    /// Returns the job's state, which nothing else can change until this update ends.
    pub fn job(&self) -> &J {
        &self.state.record.job
    }

    /// Commits together with a change of the job. Returns false after a conflict; the caller then begins again.
    ///
    /// # Errors
    /// The cluster is unavailable.
    pub async fn commit(
        mut self,
        mut commit: RawCommit,
        change: impl FnOnce(&mut J),
    ) -> Result<bool, Error> {
        let Claim { env, key, .. } = self.claim;
        let mut record = self.state.record.clone();
        change(&mut record.job);
        record.error = None;
        let value = record.encode(env);
        commit.reads.push(KeyRange::single(key));
        commit.mutations.push(Mutation::Set { key: key.clone(), value: value.clone() });
        match env.database.commit_rows(self.version, commit, WITHIN).await {
            Ok(version) => {
                let updated = Some((version, Instant::now()));
                *self.state = State { record, stored: Some(value), updated };
                Ok(true)
            }
            Err(ClientError::Conflict | ClientError::TooOld) => {
                // Forgetting the last version makes the next update check that the row is still ours.
                self.state.updated = None;
                Ok(false)
            }
            Err(error) => Err(error.into()),
        }
    }
}
