//! Remembers the directors whose epochs have ended, and dismisses those that still run.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::join_all;
use plinth_api::Target;
use plinth_api::coordinator::Appointed;
use plinth_api::director::{DISMISS, Dismissal};
use plinth_types::{Incarnation, Pid};
use tokio::time::Instant;

use super::context::TermContext;
use crate::config::ASK_LIMIT;
use crate::state::ClusterState;

/// The directors whose epochs this process has seen end. It outlasts a term of leadership.
#[derive(Default)]
pub(crate) struct PastDirectors {
    /// Directors that must not be appointed or watched again.
    spent: BTreeSet<Incarnation>,
    /// The last appointment that ended. If it was voided, the replicated state no longer names it.
    last_ended: Option<Appointed>,
}

impl PastDirectors {
    /// Records that an appointment has ended, so that its director is replaced.
    pub(super) fn retire(&mut self, appointed: &Appointed) {
        self.spent.insert(appointed.pid.incarnation);
        self.last_ended = Some(appointed.clone());
    }

    /// Withdraws an earlier term's verdict on a director that is still appointed.
    ///
    /// The verdict never reached Raft, so this coordinator may have been the one that was cut off. A director that has really
    /// ended is retired again when it is contacted.
    pub(super) fn reconsider(&mut self, appointed: &Appointed) {
        self.spent.remove(&appointed.pid.incarnation);
    }

    pub(super) const fn spent(&self) -> &BTreeSet<Incarnation> {
        &self.spent
    }

    /// Tells spent directors to exit, so that standbys replace them. Such a director may still be running because it was
    /// frozen or unreachable, or because no later epoch has begun. The future returns true if any of them responds.
    pub(super) fn dismiss(
        &self,
        ctx: TermContext<'_>,
        state: &ClusterState,
        reason: String,
    ) -> impl Future<Output = bool> + Send + use<> {
        // The director that the state names here is spent.
        let last = state.appointed.as_ref().or(self.last_ended.as_ref()).map(|last| &last.pid);
        let reports = ctx.registry.reports();
        let known = reports.directors(Instant::now()).map(|(_, _, pid)| pid);
        let spent = known.filter(|pid| self.spent.contains(&pid.incarnation));
        let pids: BTreeMap<Incarnation, Pid> =
            last.into_iter().chain(spent).map(|pid| (pid.incarnation, pid.clone())).collect();

        let (context, epoch) = (ctx.env.context.clone(), state.epoch);
        async move {
            let calls = pids.into_values().map(|pid| {
                let dismissal =
                    Dismissal { epoch, director: pid.incarnation, reason: reason.clone() };
                let peers = context.peers();
                async move {
                    let target = Target::from(&pid);
                    peers.call(&target, &DISMISS, &dismissal, Some(epoch), ASK_LIMIT).await.is_ok()
                }
            });
            join_all(calls).await.contains(&true)
        }
    }
}
