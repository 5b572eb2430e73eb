use std::sync::atomic::{AtomicUsize, Ordering};

use plinth_api::coordinator::FoundingMember;
use plinth_runtime::Runtime;
use plinth_service::{Host, HostOptions, Json, Routes, Secrets};
use plinth_types::{ClusterId, Epoch, Version};
use utoipa_axum::routes;

use super::*;
use crate::founding::tests::node;

const GROUP: GroupId = GroupId(3);

/// A coordinator that belongs to the group.
#[utoipa::path(post, path = "/v1/ballots/promise", request_body = PromiseRequest, responses((status = 200, body = Promise)))]
async fn belongs(Json(request): Json<PromiseRequest>) -> Json<Promise> {
    let (promised, group) = (request.ballot - 1, Some(GROUP));
    Json(Promise {
        promised,
        granted: false,
        accepted: None,
        group,
        raft_id: 2,
        void: BTreeSet::new(),
    })
}

/// A coordinator that promises any ballot.
#[utoipa::path(post, path = "/v1/ballots/promise", request_body = PromiseRequest, responses((status = 200, body = Promise)))]
async fn grants(Json(request): Json<PromiseRequest>) -> Json<Promise> {
    let (promised, void) = (request.ballot, BTreeSet::new());
    Json(Promise { promised, granted: true, accepted: None, group: None, raft_id: 2, void })
}

/// The number of foundings that [`refuses`] has received.
static OFFERED: AtomicUsize = AtomicUsize::new(0);

#[utoipa::path(post, path = "/v1/ballots/accept", request_body = AcceptRequest, responses((status = 200, body = bool)))]
async fn refuses(Json(_request): Json<AcceptRequest>) -> Json<bool> {
    OFFERED.fetch_add(1, Ordering::Relaxed);
    Json(false)
}

async fn peer(service: &str, routes: Routes) -> (FoundingMember, impl Future<Output = ()>) {
    let options = HostOptions {
        service: service.parse().expect("a name"),
        bind: "127.0.0.1:0".to_owned(),
        advertise: None,
        cluster: Some(ClusterId(7)),
        secrets: Secrets::default(),
    };
    let host = Host::bind(Runtime::real(), options).await.expect("a port");
    let context = host.context();
    let (service, address) = (context.service().clone(), context.pid().address.clone());
    let serving = async { drop(host.run(routes, std::future::pending()).await) };
    (FoundingMember { service, raft_id: 2, address }, serving)
}

/// That it was chosen was lost on the way here, and the peer has not begun to run the group yet.
#[tokio::test]
async fn a_ballot_that_meets_the_group_of_the_accepted_founding_takes_it_up() {
    let (_host, _disk, node) = node().await;
    let (peer, serving) =
        peer("coordinator-1@node-2", Routes::new().service(routes!(belongs))).await;
    let me = node.env.as_member(node.founder.report().await.expect("a report").raft_id);
    let founding = Founding {
        group: GROUP,
        members: vec![me.clone(), peer.clone()],
        recorded: None,
        epoch_floor: Epoch::ZERO,
        version_floor: Version::ZERO,
        loss_floor: None,
        source: "default".to_owned(),
        storage: None,
        events: Vec::new(),
    };
    let request = AcceptRequest { ballot: 1, founding: founding.clone(), traceparent: None };
    assert!(node.founder.accept(request).await.is_ok_and(|accepted| accepted));
    let plan = BallotPlan {
        members: [me, peer].map(|member| (member.service, member.address)).into(),
        former: BTreeMap::new(),
        quorum: Quorum::All,
        first_placeholder_id: 9,
        renounce: vec![],
        founding: Founding { group: GroupId(4), ..founding },
    };
    let ballot = tokio::select! {
        ballot = hold_ballot(&node.founder, &plan, 1, None) => ballot,
        () = serving => panic!("it serves for ever"),
    };
    assert_eq!(ballot, BallotOutcome::Founded);
    assert_eq!(node.consensus.active().map(|group| group.id), Some(GROUP));
    assert!(node.startup.is_decided());
}

#[tokio::test]
async fn a_coordinator_that_misses_the_promise_is_not_asked_again() {
    let (_host, _disk, node) = node().await;
    let routes = || Routes::new().service(routes!(refuses));
    let (granting, first) = peer("coordinator-1@node-2", routes().service(routes!(grants))).await;
    let (failing, second) = peer("coordinator-1@node-3", routes()).await;
    let me = node.env.as_member(node.founder.report().await.expect("a report").raft_id);
    let floor = Floor { epoch: Epoch::ZERO, version: Version::ZERO };
    let plan = BallotPlan {
        members: [me, granting, failing].map(|member| (member.service, member.address)).into(),
        former: BTreeMap::new(),
        quorum: Quorum::Majority,
        first_placeholder_id: 9,
        renounce: vec![],
        founding: new_founding(&node.env, BootstrapSource::Default, floor),
    };
    let ballot = tokio::select! {
        ballot = hold_ballot(&node.founder, &plan, 1, None) => ballot,
        _ = futures::future::join(first, second) => panic!("they serve for ever"),
    };
    assert!(matches!(ballot, BallotOutcome::Failed { .. }), "{ballot:?}");
    assert_eq!(OFFERED.load(Ordering::Relaxed), 1);
}
