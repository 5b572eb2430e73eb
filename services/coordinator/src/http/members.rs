//! The members of the group: who they are, and orders that one join or leave.

use std::sync::Arc;

use axum::extract::State;
use http::HeaderMap;
use plinth_api::config::PatchQuery;
use plinth_api::coordinator::{JOIN, JoinRequest, MEMBERS, Members};
use plinth_api::members::{AddMember, MemberOrdered, ORDER_MEMBER, OrderMember, as_member};
use plinth_api::{CallError, ErrorCode, Nothing, Outcome, Problem, Target};
use plinth_service::{Failure, Json, NoBody, Path, Query};
use plinth_types::ServiceRef;
use tokio::time::{Instant, sleep};

use super::{Forwarded, Served, Shared, served};
use crate::config::{MEMBERS_FORWARD_LIMIT, MEMBERS_LIMIT, MEMBERS_POLL};
use crate::consensus::{Group, Route};
use crate::membership::{admit, unknown_outcome};

/// Why a coordinator may not join or leave.
pub(super) const REFUSALS: &[ErrorCode] =
    &[ErrorCode::NotFound, ErrorCode::Unsatisfiable, ErrorCode::CommitUnknownResult];

/// `GET /v1/members`.
pub(super) async fn members(
    State(node): State<Shared>,
    Forwarded(forwarded): Forwarded,
) -> Served<Members> {
    match node.consensus.route(forwarded)? {
        Route::Local(group) => Ok(served(node.env.context.service(), read(&group).await?)),
        Route::Remote(leader) => {
            let answer = node.consensus.forward(&leader, &MEMBERS, &Nothing {}).await?;
            Ok(served(&leader.service, answer))
        }
    }
}

/// Read linearizably: a coordinator that is not among them has been removed.
async fn read(group: &Group) -> Result<Members, Failure> {
    let state = group.read().await?;
    let recorded = state.recorded.as_ref();
    let next = recorded.map(|recorded| recorded.config.next_coordinators.iter().map(as_member));
    Ok(Members {
        group: group.id,
        members: group.members(),
        next_members: next.into_iter().flatten().collect(),
        stamp: state.stamp().unwrap_or_default(),
    })
}

/// `POST /v1/members`.
pub(super) async fn add_member(
    State(node): State<Shared>,
    forwarded: Forwarded,
    Query(query): Query<PatchQuery>,
    Json(AddMember { service, address }): Json<AddMember>,
) -> Served<MemberOrdered> {
    let address = Target::address(&address).address;
    let port = address.rsplit_once(':').map(|(_, port)| port.parse::<u16>());
    if !matches!(port, Some(Ok(1..))) {
        let detail = format!("address: {address:?} is not of the form host:port");
        return Err(Failure::new(ErrorCode::InvalidRequest, detail).with("field", "address"));
    }
    let order = OrderMember { service, address: Some(address), dry_run: query.dry_run };
    carry_out(node, forwarded, order).await
}

/// `DELETE /v1/members/{service}`.
pub(super) async fn remove_member(
    State(node): State<Shared>,
    forwarded: Forwarded,
    Path(service): Path<ServiceRef>,
    Query(query): Query<PatchQuery>,
    _: NoBody,
) -> Served<MemberOrdered> {
    let order = OrderMember { service, address: None, dry_run: query.dry_run };
    carry_out(node, forwarded, order).await
}

/// `PUT /v1/members`.
pub(super) async fn order_member(
    State(node): State<Shared>,
    forwarded: Forwarded,
    _: Query<Nothing>,
    Json(order): Json<OrderMember>,
) -> Served<MemberOrdered> {
    carry_out(node, forwarded, order).await
}

/// What is known of an order that is tried more than once.
#[derive(Debug, Default)]
struct Attempts {
    /// Whether one of them may have begun the change, which goes on by itself then.
    may_be: bool,
}

impl Attempts {
    /// Notes how one has ended. Answers whether the order is worth giving again.
    fn note(&mut self, problem: &Problem) -> bool {
        self.may_be |= problem.outcome != Outcome::NotCommitted;
        matches!(problem.code, ErrorCode::NoQuorum | ErrorCode::CommitUnknownResult)
    }

    /// What is told in the end: that an order was not carried out, only if none of the attempts was.
    fn told(&self, failure: Failure) -> Failure {
        if self.may_be { unknown_outcome(failure) } else { failure }
    }
}

/// Has the leader carry an order out. Where that one leads no more, because it was itself taken out or for
/// any other reason, the next one is asked: an order may be repeated.
async fn carry_out(
    node: Shared,
    Forwarded(forwarded): Forwarded,
    order: OrderMember,
) -> Result<(HeaderMap, Json<MemberOrdered>), Failure> {
    let deadline = Instant::now() + MEMBERS_LIMIT;
    let mut attempts = Attempts::default();
    loop {
        let tried = match node.consensus.route(forwarded) {
            Ok(Route::Local(group)) => {
                let made = Arc::clone(&node.member_requests).execute(group, order.clone());
                // Where it is ended half-way, nobody knows how far it has come.
                let made = node.env.run_to_completion("order", async { Ok(made.await) }).await;
                let made = made.map_err(unknown_outcome).and_then(|made| made);
                made.map(|answer| served(node.env.context.service(), answer))
            }
            Ok(Route::Remote(leader)) => {
                let (peers, limit) = (node.env.context.peers(), MEMBERS_FORWARD_LIMIT);
                let answer = peers.call(&leader.target, &ORDER_MEMBER, &order, None, limit).await;
                match answer {
                    Ok(answer) => Ok(served(&leader.service, answer)),
                    // Whether it has been heard or not, it may be said again.
                    Err(error @ CallError::Transport(_)) if Instant::now() < deadline => {
                        attempts.may_be |= !error.had_no_effect();
                        tracing::info!(%error, "the leader does not answer an order");
                        sleep(MEMBERS_POLL).await;
                        continue;
                    }
                    Err(error) => Err(error.into()),
                }
            }
            Err(failure) => Err(failure),
        };
        match tried {
            Err(Failure(problem))
                if attempts.note(&problem)
                    && !forwarded
                    // Where there is no group, nobody knows when there is one.
                    && node.consensus.active().is_some()
                    && Instant::now() < deadline => {}
            answer => return answer.map_err(|failure| attempts.told(failure)),
        }
        sleep(MEMBERS_POLL).await;
    }
}

/// `POST /v1/joining`.
pub(super) async fn join(
    State(node): State<Shared>,
    Forwarded(forwarded): Forwarded,
    Json(request): Json<JoinRequest>,
) -> Served<Nothing> {
    match node.consensus.route(forwarded)? {
        Route::Local(group) => {
            if group.id != request.group {
                let detail = format!("the group is {}, not {}", group.id, request.group);
                return Err(Failure::new(ErrorCode::WrongGroup, detail));
            }
            let admission = admit(Arc::clone(&node.membership), group, request);
            node.env.run_to_completion("join", admission).await?;
            Ok(served(node.env.context.service(), Nothing {}))
        }
        Route::Remote(leader) => {
            let answer = node.consensus.forward(&leader, &JOIN, &request).await?;
            Ok(served(&leader.service, answer))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What is told after these attempts, and whether each was worth another one.
    fn told(codes: &[ErrorCode]) -> (Vec<bool>, ErrorCode) {
        let mut attempts = Attempts::default();
        let failures = codes.iter().map(|code| Failure::new(*code, "why"));
        let (again, last): (Vec<bool>, Vec<Failure>) =
            failures.map(|failure| (attempts.note(&failure.0), failure)).unzip();
        let last = last.into_iter().last().expect("one");
        (again, attempts.told(last).0.code)
    }

    #[test]
    fn an_order_that_may_have_begun_is_never_said_to_have_had_no_effect() {
        use ErrorCode::{CommitUnknownResult, DeadlineExceeded, NoQuorum, Unsatisfiable};
        assert_eq!(told(&[NoQuorum, NoQuorum]), (vec![true, true], NoQuorum));
        assert_eq!(told(&[NoQuorum, Unsatisfiable]), (vec![true, false], Unsatisfiable));
        for last in [NoQuorum, Unsatisfiable, CommitUnknownResult] {
            assert_eq!(told(&[CommitUnknownResult, last]).1, CommitUnknownResult, "{last:?}");
        }
        assert_eq!(told(&[DeadlineExceeded]), (vec![false], DeadlineExceeded));
    }
}
