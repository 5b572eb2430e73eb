//! The surroundings that all parts of a coordinator share, and the way in which any of them ends the process.

use std::time::Duration;

use plinth_api::coordinator::FoundingMember;
use plinth_api::{ErrorCode, Target};
use plinth_service::{Author, Context, Failure};
use tokio::sync::watch;
use tokio::time::Instant;
use tracing::Instrument as _;

use crate::config::ClusterFile;
use crate::contacts::Contacts;
use crate::meters::Meters;
use crate::records::RecordError;
use crate::traces::OutageTrace;

/// The settings and handles that are fixed when the process starts.
pub(crate) struct Env {
    pub(crate) context: Context,
    pub(crate) cluster: ClusterFile,
    /// The foreman of this node, if it has one.
    pub(crate) foreman: Option<Target>,
    /// The directors' failure timeout until a configuration is recorded.
    pub(crate) first_failure_timeout: Duration,
    pub(crate) meters: Meters,
    pub(crate) contacts: Contacts,
    pub(crate) outage_trace: OutageTrace,
    pub(crate) started_at: Instant,
    /// The first fatal error.
    broken: watch::Sender<Option<String>>,
}

impl Env {
    pub(crate) fn new(
        context: Context,
        cluster: ClusterFile,
        foreman: Option<Target>,
        first_failure_timeout: Duration,
    ) -> Env {
        Env {
            meters: Meters::new(context.metrics()),
            contacts: Contacts::new(&cluster),
            context,
            cluster,
            foreman,
            first_failure_timeout,
            outage_trace: OutageTrace::default(),
            started_at: Instant::now(),
            broken: watch::Sender::new(None),
        }
    }

    /// Runs `work` in its own task, so that it completes even if the caller is cancelled.
    ///
    /// # Errors
    /// The error of `work`, or `not_ready` if the service is stopping.
    pub(crate) async fn run_to_completion<T: Send + 'static>(
        &self,
        name: &'static str,
        work: impl Future<Output = Result<T, Failure>> + Send + 'static,
    ) -> Result<T, Failure> {
        // A forwarded change has a trace, but no span in this process.
        let work = plinth_telemetry::in_context(plinth_telemetry::Context::current(), work);
        let work = Author::current().scope(work).in_current_span();
        match self.context.scope().spawn(name, work).await {
            Ok(Some(result)) => result,
            Ok(None) | Err(_) => {
                Err(Failure::new(ErrorCode::NotReady, "the coordinator is stopping"))
            }
        }
    }

    /// Reports a fatal error, which ends the process. Only the first reason is kept.
    pub(crate) fn set_broken(&self, reason: impl Into<String>) {
        let reason = reason.into();
        self.broken.send_if_modified(|broken| {
            let first = broken.is_none();
            broken.get_or_insert(reason);
            first
        });
    }

    /// Converts a store error to a response. A full disk may clear by itself; any other error ends the process.
    pub(crate) fn disk_failure(&self, error: &RecordError) -> Failure {
        if let RecordError::Store(plinth_store::StoreError::Full { .. }) = error {
            return Failure::new(ErrorCode::DiskFull, error.to_string());
        }
        self.set_broken(error.to_string());
        Failure::new(ErrorCode::Damaged, error.to_string())
    }

    /// Waits for a fatal error, and returns its reason.
    pub(crate) async fn until_broken(&self) -> String {
        let mut broken = self.broken.subscribe();
        loop {
            if let Some(reason) = broken.borrow_and_update().clone() {
                return reason;
            }
            if broken.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }

    /// Returns this coordinator's name and address as a member with the given Raft id.
    #[must_use]
    pub(crate) fn as_member(&self, raft_id: u64) -> FoundingMember {
        let service = self.context.service().clone();
        let address = self.cluster.address(&service).unwrap_or(&self.context.pid().address);
        let address = self.cluster.virtual_address(&service).unwrap_or_else(|| address.to_owned());
        FoundingMember { raft_id, address, service }
    }
}
