use std::cell::RefCell;

use plinth_types::Tag;

use self::Log::{Confirms, Fails, IsLocked};
use super::*;
use crate::samples::log_failure;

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
