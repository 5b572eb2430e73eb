//! Makes the system transaction of a recovery fail.
//!
//! That phase takes milliseconds, so a signal cannot be aimed at it. But the director waits in it while a majority of the config
//! team is frozen. The drill then kills the commit proxy that the transaction needs, and resumes the storages.

use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use plinth_api::coordinator::{BEGIN_RECOVERY, ProcessRow};
use plinth_api::director::{LiveLayout, Placed};
use plinth_api::gateway::ClusterStatus;
use plinth_system_config::RecoveryPhase;
use plinth_types::Epoch;
use rustix::process::Signal;
use serde_json::json;
use tokio::time::Instant;

use super::handle::Handle;
use super::writers::ATTEMPT;
use super::{Cluster, POLL_INTERVAL, while_frozen};
use crate::connection::request::{Sent, exchange};
use crate::output::{FIND_SYSTEM_TRANSACTION, say};

/// How long a recovery may take to reach its system transaction.
const ARRIVAL_TIMEOUT: Duration = Duration::from_secs(20);

/// A system transaction that the drill has made fail, and the recovery that followed.
#[derive(serde::Serialize)]
pub(super) struct FailedTransaction {
    epoch: Epoch,
    /// The commit proxy, as `service@node`.
    killed: String,
    /// The reason for the director's exit, as the next recovery has recorded it.
    reason: Option<String>,
    next_epoch: Option<Epoch>,
    trace: Option<String>,
}

impl FailedTransaction {
    /// Begins a recovery above the epoch `before`, and makes it fail. `storages` are a majority of the config team.
    pub(super) fn cause(
        cluster: &Cluster,
        storages: &[Handle],
        before: Epoch,
    ) -> anyhow::Result<FailedTransaction> {
        ensure!(
            storages.iter().all(|storage| !storage.is_node),
            "this drill needs a process for each service; start the cluster without --one-process"
        );
        let gateway =
            cluster.gateways(|_| true).into_iter().next().context("no gateway is running")?;

        while_frozen(storages, |pause| {
            let request = json!({"reason": "a drill of the system transaction"});
            exchange(&gateway, BEGIN_RECOVERY.path, &Sent::Post(&request), ATTEMPT)?;

            let deadline = Instant::now() + ARRIVAL_TIMEOUT;
            while Instant::now() < deadline {
                if let Some((epoch, proxy)) = waiting_proxy(cluster, before) {
                    let killed = format!("{}@{}", proxy.service, proxy.node);
                    Handle::new(proxy, &cluster.data_dir)?.signal(Signal::KILL)?;
                    return Ok(FailedTransaction {
                        epoch,
                        killed,
                        reason: None,
                        next_epoch: None,
                        trace: None,
                    });
                }
                pause(POLL_INTERVAL)?;
            }
            bail!(
                "no recovery reached its system transaction, and the storages were resumed; see `plinth status`"
            )
        })
    }

    /// Looks up the recovery that has succeeded.
    pub(super) fn find_successor(&mut self, cluster: &Cluster) {
        if let Some(recovery) = cluster.recovery_above(self.epoch) {
            self.next_epoch = Some(recovery.epoch);
            self.reason = Some(recovery.cause);
            self.trace = cluster.trace_link(self.epoch);
        }
    }

    pub(super) fn print(&self) {
        say(&format_args!("killed: {}", self.killed));
        if let Some(reason) = &self.reason {
            say(&format_args!("epoch {} failed: {reason}", self.epoch));
        }
        if let Some(epoch) = self.next_epoch {
            say(&format_args!("another director has recovered the cluster, in epoch {epoch}"));
        }
        if let Some(trace) = &self.trace {
            say(&format_args!("trace: {trace}{FIND_SYSTEM_TRANSACTION}"));
        }
    }
}

/// Returns the epoch and the commit proxy of a recovery above `before`, if that is stalled in its system transaction.
fn waiting_proxy(cluster: &Cluster, before: Epoch) -> Option<(Epoch, ProcessRow)> {
    let director = cluster.get::<ClusterStatus>("/v1/status")?.director?;
    let is_waiting =
        director.phase == RecoveryPhase::SystemTransaction.as_str() && director.stalled.is_some();
    if director.epoch <= before || !is_waiting {
        return None;
    }

    // The gateway may still know only the previous layout.
    let layout: LiveLayout = cluster.get("/v1/layout")?;
    let config = &layout.recorded.config;
    if config.epoch != director.epoch {
        return None;
    }

    let proxy = config.layout.commit_proxies.first()?;
    let Placed { service, pid } =
        layout.directory.iter().find(|placed| placed.service == *proxy)?;
    let row = ProcessRow {
        service: service.name.to_string(),
        node: service.node.clone(),
        os_pid: pid.os_pid,
        url: String::new(),
        role: String::new(),
    };
    Some((director.epoch, row))
}
