//! Lets this layer and higher ones add jobs.

use std::sync::Arc;

use futures::future::BoxFuture;
use plinth_runtime::Scope;
use plinth_telemetry::CounterVec;
use tokio::sync::watch;

use super::claim::{Claim, Job, JobKind};
use super::env::Env;
use super::rows::Rows;
use super::supervisor::supervise;
use crate::Error;

/// Starts jobs, and gives them a client that checks nothing. Only the caller that has supplied
/// that client gets a runner, so the handlers of requests cannot reach it.
pub struct JobRunner {
    pub(super) env: Arc<Env>,
    pub(super) rows: watch::Receiver<Option<Rows>>,
    pub(super) failures: CounterVec,
}

impl JobRunner {
    /// Takes the job of a kind whenever no other gateway runs it, until `scope` ends. `work`
    /// returns when the job is done, and is called again after a failure.
    pub fn supervise<J: Job>(
        &self,
        scope: &Scope,
        kind: JobKind,
        work: impl for<'a> Fn(&'a Env, &'a Claim<'a, J>) -> BoxFuture<'a, Result<(), Error>>
        + Send
        + Sync
        + 'static,
    ) {
        let failures = self.failures.with_label_values(&[kind.name()]);
        let env = Arc::clone(&self.env);
        let jobs = supervise::<J>(env, kind, self.rows.clone(), failures, Box::new(work));
        drop(scope.spawn("running backup jobs", jobs));
    }

    /// Returns the parts of the gateway that its jobs use.
    #[must_use]
    pub const fn env(&self) -> &Arc<Env> {
        &self.env
    }
}
