//! Sends a read to the best replica, and to the next ones if it is late or fails.

use std::future::ready;
use std::pin::pin;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use plinth_api::{CallError, ErrorCode, Problem, Target};
use plinth_types::Pid;
use tokio::time::{Instant, sleep, timeout};

use super::health::{ReadOutcome, SentRead};
use super::table::{ReadSize, Table};

/// Returns true if an error shows that a replica is unreachable, behind or overloaded. Other errors concern the request.
pub(super) fn is_replicas_fault(error: &CallError) -> bool {
    use ErrorCode::{DeadlineExceeded, FutureVersion, NotReady, Overloaded};
    matches!(error, CallError::Transport(_))
        || matches!(error.code(), Some(DeadlineExceeded | FutureVersion | NotReady | Overloaded))
}

/// A read at one replica. It counts as in flight until it is dropped, which records its outcome.
struct ReadInFlight<'a> {
    table: &'a Table,
    replica: &'a Pid,
    read: Option<SentRead>,
    /// The time after which the next replica should be asked as well.
    hedge_delay: Duration,
    /// True if the replica has refused the read for a reason that does not reflect on its health.
    is_excused: bool,
    outcome: ReadOutcome,
}

impl<'a> ReadInFlight<'a> {
    fn begin(
        table: &'a Table,
        replica: &'a Pid,
        next: Option<&Pid>,
        size: ReadSize,
    ) -> ReadInFlight<'a> {
        let (read, hedge_delay) = table.begin_read(replica, next, size);
        let outcome = ReadOutcome::Inconclusive;
        ReadInFlight { table, replica, read, hedge_delay, is_excused: false, outcome }
    }

    fn end(mut self, outcome: ReadOutcome) {
        if !self.is_excused {
            self.outcome = outcome;
        }
    }
}

impl Drop for ReadInFlight<'_> {
    fn drop(&mut self) {
        if let Some(read) = self.read {
            let (outcome, now) = (self.outcome, Instant::now());
            self.table.update(self.replica, |it| it.health.end_read(read, outcome, now));
        }
    }
}

/// Returns the first successful response of the replicas in `ranked`, or else the errors of all of them.
///
/// `superseded` completes once the read's epoch is over. If a replica has refused by then, the others are no longer awaited:
/// the recovery has probably made the version too old, and a silent replica would take the whole time limit to say so.
pub(super) async fn race<T: Send, F: Future<Output = Result<T, CallError>> + Send>(
    table: &Table,
    ranked: &[&Pid],
    size: ReadSize,
    superseded: impl Future<Output = ()>,
    ask: impl Fn(Target) -> F,
) -> Result<T, Vec<CallError>> {
    let Some(first) = ranked.first().copied() else { return Err(Vec::new()) };

    // Nearly always the first replica responds in time, and nothing needs to be boxed.
    let read = ReadInFlight::begin(table, first, ranked.get(1).copied(), size);
    let mut call = pin!(ask(Target::from(first)));
    let call = match timeout(read.hedge_delay, call.as_mut()).await {
        Ok(Ok(response)) => {
            read.end(ReadOutcome::Served);
            return Ok(response);
        }
        Ok(Err(error)) => numbered(0, ready(Err(error))),
        Err(_) => numbered(0, call),
    };

    let (mut reads, mut calls) = (vec![read], FuturesUnordered::from_iter([call]));
    let (mut errors, mut pause) = (Vec::new(), Duration::ZERO);
    let mut superseded = pin!(superseded);
    loop {
        // A late read stays in flight, because a large one takes equally long at every replica.
        let is_due = async move {
            if !pause.is_zero() {
                sleep(pause).await;
            }
        };
        let has_failed = tokio::select! {
            biased;
            response = calls.next() => match response {
                Some((winner, Ok(response))) => {
                    settle(reads, winner);
                    return Ok(response);
                }
                Some((index, Err(error))) => {
                    reads[index].is_excused = !is_replicas_fault(&error);
                    errors.push(error);
                    true
                }
                None => return Err(errors),
            },
            () = is_due, if reads.len() < ranked.len() => false,
            () = &mut superseded, if reads.len() == ranked.len() && !errors.is_empty() => {
                errors.push(Problem::new(ErrorCode::StaleEpoch, "the epoch is over").into());
                return Err(errors);
            }
        };

        // Replacing a failed read duplicates no work, so only a hedge needs the budget.
        let index = reads.len();
        if let Some(next) = ranked.get(index).copied()
            && (has_failed || table.grant_hedge(ranked[index - 1], next))
        {
            reads.push(ReadInFlight::begin(table, next, ranked.get(index + 1).copied(), size));
            calls.push(numbered(index, ask(Target::from(next))));
        }
        pause = reads[reads.len() - 1].hedge_delay;
    }
}

fn numbered<'a, T: 'a>(
    index: usize,
    call: impl Future<Output = T> + Send + 'a,
) -> BoxFuture<'a, (usize, T)> {
    async move { (index, call.await) }.boxed()
}

/// Records the outcomes of one read's requests. A failure counts only here, once another replica has done better: if all
/// fail, the cause may be this client or a deadline that was too short.
fn settle(reads: Vec<ReadInFlight<'_>>, winner: usize) {
    for (index, read) in reads.into_iter().enumerate().take(winner + 1) {
        read.end(if index == winner { ReadOutcome::Served } else { ReadOutcome::Overtaken });
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;
    use std::sync::atomic::{AtomicU32, Ordering};

    use futures::future::join_all;

    use super::*;
    use crate::replicas::table::Preference;
    use crate::replicas::table::tests::{TAG, team_at};

    const FROZEN: u64 = 60_000;

    /// Reads from replicas that take these times in milliseconds. Returns the time of the read, and counts its requests.
    async fn read(table: &Table, team: &[Pid; 3], times: [u64; 3], requests: &AtomicU32) -> u128 {
        let (mut ranked, began) = (team.each_ref(), Instant::now());
        table.rank(&mut ranked, TAG, Preference::Fastest, Some(ReadSize::Small));
        let ask = |target: Target| {
            requests.fetch_add(1, Ordering::Relaxed);
            let time = times[target.address.parse::<usize>().unwrap()];
            sleep(Duration::from_millis(time)).map(Ok)
        };
        race(table, &ranked, ReadSize::Small, pending(), ask).await.unwrap();
        began.elapsed().as_millis()
    }

    #[tokio::test(start_paused = true)]
    async fn a_frozen_replica_delays_only_the_reads_that_it_already_has() {
        let ((table, team, _to_probe), requests) = (team_at([1, 2, 3]), AtomicU32::new(0));
        let read = || read(&table, &team, [FROZEN, 2, 3], &requests);

        // These are far more reads than the budget has hedges.
        let times = join_all((0..500).map(|_| read())).await;
        assert!(times.iter().all(|time| *time <= 25), "{times:?}");

        requests.store(0, Ordering::Relaxed);
        assert!(read().await <= 3);
        assert_eq!(requests.load(Ordering::Relaxed), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn hedges_add_little_to_the_load_of_an_overloaded_team() {
        let ((table, team, _to_probe), requests) = (team_at([1, 2, 3]), AtomicU32::new(0));
        let reader = |_| async {
            for _ in 0..10 {
                read(&table, &team, [1_000; 3], &requests).await;
            }
        };
        join_all((0..100).map(reader)).await;

        let requests = requests.load(Ordering::Relaxed);
        assert!((1_001..=1_110).contains(&requests), "{requests} requests for 1,000 reads");
        for pid in &team {
            let is_well = table.update(pid, |it| it.health.is_idle() && !it.health.is_suspect());
            assert_eq!(is_well, Some(true));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_large_read_is_not_repeated_for_being_slower_than_small_ones() {
        for (size, expected) in [(ReadSize::Large, 1), (ReadSize::Small, 3)] {
            let ((table, team, _to_probe), requests) = (team_at([1, 2, 3]), AtomicU32::new(0));
            let ask = |_: Target| {
                requests.fetch_add(1, Ordering::Relaxed);
                sleep(Duration::from_millis(60)).map(Ok)
            };
            race(&table, &team.each_ref(), size, pending(), ask).await.unwrap();
            assert_eq!(requests.load(Ordering::Relaxed), expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_recovery_ends_the_wait_for_a_frozen_replica_only_if_another_has_refused() {
        for (is_refused, expected_ms) in [(true, 500), (false, 900)] {
            let ((table, team, _to_probe), began) = (team_at([1, 2, 3]), Instant::now());
            let ask = |target: Target| async move {
                if target.address == "2" {
                    sleep(Duration::from_millis(FROZEN)).await;
                } else if is_refused {
                    return Err(Problem::new(ErrorCode::TransactionTooOld, "refused").into());
                }
                sleep(Duration::from_millis(900)).await;
                Ok(())
            };
            let superseded = sleep(Duration::from_millis(500));
            let result = race(&table, &team.each_ref(), ReadSize::Small, superseded, ask).await;

            let last_error = result.err().and_then(|errors| errors.last()?.code());
            assert_eq!(last_error, is_refused.then_some(ErrorCode::StaleEpoch));
            assert_eq!(began.elapsed(), Duration::from_millis(expected_ms));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_refusal_moves_on_at_once_and_counts_only_if_it_is_the_replicas_own() {
        use ErrorCode::{FutureVersion, TransactionTooOld};
        for (code, refusing, is_suspect) in
            [(FutureVersion, 2, true), (TransactionTooOld, 2, false), (FutureVersion, 3, false)]
        {
            let ((table, team, _to_probe), began) = (team_at([1, 2, 3]), Instant::now());
            let ask = |target: Target| {
                let refuses = target.address.parse::<usize>().unwrap() < refusing;
                ready(if refuses { Err(Problem::new(code, "refused").into()) } else { Ok(()) })
            };
            let result = race(&table, &team.each_ref(), ReadSize::Small, pending(), ask).await;

            assert_eq!(result.err().map(|errors| errors.len()), (refusing == 3).then_some(3));
            assert_eq!(began.elapsed(), Duration::ZERO);
            assert_eq!(table.update(&team[0], |it| it.health.is_suspect()), Some(is_suspect));
        }
    }
}
