//! Detects that a coordinator's disk was rolled back to an earlier time, or is a copy of one that is in use.
//!
//! A restarted coordinator takes no part in Raft until its peers confirm that it still has everything it acknowledged. It
//! asks every voter that its store names, and decides once it forms a majority with those that have responded. Raft needs
//! that majority too, so the check costs no availability. A message from the leader is enough by itself, because the leader
//! has every committed entry. A coordinator that lacks something rejoins under a new Raft id, as after the loss of its disk.

use std::collections::{BTreeMap, BTreeSet};

use futures::StreamExt as _;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use plinth_api::common::INFO;
use plinth_api::{Nothing, Target};
use plinth_types::{Pid, ServiceRef};
use tokio::time::{sleep, timeout};

use crate::config::{ADMISSION_GRACE, ADMISSION_PAUSE, ALIVE_LIMIT, ASK_LIMIT};
use crate::consensus::Group;
use crate::env::Env;
use crate::raft::{Grouped, PROGRESS, ProgressAnswer, ProgressQuery};

/// The voters of one membership, by Raft id.
pub(super) type Voters = BTreeMap<u64, Option<ServiceRef>>;

/// Asks the other voters what this coordinator has acknowledged, and returns their responses.
pub(super) async fn ask_voters(
    env: &Env,
    group: &Group,
    memberships: &[Voters],
) -> Vec<ProgressAnswer> {
    let mut responded = BTreeSet::from([group.raft_id]);
    let has_quorum = |responded: &BTreeSet<u64>| {
        memberships.iter().all(|voters| {
            voters.keys().filter(|voter| responded.contains(voter)).count() > voters.len() / 2
        })
    };

    let voters: BTreeMap<_, _> = memberships.iter().flatten().collect();
    let others = voters.into_iter().filter(|(voter, _)| **voter != group.raft_id);
    let mut asked: FuturesUnordered<_> = others
        .map(|(voter, service)| async move {
            (*voter, ask_voter(env, group, *voter, service.as_ref()).await)
        })
        .collect();

    // Wait for a majority of each membership.
    let mut responses = Vec::new();
    while !has_quorum(&responded)
        && let Some((voter, response)) = asked.next().await
    {
        responded.insert(voter);
        responses.push(response);
    }

    // The others may know more, but may also be gone for good, so wait for them only briefly.
    let more = async {
        while let Some((_, response)) = asked.next().await {
            responses.push(response);
        }
    };
    let _ = timeout(ADMISSION_GRACE, more).await;
    responses
}

/// Asks a voter at each of its addresses until it responds.
async fn ask_voter(
    env: &Env,
    group: &Group,
    voter: u64,
    service: Option<&ServiceRef>,
) -> ProgressAnswer {
    let message = ProgressQuery {
        service: env.context.service().clone(),
        raft_id: group.raft_id,
        pid: env.context.pid().clone(),
    };
    let request = Grouped { group_id: group.id, to: voter, shown: None, message };

    loop {
        for address in env.contacts.of(service) {
            let target = Target::address(&address);
            let peers = env.context.peers();
            if let Ok(response) = peers.call(&target, &PROGRESS, &request, None, ASK_LIMIT).await {
                return response;
            }
        }
        sleep(ADMISSION_PAUSE).await;
    }
}

/// Looks for a process other than `process` that runs as `service` at one of that service's known addresses.
pub(crate) async fn find_duplicate(
    env: &Env,
    group: &Group,
    service: &ServiceRef,
    process: &Pid,
) -> Option<Pid> {
    let mut addresses = env.contacts.of(Some(service));
    let members = group.members().into_iter().filter(|member| member.service == *service);
    addresses.extend(members.map(|member| member.address));
    addresses.sort();
    addresses.dedup();
    addresses.retain(|address| *address != process.address);

    let asked = addresses.iter().map(|address| async {
        let (peers, target) = (env.context.peers(), Target::address(address));
        let info = peers.call(&target, &INFO, &Nothing {}, None, ALIVE_LIMIT).await.ok()?;
        let is_second = info.service == *service && info.pid.incarnation != process.incarnation;
        is_second.then_some(info.pid)
    });
    join_all(asked).await.into_iter().flatten().next()
}
