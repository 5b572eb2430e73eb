//! Makes the cluster read-only and writable again.
//!
//! The switch is in the configuration, and the client library checks it at each attempt at a commit. Gateways learn of it at
//! different times, and one that is cut off may never. But every commit names its epoch, and a client learns an epoch together
//! with its configuration. So the change ends the epoch, as the demotion of a primary does (ADR 45), and is complete once a
//! later epoch accepts commits.

use std::sync::Arc;
use std::time::Duration;

use plinth_api::ErrorCode;
use plinth_api::backup::{CHANGE_BACKUP, ChangeBackup};
use plinth_api::diagnosis::{Finding, FindingKind};
use plinth_api::read_only::ReadOnlyState;
use plinth_backup::format_time;
use plinth_client::Topology;
use plinth_service::{Context, Failure};
use plinth_system_config::Stamp;
use plinth_system_config::backup::BackupChange;
use tokio::time::timeout;

use super::coordinators::{CHANGE, Coordinators};
use super::readiness::Readiness;

/// How long a request waits for the next epoch. It may then be repeated.
const RECOVERY: Duration = Duration::from_secs(5);

/// Changes the switch through the coordinators.
pub struct ReadOnlySwitch<'a> {
    pub(super) context: &'a Context,
    pub(super) coordinators: &'a Coordinators,
    pub(super) readiness: &'a Readiness,
}

impl ReadOnlySwitch<'_> {
    /// Returns the position of the switch that this gateway knows of.
    pub async fn state(&self) -> Result<ReadOnlyState, Failure> {
        self.settled(|_| true).await
    }

    /// Makes the cluster read-only. Once this has returned, no key or lease changes.
    pub async fn refuse_writes(&self) -> Result<ReadOnlyState, Failure> {
        let since_ms = self.context.runtime().unix_ms();
        let state = self.change(BackupChange::RefuseWrites { since_ms }).await?;
        if !state.read_only {
            let detail = "another request has made the cluster writable or a standby meanwhile";
            return Err(Failure::new(ErrorCode::Unsatisfiable, detail));
        }
        Ok(state)
    }

    /// Makes the cluster writable. Other gateways learn of that a moment later.
    pub async fn accept_writes(&self) -> Result<ReadOnlyState, Failure> {
        self.change(BackupChange::AcceptWrites).await
    }

    async fn change(&self, change: BackupChange) -> Result<ReadOnlyState, Failure> {
        let order = ChangeBackup { change };
        let changed = self.coordinators.order(&CHANGE_BACKUP, &order, CHANGE).await?.body;
        let stamp = Stamp { epoch: changed.epoch, config_version: changed.config_version };
        self.settled(|topology| topology.live.recorded.stamp() >= stamp).await
    }

    /// Waits for a topology that is recent enough and in which the switch has taken full effect.
    async fn settled(
        &self,
        is_recent: impl Fn(&Topology) -> bool,
    ) -> Result<ReadOnlyState, Failure> {
        let is_usable = |layout: &Option<Arc<Topology>>| match layout {
            Some(topology) => is_recent(topology) && is_settled(topology),
            None => false,
        };
        let mut layouts = self.readiness.database().layouts();
        if let Ok(Ok(layout)) = timeout(RECOVERY, layouts.wait_for(is_usable)).await
            && let Some(topology) = &*layout
        {
            return Ok(topology.backups().read_only.into());
        }
        let detail = "cannot tell yet whether all writes have stopped, because no new epoch is ready; see `plinth status`";
        Err(Failure::new(ErrorCode::NotReady, detail))
    }
}

/// Returns false while clients that have not heard of the switch may still commit.
fn is_settled(topology: &Topology) -> bool {
    match topology.backups().read_only {
        Some(switch) => topology.epoch() > switch.last_epoch && topology.live.accepting_commits,
        None => true,
    }
}

/// Returns a finding while the cluster is read-only, so that nobody forgets it.
pub(super) fn finding(topology: &Topology) -> Option<Finding> {
    let since = format_time(topology.backups().read_only?.since_ms);
    Some(
        Finding::new(FindingKind::ReadOnly, format!("the cluster is read-only (since {since})"))
            .effect("writes, renewals and changes of users are refused, and no lease expires")
            .action("run `plinth read-only off`, unless its clients have moved to another store"),
    )
}
