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

/// How a ballot ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BallotOutcome {
    /// The founding was chosen.
    Chosen,
    /// Others have founded a group.
    Founded,
    /// Too few took part; the next must be above this one.
    Failed {
        /// The highest ballot heard of.
        highest: u64,
    },
}

/// A founding of a new group that starts from nothing; its members are filled in by its ballot.
pub(crate) fn new_founding(env: &Env, source: BootstrapSource, floor: Floor) -> Founding {
    let group = GroupId(env.context.runtime().random_u128());
    // The first group of a cluster has none before it.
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
    }
}

/// What is needed to hold a ballot on a founding with these members, and with those of before taking part.
/// A coordinator that nobody has said the address of can't be asked, but still counts.
pub(crate) fn plan_ballot(
    env: &Env,
    [members, former]: [&BTreeSet<ServiceRef>; 2],
    quorum: Quorum,
    lost: BTreeSet<GroupId>,
    founding: Founding,
) -> BallotPlan {
    let addresses = |services: &BTreeSet<ServiceRef>| {
        let known = |service: &ServiceRef| env.contacts.of(Some(service)).into_iter().next();
        let address = |service: &ServiceRef| known(service).unwrap_or_default();
        services.iter().map(|service| (service.clone(), address(service))).collect()
    };
    BallotPlan {
        members: addresses(members),
        former: addresses(former),
        quorum,
        first_placeholder_id: env.context.runtime().random_u64(),
        renounce: lost.into_iter().collect(),
        founding,
    }
}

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

/// Holds a ballot on a plan.
pub(crate) async fn hold_ballot(
    founder: &Arc<Founder>,
    plan: &BallotPlan,
    heard: u64,
) -> BallotOutcome {
    let ballot = next_ballot(heard, founder.env().context.runtime().random_u64());
    let request = PromiseRequest { ballot, renounce: plan.renounce.clone() };
    let asked = plan.participants();
    let promises: BTreeMap<ServiceRef, Promise> =
        join_all(asked.iter().map(|(service, address)| {
            let request = request.clone();
            async move {
                let promise = if service == founder.env().context.service() {
                    founder.promise(request).await.ok()?
                } else {
                    let target = Target::address(address);
                    let peers = founder.env().context.peers();
                    peers.call(&target, &PROMISE, &request, None, ASK_LIMIT).await.ok()?
                };
                Some((service.clone(), promise))
            }
        }))
        .await
        .into_iter()
        .flatten()
        .collect();
    let founding = match plan.tally(&promises) {
        Verdict::Propose(founding) => founding,
        Verdict::Founded(group) => {
            tracing::info!(%group, "a group was founded meanwhile");
            // A disk that refuses is told of there; the next ballot tries again.
            drop(founder.adopt_accepted(group).await);
            return BallotOutcome::Founded;
        }
        Verdict::TooFew { highest } => {
            return BallotOutcome::Failed { highest: highest.max(ballot) };
        }
    };
    let request = AcceptRequest { ballot, founding: *founding };
    let accepted = send_founding(founder, plan, &request, false).await;
    if !plan.has_quorum(|service| accepted.contains(service)) {
        return BallotOutcome::Failed { highest: ballot };
    }
    tracing::info!(group = %request.founding.group, source = request.founding.source, "founded");
    send_founding(founder, plan, &request, true).await;
    BallotOutcome::Chosen
}

/// Asks those concerned, and the founding's members, to accept it, or to take it up. Answers who did.
async fn send_founding(
    founder: &Arc<Founder>,
    plan: &BallotPlan,
    request: &AcceptRequest,
    is_chosen: bool,
) -> BTreeSet<ServiceRef> {
    let mut asked = plan.participants();
    for member in &request.founding.members {
        asked.entry(member.service.clone()).or_insert_with(|| member.address.clone());
    }
    let responses = join_all(asked.into_iter().map(|(service, address)| async move {
        if service == *founder.env().context.service() {
            let own = request.clone();
            let done =
                if is_chosen { founder.choose(own).await } else { founder.accept(own).await };
            return done.unwrap_or(false).then_some(service);
        }
        let endpoint = if is_chosen { &CHOSEN } else { &ACCEPT };
        let target = Target::address(&address);
        let response =
            founder.env().context.peers().call(&target, endpoint, request, None, ASK_LIMIT).await;
        response.is_ok_and(|response| response.accepted).then_some(service)
    }));
    responses.await.into_iter().flatten().collect()
}

#[cfg(test)]
mod tests;
