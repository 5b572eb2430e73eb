//! The proposer's side of a ballot: drafts a founding, and sends the three rounds of messages.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures::future::join_all;
use plinth_api::Target;
use plinth_api::coordinator::{
    ACCEPT, AcceptRequest, CHOSEN, Founding, PROMISE, Promise, PromiseRequest,
};
use plinth_system_config::BootstrapSource;
use plinth_system_config::bootstrap::Floor;
use plinth_types::{Epoch, GroupId, ServiceRef};

use super::founder::Founder;
use super::paxos::{BallotPlan, Quorum, Verdict, next_ballot};
use crate::config::ASK_LIMIT;
use crate::env::Env;

/// The result of a ballot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BallotOutcome {
    /// The founding was chosen.
    Chosen,
    /// Others have founded a group.
    Founded,
    /// Too few coordinators took part.
    Failed {
        /// The highest ballot seen, which the next one must exceed.
        highest: u64,
    },
}

/// Drafts a founding with a random group id and no configuration. The ballot fills in its members.
pub(crate) fn new_founding(env: &Env, source: BootstrapSource, floor: Floor) -> Founding {
    let group = GroupId(env.context.runtime().random_u128());

    // Invariant 1: a random offset separates the epochs of two groups that are founded above the same floor. A cluster's
    // first group needs none.
    let floor = if floor.epoch == Epoch::ZERO { floor } else { floor.apart(group.0) };

    Founding {
        group,
        members: Vec::new(),
        recorded: None,
        epoch_floor: floor.epoch,
        version_floor: floor.version,
        loss_floor: None,
        source: source_name(source).to_owned(),
        storage: None,
        events: Vec::new(),
    }
}

/// Plans a ballot among the new and the former members. A coordinator without a known address cannot be asked, but still
/// counts towards the size of the quorum.
pub(crate) fn plan_ballot(
    env: &Env,
    [members, former]: [&BTreeSet<ServiceRef>; 2],
    quorum: Quorum,
    lost: BTreeSet<GroupId>,
    founding: Founding,
) -> BallotPlan {
    BallotPlan {
        members: addresses(env, members),
        former: addresses(env, former),
        quorum,
        first_placeholder_id: env.context.runtime().random_u64(),
        renounce: lost.into_iter().collect(),
        founding,
    }
}

/// Returns the likeliest address of each coordinator, which is empty if none is known.
fn addresses(env: &Env, services: &BTreeSet<ServiceRef>) -> BTreeMap<ServiceRef, String> {
    let known = |service: &ServiceRef| env.contacts.of(Some(service)).into_iter().next();
    let address = |service: &ServiceRef| known(service).unwrap_or_default();
    services.iter().map(|service| (service.clone(), address(service))).collect()
}

/// Returns the name of a source, as it is stored and shown in `/v1/status`.
pub(crate) fn source_name(source: BootstrapSource) -> &'static str {
    match source {
        BootstrapSource::Raft => "raft",
        BootstrapSource::Peers => "peers",
        BootstrapSource::Storage => "storage",
        BootstrapSource::Default => "default",
        BootstrapSource::Manifests => "manifests",
        BootstrapSource::Backup => "backup",
    }
}

/// Holds one ballot, with a number above `heard`. The new group's first recovery is traced below `traceparent`.
pub(crate) async fn hold_ballot(
    founder: &Arc<Founder>,
    plan: &BallotPlan,
    heard: u64,
    traceparent: Option<String>,
) -> BallotOutcome {
    // Promise: ask every participant, including this coordinator.
    let ballot = next_ballot(heard, founder.env().context.runtime().random_u64());
    let request = PromiseRequest { ballot, renounce: plan.renounce.clone() };
    let asked = plan.participants();
    let promises = ask_for_promises(founder, &asked, &request).await;

    // The promises may require an earlier founding in place of the planned one.
    let founding = match plan.tally(&promises) {
        Verdict::Propose(founding) => founding,
        Verdict::Founded(group) => {
            tracing::info!(%group, "a group was founded meanwhile");
            // A fatal error ends the process. After any other, the next ballot tries again.
            drop(founder.adopt_accepted(group).await);
            return BallotOutcome::Founded;
        }
        Verdict::TooFew { highest } => {
            return BallotOutcome::Failed { highest: highest.max(ballot) };
        }
    };

    // Skip the participants that did not respond, because each later round would wait for them. The rest are a quorum.
    let mut recipients = asked.clone();
    for member in &founding.members {
        recipients.entry(member.service.clone()).or_insert_with(|| member.address.clone());
    }
    recipients.retain(|service, _| promises.contains_key(service) || !asked.contains_key(service));

    // Accept: the founding is chosen once a quorum has it on disk.
    let request = AcceptRequest { ballot, founding: *founding, traceparent };
    let accepted = send_founding(founder, &recipients, &request, false).await;
    if !plan.has_quorum(|service| accepted.contains(service)) {
        return BallotOutcome::Failed { highest: ballot };
    }

    // Chosen: a member that misses this message learns the result from its peers.
    tracing::info!(group = %request.founding.group, source = request.founding.source, "founded");
    send_founding(founder, &recipients, &request, true).await;
    BallotOutcome::Chosen
}

/// Asks coordinators to renounce a group for good, without holding a ballot. Returns those that have confirmed it.
pub(crate) async fn renounce(
    founder: &Arc<Founder>,
    group: GroupId,
    coordinators: &BTreeSet<ServiceRef>,
) -> BTreeSet<ServiceRef> {
    let request = PromiseRequest { ballot: 0, renounce: vec![group] };
    let asked = addresses(founder.env(), coordinators);
    ask_for_promises(founder, &asked, &request).await.into_keys().collect()
}

/// Returns the responses to a request for a promise. Each is durable, as is the renunciation of the request's groups.
async fn ask_for_promises(
    founder: &Arc<Founder>,
    asked: &BTreeMap<ServiceRef, String>,
    request: &PromiseRequest,
) -> BTreeMap<ServiceRef, Promise> {
    let responses = join_all(asked.iter().map(|(service, address)| async move {
        let promise = if service == founder.env().context.service() {
            founder.promise(request.clone()).await.ok()?
        } else {
            let target = Target::address(address);
            let peers = founder.env().context.peers();
            peers.call(&target, &PROMISE, request, None, ASK_LIMIT).await.ok()?
        };
        Some((service.clone(), promise))
    }));
    responses.await.into_iter().flatten().collect()
}

/// Asks coordinators to accept a founding, or to adopt it if it `is_chosen`. Returns those that did.
async fn send_founding(
    founder: &Arc<Founder>,
    recipients: &BTreeMap<ServiceRef, String>,
    request: &AcceptRequest,
    is_chosen: bool,
) -> BTreeSet<ServiceRef> {
    let responses = join_all(recipients.iter().map(|(service, address)| async move {
        if service == founder.env().context.service() {
            let own = request.clone();
            let done =
                if is_chosen { founder.choose(own).await } else { founder.accept(own).await };
            return done.unwrap_or(false).then_some(service);
        }
        let endpoint = if is_chosen { &CHOSEN } else { &ACCEPT };
        let target = Target::address(address);
        let response =
            founder.env().context.peers().call(&target, endpoint, request, None, ASK_LIMIT).await;
        response.is_ok_and(|response| response.accepted).then_some(service)
    }));
    responses.await.into_iter().flatten().cloned().collect()
}

#[cfg(test)]
mod tests;
