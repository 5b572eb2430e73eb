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

async fn peer() -> (FoundingMember, impl Future<Output = ()>) {
    let options = HostOptions {
        service: "coordinator-1@node-2".parse().expect("a name"),
        bind: "127.0.0.1:0".to_owned(),
        advertise: None,
        cluster: Some(ClusterId(7)),
        secrets: Secrets::default(),
    };
    let host = Host::bind(Runtime::real(), options).await.expect("a port");
    let context = host.context();
    let (service, address) = (context.service().clone(), context.pid().address.clone());
    let routes = Routes::new().service(routes!(belongs));
    let serving = async { drop(host.run(routes, std::future::pending()).await) };
    (FoundingMember { service, raft_id: 2, address }, serving)
}

/// That it was chosen was lost on the way here, and the peer has not begun to run the group yet.
#[tokio::test]
async fn a_ballot_that_meets_the_group_of_the_accepted_founding_takes_it_up() {
    let (_host, _disk, node) = node().await;
    let (peer, serving) = peer().await;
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
    let request = AcceptRequest { ballot: 1, founding: founding.clone() };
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
        ballot = hold_ballot(&node.founder, &plan, 1) => ballot,
        () = serving => panic!("it serves for ever"),
    };
    assert_eq!(ballot, BallotOutcome::Founded);
    assert_eq!(node.consensus.active().map(|group| group.id), Some(GROUP));
    assert!(node.startup.is_decided());
}
