//! Stores the gateways' findings and outages in the history of events, and keeps the history within its quotas.
//!
//! The events of recoveries and changes are committed with the configuration instead ([`crate::config_commit`]). The
//! historian starts once commits are accepted, and none of its failures ends the epoch.

mod findings;
mod outages;
mod replicas;
mod retention;

use std::sync::Arc;
use std::time::Duration;

use plinth_api::events::{ClusterEvent, FindingsReport};
use plinth_api::{ErrorCode, Nothing};
use plinth_service::{Failure, Mailbox};
use plinth_types::{ConfigVersion, Mutation};
use tokio::time::{Instant, sleep, timeout};

use self::findings::{Arrival, OpenFindings};
use self::replicas::TIMEOUT;
pub(crate) use self::replicas::reconcile;
use crate::config_commit::CurrentPlan;
use crate::config_commit::persist::commit_system;
use crate::epoch::context::EpochContext;

/// The delay before each attempt to load the history. It leaves the storages to the clients that waited for the recovery.
const LOAD_DELAY: Duration = Duration::from_secs(1);
/// The history is trimmed at the start of an epoch, and after this many new events.
const TRIM_AFTER: u64 = 50;
/// The longest interval between two checks whether a trim is due.
const TRIM_PERIOD: Duration = Duration::from_secs(10);
const WAITING_REPORTS: usize = 64;

/// Runs the historian until the epoch ends.
pub(crate) fn start(ctx: &EpochContext, current: &CurrentPlan) {
    drop(ctx.service.scope().spawn("historian", run(ctx.clone(), current.clone())));
}

async fn run(ctx: EpochContext, current: CurrentPlan) {
    let (ready_at, ready_unix_ms) = (Instant::now(), ctx.service.runtime().unix_ms());
    let stored = loop {
        sleep(LOAD_DELAY).await;
        if let Some(stored) = load(&ctx, &current).await {
            break stored;
        }
    };

    let (mailbox, mut reports) = Mailbox::new("the director", WAITING_REPORTS);
    ctx.findings.get_or_init(|| mailbox);
    let mut historian = Historian {
        findings: OpenFindings::restore(&stored, ready_unix_ms),
        ctx,
        current,
        ready_at,
        unstored: Vec::new(),
        trimmed_at: ConfigVersion::default(),
        new_findings: 0,
    };
    historian.trim(stored).await;

    loop {
        if let Ok(Some((report, reply))) = timeout(TRIM_PERIOD, reports.recv()).await
            && !reply.is_closed()
        {
            drop(reply.send(historian.record(report).await));
        }
        if historian.is_trim_due()
            && let Some(stored) = load(&historian.ctx, &historian.current).await
        {
            historian.trim(stored).await;
        }
    }
}

struct Historian {
    ctx: EpochContext,
    current: CurrentPlan,
    ready_at: Instant,
    findings: OpenFindings,
    /// Mutations that are not known to be committed. They are repeated unchanged, so no event is stored twice.
    unstored: Vec<Mutation>,
    /// The configuration at the last trim. Each later one has added an event.
    trimmed_at: ConfigVersion,
    /// The number of findings' events since the last trim.
    new_findings: u64,
}

impl Historian {
    /// Stores the events that a report causes. The gateway repeats the report until this succeeds.
    async fn record(&mut self, report: FindingsReport) -> Result<Nothing, Failure> {
        // Accept nothing new while commits fail, which bounds `unstored`.
        self.flush().await?;

        let now = Arrival {
            stamp: self.current.borrow().recorded.stamp(),
            unix_ms: self.ctx.service.runtime().unix_ms(),
            epoch_ms: u64::try_from(self.ready_at.elapsed().as_millis()).unwrap_or(u64::MAX),
        };

        if !report.outages.is_empty() {
            let unreadable =
                || Failure::new(ErrorCode::NotReady, "cannot read the history of events");
            let stored = load(&self.ctx, &self.current).await.ok_or_else(unreadable)?;
            let amended =
                report.outages.iter().filter_map(|it| outages::amend(&stored, *it, now.unix_ms));
            self.unstored.extend(amended.map(|event| event.mutation()));
        }

        for event in self.findings.apply(report, now) {
            self.unstored.push(event.mutation());
            self.new_findings += 1;
        }
        self.flush().await.map(|()| Nothing {})
    }

    fn config_version(&self) -> ConfigVersion {
        self.current.borrow().recorded.config.config_version
    }

    fn is_trim_due(&self) -> bool {
        self.config_version().0 - self.trimmed_at.0 + self.new_findings >= TRIM_AFTER
    }

    async fn trim(&mut self, stored: Vec<ClusterEvent>) {
        (self.trimmed_at, self.new_findings) = (self.config_version(), 0);
        let keys = retention::surplus(&stored).map(|event| ClusterEvent::key(&event.id));
        self.unstored.extend(keys.map(|key| Mutation::Clear { key }));

        // After a failure, the next report or trim tries again.
        drop(self.flush().await);
    }

    async fn flush(&mut self) -> Result<(), Failure> {
        if self.unstored.is_empty() {
            return Ok(());
        }

        let plan = Arc::clone(&self.current.borrow());
        let committed = commit_system(&self.ctx, &plan, self.unstored.clone(), TIMEOUT).await;
        committed.map_err(|error| Failure::new(ErrorCode::NotReady, error.reason))?;
        self.unstored.clear();
        Ok(())
    }
}

/// Reads the history, oldest first, from any member of the config team. The result includes all earlier epochs.
async fn load(ctx: &EpochContext, current: &CurrentPlan) -> Option<Vec<ClusterEvent>> {
    let plan = Arc::clone(&current.borrow());
    for storage in replicas::members(ctx, &plan) {
        if let Some(rows) = replicas::read(ctx, &plan, &storage).await {
            return Some(rows.iter().filter_map(|row| ClusterEvent::decode(&row.value)).collect());
        }
    }
    None
}
