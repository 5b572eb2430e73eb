use std::cell::RefCell;

use plinth_api::commit_proxy::LogPeer;
use plinth_types::Tag;

use self::Log::{Confirms, Fails, IsLocked};
use super::*;
use crate::samples::{EPOCH, assignment, log_failure, peer};

/// A log's response to a confirmation, and the milliseconds that it takes.
#[derive(Clone, Copy)]
enum Log {
    Confirms(u64),
    Fails(u64),
    IsLocked(u64),
}

/// A log that fails only when its call times out.
const SILENT: Log = Fails(1_000);
const THREE_LOGS: &[&[Tag]] = &[&[Tag(0)], &[Tag(0)], &[Tag(0)]];

struct Round {
    result: Result<Vec<usize>, PeerFailure>,
    asked: Vec<usize>,
    ms: u128,
}

async fn confirm(tags: &[&[Tag]], first: &[usize], logs: &[Log]) -> Round {
    let quorums = LogQuorums::new(tags.iter().copied(), true);
    let asked = RefCell::new(Vec::new());
    let ask = |log: usize| {
        asked.borrow_mut().push(log);
        let (ms, result) = match logs[log] {
            Confirms(ms) => (ms, Ok(())),
            Fails(ms) => (ms, Err(log_failure(log, false))),
            IsLocked(ms) => (ms, Err(log_failure(log, true))),
        };
        sleep(Duration::from_millis(ms)).map(move |()| result)
    };

    let started = Instant::now();
    let result = confirm_by_quorum(&quorums, Arc::from(first), logs.len(), ask).await;
    let result = result.map(|confirmed| {
        let mut confirmed = confirmed.to_vec();
        confirmed.sort_unstable();
        confirmed
    });
    Round { result, asked: asked.into_inner(), ms: started.elapsed().as_millis() }
}

#[tokio::test(start_paused = true)]
async fn the_first_round_asks_every_log_and_finds_the_fastest() {
    let round = confirm(THREE_LOGS, &[0, 1, 2], &[SILENT, Confirms(7), Confirms(5)]).await;
    assert_eq!((round.result, round.asked, round.ms), (Ok(vec![1, 2]), vec![0, 1, 2], 7));
}

#[tokio::test(start_paused = true)]
async fn no_other_log_is_asked_if_the_fastest_confirm_in_time() {
    let round = confirm(THREE_LOGS, &[0, 2], &[Confirms(1); 3]).await;
    assert_eq!((round.result, round.asked, round.ms), (Ok(vec![0, 2]), vec![0, 2], 1));
}

#[tokio::test(start_paused = true)]
async fn a_silent_log_costs_only_the_delay() {
    let round = confirm(THREE_LOGS, &[0, 2], &[Confirms(1), Confirms(1), SILENT]).await;
    assert_eq!((round.result, round.asked), (Ok(vec![0, 1]), vec![0, 2, 1]));
    assert_eq!(round.ms, CONFIRMATION_DELAY.as_millis() + 1);
}

#[tokio::test(start_paused = true)]
async fn after_a_failure_the_other_logs_are_asked_at_once() {
    let round = confirm(THREE_LOGS, &[0, 2], &[Confirms(1), Confirms(5), Fails(1)]).await;
    assert_eq!((round.result, round.asked, round.ms), (Ok(vec![0, 1]), vec![0, 2, 1], 6));
}

#[tokio::test(start_paused = true)]
async fn a_round_fails_as_soon_as_no_quorum_is_possible() {
    let round = confirm(THREE_LOGS, &[0, 1], &[Confirms(1), SILENT, Fails(1)]).await;
    assert_eq!((round.result, round.ms), (Err(log_failure(1, false)), 1_000));

    let round = confirm(THREE_LOGS, &[0, 1], &[SILENT, Fails(1), Fails(5)]).await;
    assert_eq!((round.result, round.ms), (Err(log_failure(2, false)), 6));
}

#[tokio::test(start_paused = true)]
async fn a_locked_log_fails_the_round_although_the_others_could_confirm() {
    let round = confirm(THREE_LOGS, &[0, 1, 2], &[Confirms(5), IsLocked(1), Confirms(5)]).await;
    assert_eq!((round.result, round.ms), (Err(log_failure(1, true)), 1));
}

#[tokio::test(start_paused = true)]
async fn a_quorum_of_one_tag_is_enough_but_one_log_of_each_is_not() {
    let tags: &[&[Tag]] = &[&[Tag(0)], &[Tag(0)], &[Tag(0)], &[Tag(1)], &[Tag(1)], &[Tag(1)]];
    let logs = [Confirms(1), Fails(1), Fails(1), Confirms(1), SILENT, Confirms(9)];

    let round = confirm(tags, &[0, 1, 2, 3, 4, 5], &logs).await;
    assert_eq!((round.result, round.ms), (Ok(vec![0, 3, 5]), 9));
}

/// Returns the logs that a proxy on the node of log 0 asks if its callers name these logs, or `None` for a whole quorum.
fn partial_logs(tags: &[&[Tag]], fastest: &[usize], named: &[Option<u64>]) -> Option<Vec<usize>> {
    let mut members = assignment(EPOCH);
    members.logs.clear();
    for (log, tags) in (0..).zip(tags) {
        let mut peer = peer(&format!("log-1@node-{log}"));
        peer.pid.incarnation = Incarnation(log);
        members.logs.push(LogPeer { peer, tags: tags.to_vec() });
    }

    let quorums = Arc::new(LogQuorums::new(tags.iter().copied(), true));
    let named = named.iter().map(|log| log.map(Incarnation));
    let node = &members.logs[0].peer.pid.node;
    match Confirmers::choose(&members, node, quorums, Arc::from(fastest), named) {
        Confirmers::Partial(_, near) => Some(near),
        Confirmers::Quorum(..) | Confirmers::All => None,
    }
}

#[test]
fn only_the_own_log_is_asked_if_it_forms_a_quorum_with_that_of_every_caller() {
    assert_eq!(partial_logs(THREE_LOGS, &[0, 1], &[Some(1), Some(2)]), Some(vec![0]));

    // A caller names no log, the proxy's own, or one that is not in this epoch.
    for other in [None, Some(0), Some(9)] {
        assert_eq!(partial_logs(THREE_LOGS, &[0, 1], &[Some(1), other]), None);
    }
    // The proxy's own log has been late.
    assert_eq!(partial_logs(THREE_LOGS, &[1, 2], &[Some(1)]), None);

    // Two callers' logs do not add up, because each caller hears only from its own.
    let five_logs = [THREE_LOGS[0]; 5];
    assert_eq!(partial_logs(&five_logs, &[0, 1, 2], &[Some(1), Some(2)]), None);

    let two_tags: &[&[Tag]] = &[&[Tag(0)], &[Tag(0)], &[Tag(0), Tag(1)], &[Tag(1)], &[Tag(1)]];
    assert_eq!(partial_logs(two_tags, &[0, 1], &[Some(2)]), Some(vec![0]));
    assert_eq!(partial_logs(two_tags, &[0, 1], &[Some(3)]), None);
}

#[tokio::test(start_paused = true)]
async fn a_late_own_log_is_replaced_by_a_whole_quorum() {
    let quorums = LogQuorums::new(THREE_LOGS.iter().copied(), true);
    for (own_ms, whole_quorum) in [(1, None), (1_000, Some(vec![1, 2]))] {
        let ask = |log: usize| {
            sleep(Duration::from_millis([own_ms, 3, 4][log])).map(|()| Ok::<(), PeerFailure>(()))
        };
        let confirmed = confirm_partly(&quorums, &[0], 3, ask).await.unwrap();
        assert_eq!(confirmed.map(|logs| logs.to_vec()), whole_quorum);
    }
}
