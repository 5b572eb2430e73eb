//! A coordinator that is started on what its disk holds takes part in its group again only once the others have said
//! that it is what it was: its disk may have been put back to an earlier time, or be a copy of one that is in use.
//!
//! It asks every voter that its store names, and goes by those who have answered once they are a majority together
//! with it: without one nothing can be agreed upon anyway, so nobody waits for this who would not wait for Raft. A
//! leader that writes to it says the same, and needs no majority: it has everything that was agreed upon. Where it
//! lacks something that it had acknowledged, it gives its identity up and joins anew, as one does whose disk is lost.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures::StreamExt as _;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use plinth_api::common::INFO;
use plinth_api::{CallError, ErrorCode, Nothing, Target};
use plinth_types::{Pid, ServiceRef};
use tokio::time::{sleep, timeout};

use crate::ballots;
use crate::config::{ADMISSION_GRACE, ADMISSION_PAUSE, ALIVE_LIMIT, ASK_LIMIT};
use crate::group::Group;
use crate::node::Node;
use crate::raft::{self, Grouped, PROGRESS, ProgressAnswer, ProgressQuery, StoredProgress, Trust};
use crate::records::Records;

/// Starts Raft in the group that the disk names, if it names one, and asks the others whether it may take part.
///
/// # Errors
/// The store can't be read or written, or Raft does not start on it.
pub(crate) async fn activate(node: &Arc<Node>, records: &mut Records) -> Result<(), String> {
    let part = records.part().clone();
    if part.acceptor.active_group().is_none() {
        return Ok(());
    }
    let stored = StoredProgress::read(records.store()).await.map_err(|error| error.to_string())?;
    if stored.is_blank() && part.is_joining {
        // It knows no peer to ask, and has nothing to lose by another identity.
        let raft_id = node.context.runtime().random_u64();
        records.enter_as(raft_id, part).await.map_err(|error| error.to_string())?;
        return node.activate(records).await;
    }
    let peek = raft::peek(records.store()).map_err(|error| error.to_string())?;
    for (_, member) in peek.voters.iter().flatten() {
        if let Some(service) = &member.service {
            node.contacts.learn(service, &member.address);
        }
    }
    let mut memberships: Vec<BTreeMap<u64, Option<ServiceRef>>> = peek
        .voters
        .into_iter()
        .map(|voters| voters.into_iter().map(|(id, member)| (id, member.service)).collect())
        .collect();
    if memberships.is_empty()
        && let Some(founding) = &part.founding
    {
        let members = founding.members.iter();
        memberships = vec![members.map(|one| (one.raft_id, Some(one.service.clone()))).collect()];
    }
    node.activate_as(records, Trust::Asked).await?;
    if let Some(group) = node.active() {
        drop(node.context.scope().spawn("admission", ask(Arc::clone(node), group, memberships)));
    }
    Ok(())
}

/// Asks until it is known whether this coordinator takes part, and does what follows.
async fn ask(node: Arc<Node>, group: Group, memberships: Vec<BTreeMap<u64, Option<ServiceRef>>>) {
    let admission = group.admission.clone();
    let is_trusted = tokio::select! {
        biased;
        // A leader may be faster.
        is_trusted = admission.decided() => is_trusted,
        answers = gather(&node, &group, &memberships) => {
            if let Some(second) = answers.iter().find_map(|answer| answer.second.as_ref()) {
                return node.set_broken(format!(
                    "{} is running as process {} at {}: stop that one first; a copy of a data directory can't run beside the original",
                    node.context.service(), second.os_pid, second.address
                ));
            }
            admission.decide(answers.iter().filter_map(|answer| answer.shown.as_ref()));
            admission.decided().await
        }
    };
    if is_trusted {
        return;
    }
    tracing::warn!(group = %group.id, "this coordinator's disk lacks what it had acknowledged, as after it was put back to an earlier time: it joins the group anew");
    node.context.runtime().mark("coordinator.rolled_back");
    while let Err(failure) = ballots::leave(&node, &group).await {
        tracing::error!(why = failure.0.detail, "the coordinator's old identity can't be given up");
        sleep(ASK_LIMIT).await;
    }
}

/// The answers of enough voters, and of those who answer a little later.
async fn gather(
    node: &Node,
    group: &Group,
    memberships: &[BTreeMap<u64, Option<ServiceRef>>],
) -> Vec<ProgressAnswer> {
    let mut answered = BTreeSet::from([group.raft_id]);
    let is_enough = |answered: &BTreeSet<u64>| {
        memberships.iter().all(|voters| {
            voters.keys().filter(|voter| answered.contains(voter)).count() > voters.len() / 2
        })
    };
    let voters: BTreeMap<_, _> = memberships.iter().flatten().collect();
    let others = voters.into_iter().filter(|(voter, _)| **voter != group.raft_id);
    let mut asked: FuturesUnordered<_> = others
        .map(|(voter, service)| async move {
            (*voter, ask_voter(node, group, *voter, service.as_ref()).await)
        })
        .collect();
    let mut answers = Vec::new();
    while !is_enough(&answered)
        && let Some((voter, answer)) = asked.next().await
    {
        answered.insert(voter);
        answers.push(answer);
    }
    let more = async {
        while let Some((_, answer)) = asked.next().await {
            answers.push(answer);
        }
    };
    // A peer that does not answer by now may be gone for good.
    let _ = timeout(ADMISSION_GRACE, more).await;
    answers
}

/// Asks a voter until it answers.
async fn ask_voter(
    node: &Node,
    group: &Group,
    voter: u64,
    service: Option<&ServiceRef>,
) -> ProgressAnswer {
    let message = ProgressQuery {
        service: node.context.service().clone(),
        raft_id: group.raft_id,
        pid: node.context.pid().clone(),
    };
    let request = Grouped { group_id: group.id, to: voter, shown: None, message };
    loop {
        for address in node.contacts.of(service) {
            let target = Target::address(&address);
            let peers = node.context.peers();
            match peers.call(&target, &PROGRESS, &request, None, ASK_LIMIT).await {
                Ok(answer) => return answer,
                // It runs a release that does not know this request.
                Err(CallError::Problem(problem)) if problem.code == ErrorCode::NotFound => {
                    return ProgressAnswer::default();
                }
                Err(_) => {}
            }
        }
        sleep(ADMISSION_PAUSE).await;
    }
}

/// Another living process under the name of a coordinator, where that one is known to answer.
pub(crate) async fn second_process(
    node: &Node,
    group: &Group,
    service: &ServiceRef,
    process: &Pid,
) -> Option<Pid> {
    let mut addresses = node.contacts.of(Some(service));
    let members = group.members().into_iter().filter(|member| member.service == *service);
    addresses.extend(members.map(|member| member.address));
    addresses.sort();
    addresses.dedup();
    addresses.retain(|address| *address != process.address);
    let asked = addresses.iter().map(|address| async {
        let (peers, target) = (node.context.peers(), Target::address(address));
        let info = peers.call(&target, &INFO, &Nothing {}, None, ALIVE_LIMIT).await.ok()?;
        let is_second = info.service == *service && info.pid.incarnation != process.incarnation;
        is_second.then_some(info.pid)
    });
    join_all(asked).await.into_iter().flatten().next()
}
