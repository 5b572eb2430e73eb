//! Requests a read version in one round trip between nodes, by having this node's log confirm the epoch.
//!
//! A read version needs a quorum of one tag's logs to confirm the epoch. With three nodes, the proxy would ask its own log and
//! one on another node, so a gateway's request would cross the network four times. Instead, the gateway asks the log on its own
//! node at the same time as the proxy, and names that log in its request. The proxy then needs only the rest of the quorum.
//!
//! This keeps invariant 8. A log never confirms an epoch once a later one has locked it, and every confirmation is requested
//! after the reads of the round began. So when they began, a whole quorum was unlocked, and no later epoch had committed
//! anything. Neither the order of the confirmations matters, nor who receives them. The version covers the epoch's own commits
//! because the proxy, or the sequencer if there are several proxies, also chooses it after the reads began.
//!
//! The proxy alone decides which logs form a quorum. The choice of the log here affects only the speed.

use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::future::maybe_done;
use plinth_api::commit_proxy::{READ_VERSION, ReadVersion, ReadVersionRequest};
use plinth_api::log::{CONFIRM, ConfirmQuery};
use plinth_api::{CallError, Target};
use plinth_system_config::Service;
use plinth_types::{NodeId, Pid};
use tokio::time::{Instant, timeout};

use crate::attempts::Deadline;
use crate::env::Env;
use crate::topology::Topology;

/// How much later than the proxy the log may respond.
const GRACE: Duration = Duration::from_millis(2);
/// How long a log that has failed or been late is left to the proxy.
const REST: Duration = Duration::from_secs(1);

/// The log on this client's node, as a member of the quorums that confirm read versions.
pub(super) struct OwnLog {
    /// Unset for a client outside the cluster.
    node: Arc<OnceLock<NodeId>>,
    rests_until: Instant,
}

impl OwnLog {
    pub(super) fn new(node: Arc<OnceLock<NodeId>>) -> OwnLog {
        OwnLog { node, rests_until: Instant::now() }
    }

    /// Returns a confirmed read version for `count` transactions.
    pub(super) async fn read_version(
        &mut self,
        env: &Env,
        topology: &Topology,
        proxy: &Pid,
        count: u32,
        deadline: Deadline,
    ) -> Result<ReadVersion, CallError> {
        let (epoch, target) = (topology.epoch(), &Target::from(proxy));
        let ask_proxy = |confirming_log| async move {
            let request = ReadVersionRequest { epoch, count, confirming_log };
            env.peers.call(target, &READ_VERSION, &request, Some(epoch), deadline.left()).await
        };
        let Some(log) = self.choose(topology, proxy) else { return ask_proxy(None).await };

        let mut confirming = pin!(maybe_done(async {
            if env.runtime.fault("client.ignores_own_log") {
                return true;
            }
            let (log, query) = (Target::from(log), ConfirmQuery { epoch });
            env.peers.call(&log, &CONFIRM, &query, Some(epoch), deadline.left()).await.is_ok()
        }));

        // The proxy is further away, so its request leaves first.
        let mut asking = pin!(ask_proxy(Some(log.incarnation)));
        let partial = tokio::select! {
            biased;
            partial = &mut asking => partial,
            () = &mut confirming => asking.await,
        };
        let partial = partial?;

        let _ = timeout(GRACE, &mut confirming).await;
        if matches!(confirming.as_mut().output_mut(), Some(true)) {
            return Ok(partial);
        }

        // The log has refused or is late. The proxy finds a whole quorum, or learns that its epoch is over.
        self.rests_until = Instant::now() + REST;
        let late = async move {
            confirming.as_mut().await;
            confirming.take_output()
        };
        tokio::select! {
            biased;
            Some(true) = late => Ok(partial),
            whole = Box::pin(ask_proxy(None)) => whole,
        }
    }

    /// Returns a log on this node that has a tag in common with one on the proxy's node, if those are different nodes.
    fn choose<'a>(&self, topology: &'a Topology, proxy: &Pid) -> Option<&'a Pid> {
        let (node, layout) = (self.node.get()?, &topology.live.config.layout);
        if !layout.majority || *node == proxy.node || Instant::now() < self.rests_until {
            return None;
        }

        let running = layout.logs.iter().filter_map(|log| match &log.service {
            Service::Up(pid) => Some((pid, &log.tags)),
            Service::Down(_) => None,
        });
        let (_, near_tags) = running.clone().find(|(pid, _)| pid.node == proxy.node)?;
        let mut own = running.filter(|(pid, _)| pid.node == *node);
        own.find(|(_, tags)| tags.iter().any(|tag| near_tags.contains(tag))).map(|(pid, _)| pid)
    }
}
