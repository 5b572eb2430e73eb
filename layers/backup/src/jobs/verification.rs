//! A verification that a gateway runs. After a takeover it starts again.

use std::convert::Infallible;

use plinth_system_config::backup::Location;
use plinth_telemetry::backup_span;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tracing::Instrument as _;

use super::backup::Backup;
use super::claim::{Claim, Config, Job, JobKind};
use super::env::Env;
use super::rows::Rows;
use crate::format::{Object, Segment};
use crate::{Error, Store, Verification, verify};

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Verify {
    pub(super) id: String,
    pub(super) location: Location,
    pub(super) result: Verification,
    pub(super) is_done: bool,
    pub(super) is_cancelled: bool,
}

impl Job for Verify {
    fn pending(_: JobKind, _: &Config, stored: Option<Verify>) -> Option<Verify> {
        stored.filter(Verify::is_running)
    }

    fn id(&self) -> String {
        self.id.clone()
    }

    fn is_running(&self) -> bool {
        !self.is_done && !self.is_cancelled
    }

    fn cancel(&mut self) {
        self.is_cancelled = true;
    }
}

pub(super) async fn run(env: &Env, claim: &Claim<'_, Verify>) -> Result<(), Error> {
    let store = env.open(&claim.job().await.location).await?;
    let (progress, updates) = watch::channel(Verification::default());
    let verifying = verify(&store, |now| drop(progress.send_replace(now.clone())));
    let result = tokio::select! {
        biased;
        result = verifying.instrument(backup_span("verify", &env.gateway)) => result,
        never = record_progress(claim, updates) => match never {},
    };
    let mut result = match result {
        Err(error) if error.needs_operator() => {
            Verification { problems: vec![error.to_string()], ..Verification::default() }
        }
        result => result?,
    };
    let end = check_last_segment(env, &store).await?;
    result.problems.extend(end.filter(|problem| !result.problems.contains(problem)));
    claim.save(|job| (job.result, job.is_done) = (result, true)).await.map(drop)
}

/// Returns a problem if the continuous backup's last upload is lost. The objects alone cannot show this, because a log
/// without its newest segments looks like an older, complete one.
async fn check_last_segment(env: &Env, store: &Store) -> Result<Option<String>, Error> {
    let backup = Rows::read(env).await?.record::<Backup>(JobKind::Continuous).map(|it| it.job);
    let is_on = env.topology()?.backups().continuous.is_some();
    let state =
        backup.filter(|it| is_on && it.location == store.location).and_then(|it| it.timeline);
    let Some((number, state)) = state.and_then(|it| Some((it.next.checked_sub(1)?, it))) else {
        return Ok(None);
    };
    match store.load::<Segment>(&state.id, Object::Segment(number)).await {
        Err(error) if error.needs_operator() => Ok(Some(error.to_string())),
        result => result.map(|_| None),
    }
}

async fn record_progress(
    claim: &Claim<'_, Verify>,
    mut updates: watch::Receiver<Verification>,
) -> Infallible {
    while updates.changed().await.is_ok() {
        let now = updates.borrow_and_update().clone();
        claim.edit(|job| job.result = now).await;
    }
    std::future::pending().await
}
