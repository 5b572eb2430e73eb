//! Delays the writers of keys that a starving transaction has reserved.
//!
//! Commits and reservations are numbered as they arrive, and wait only for lower numbers:
//!
//! | arrival | waits for |
//! |---|---|
//! | a commit | the reservations of keys that it writes, unless it owns a reservation |
//! | a reservation | delayed or large commits that write its keys, and all other commits in flight |
//! | | reservations whose owners may write its keys, or whose keys its owner may write |
//!
//! A read version that is requested after the grant therefore shows the keys as the owner's commit will find them.
//!
//! This happens before a commit reaches the machine, where it looks like a slow network. The resolvers still judge every
//! commit, so a reservation that is lost, late or expired costs only a retry.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use plinth_api::ErrorCode;
use plinth_api::contention::{RESERVED_RANGES, ReserveRequest, reservation_id};
use plinth_service::Failure;
use plinth_types::{KeyRange, RangeSet};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::pacing::Pacer;
use crate::removals::span;
use crate::transaction::Transaction;

/// How long a reservation may wait, and how long it lasts once granted. No commit waits more than twice as long.
const LIFETIME: Duration = Duration::from_secs(1);
/// The maximum number of reservations. Each commit is checked against all of them.
const MAX_RESERVATIONS: usize = 128;
/// The maximum number of paced reservations, which leaves room for those of writers.
const MAX_PACED: usize = MAX_RESERVATIONS / 2;
/// The maximum size of the delayed commits. Further ones proceed at once, so that the machine's limits apply to them.
const MAX_DELAYED_BYTES: usize = 16 << 20;
/// A commit with more write ranges is checked by their span.
const EXACT_WRITES: usize = 512;

#[derive(Default)]
pub(crate) struct Reservations {
    queue: Mutex<Queue>,
    reservation_ended: Notify,
    commit_answered: Notify,
}

#[derive(Default)]
struct Queue {
    last_number: u64,
    reservations: BTreeMap<u64, Reservation>,
    /// The unanswered small commits that did not have to wait.
    undelayed: BTreeSet<u64>,
    /// The other unanswered commits, with their write ranges and size.
    delayed: BTreeMap<u64, (Vec<KeyRange>, usize)>,
    delayed_bytes: usize,
    pacer: Pacer,
}

struct Reservation {
    id: u64,
    keys: RangeSet,
    /// The keys that the owner may write.
    writes: RangeSet,
    is_paced: bool,
    expires: Instant,
}

/// Counts a commit as in flight until it is dropped.
pub(crate) struct InFlight<'a> {
    reservations: &'a Reservations,
    number: u64,
}

impl Reservations {
    fn lock(&self) -> MutexGuard<'_, Queue> {
        let mut queue = self.queue.lock();
        if !queue.reservations.is_empty() {
            let now = Instant::now();
            queue.end_reservations(now, |reservation| reservation.expires <= now);
        }
        queue
    }

    /// Waits until a commit may proceed. Keep the result until the commit is answered.
    pub(crate) async fn admit(&self, transaction: &Transaction) -> InFlight<'_> {
        let (number, blockers) = self.lock().add_commit(transaction);
        let in_flight = InFlight { reservations: self, number };
        for blocker in blockers {
            Box::pin(self.until_ended(blocker)).await;
        }
        in_flight
    }

    /// Returns true if a transaction writes a key that is reserved at present.
    pub(crate) fn covers(&self, transaction: &Transaction) -> bool {
        !self.lock().conflicting_reservations(&[], &transaction.writes).is_empty()
    }

    async fn until_ended(&self, reservation: u64) {
        loop {
            let ended = self.reservation_ended.notified();
            let Some(expires) = self.lock().reservations.get(&reservation).map(|it| it.expires)
            else {
                return;
            };
            let _ = timeout_at(expires, ended).await;
        }
    }

    /// Returns once no other commit of the keys is in flight.
    pub(crate) async fn reserve(&self, request: &ReserveRequest) -> Result<(), Failure> {
        let arrived = Instant::now();
        let deadline = arrived + LIFETIME;
        let (number, mut blockers) = loop {
            let next_round = {
                let (mut queue, now) = (self.lock(), Instant::now());
                match queue.pacer.wait_until(arrived, now).filter(|_| request.is_paced) {
                    _ if now >= deadline => return Err(not_free()),
                    Some(next_round) => next_round,
                    None => break queue.add_reservation(request, now, deadline)?,
                }
            };
            sleep_until(next_round.min(deadline)).await;
        };

        let wait = async {
            while let Some(reservation) = blockers.reservations.pop() {
                self.until_ended(reservation).await;
            }
            loop {
                let ended = self.commit_answered.notified();
                if self.lock().are_answered(number, &mut blockers.commits) {
                    return;
                }
                ended.await;
            }
        };
        // At the deadline the reservation has expired, which the lookup below finds.
        let _ = timeout_at(deadline, wait).await;

        let mut queue = self.lock();
        let reservation = queue.reservations.get_mut(&number).ok_or_else(not_free)?;
        reservation.expires = Instant::now() + LIFETIME;
        Ok(())
    }

    pub(crate) fn release(&self, id: u64) {
        self.lock().end_reservations(Instant::now(), |reservation| reservation.id == id);
        self.reservation_ended.notify_waiters();
    }
}

fn not_free() -> Failure {
    Failure::new(ErrorCode::Overloaded, "the keys did not become free in time")
}

/// The numbers of the reservations and delayed commits that overlap a new reservation.
struct Blockers {
    reservations: Vec<u64>,
    commits: Vec<u64>,
}

impl Queue {
    /// Returns the commit's number, and those of the reservations that it must wait for.
    fn add_commit(&mut self, transaction: &Transaction) -> (u64, Vec<u64>) {
        self.last_number += 1;
        let number = self.last_number;

        if self.may_delay(transaction) {
            let writes = transaction.writes.iter().filter(|range| !range.from.is_system());
            let writes: Vec<KeyRange> = if writes.clone().count() <= EXACT_WRITES {
                writes.cloned().collect()
            } else {
                span(writes).into_iter().collect()
            };
            let blockers = self.conflicting_reservations(&[], &writes);
            if !blockers.is_empty() {
                self.delayed.insert(number, (writes, transaction.bytes));
                self.delayed_bytes += transaction.bytes;
                return (number, blockers);
            }
        }

        // The throttle may hold a large commit for a second, so only reservations of its keys wait for it.
        if transaction.is_small() {
            self.undelayed.insert(number);
        } else {
            let keys = span(transaction.writes.iter().filter(|range| !range.from.is_system()));
            self.delayed.insert(number, (keys.into_iter().collect(), 0));
        }
        (number, Vec::new())
    }

    fn may_delay(&self, transaction: &Transaction) -> bool {
        // An owner must not wait for later reservations, because they wait for it.
        let mut claims = transaction.reads.iter().filter_map(|range| reservation_id(&range.from));
        !self.reservations.is_empty()
            && !transaction.system
            && self.delayed_bytes + transaction.bytes <= MAX_DELAYED_BYTES
            && !claims.any(|id| self.reservations.values().any(|it| it.id == id))
    }

    fn add_reservation(
        &mut self,
        request: &ReserveRequest,
        now: Instant,
        expires: Instant,
    ) -> Result<(u64, Blockers), Failure> {
        let &ReserveRequest { id, ref ranges, ref writes, is_paced } = request;
        for (name, list) in [("ranges", ranges), ("writes", writes)] {
            if list.len() > RESERVED_RANGES || list.iter().any(KeyRange::is_empty) {
                let detail =
                    format!("{name} must have at most {RESERVED_RANGES} items, none empty");
                return Err(Failure::new(ErrorCode::InvalidRequest, detail));
            }
        }
        let count = self.reservations.len();
        if count >= MAX_RESERVATIONS || (is_paced && self.pacer.members() >= MAX_PACED) {
            let detail = format!("there are {count} reservations already");
            return Err(Failure::new(ErrorCode::Overloaded, detail));
        }

        let keys: RangeSet = ranges.iter().collect();
        let commits = self.delayed.iter().filter(|(_, (writes, _))| overlaps(&keys, writes));
        let commits = commits.map(|(number, _)| *number).collect();
        let blockers =
            Blockers { reservations: self.conflicting_reservations(ranges, writes), commits };

        if is_paced {
            self.pacer.join(now);
        }
        self.last_number += 1;
        let reservation =
            Reservation { id, keys, writes: writes.iter().collect(), is_paced, expires };
        self.reservations.insert(self.last_number, reservation);
        Ok((self.last_number, blockers))
    }

    fn end_reservations(&mut self, now: Instant, has_ended: impl Fn(&Reservation) -> bool) {
        for (_, ended) in self.reservations.extract_if(.., |_, it| has_ended(it)) {
            if ended.is_paced {
                self.pacer.leave(now.min(ended.expires));
            }
        }
    }

    /// Returns the reservations whose owners may write `reads`, or read `writes`.
    fn conflicting_reservations(&self, reads: &[KeyRange], writes: &[KeyRange]) -> Vec<u64> {
        let conflicts =
            |it: &Reservation| overlaps(&it.writes, reads) || overlaps(&it.keys, writes);
        self.reservations
            .iter()
            .filter(|(_, it)| conflicts(it))
            .map(|(number, _)| *number)
            .collect()
    }

    /// Returns true once the `delayed` commits, and all undelayed ones below `number`, are answered.
    fn are_answered(&self, number: u64, delayed: &mut Vec<u64>) -> bool {
        while delayed.pop_if(|last| !self.delayed.contains_key(&*last)).is_some() {}
        delayed.is_empty() && self.undelayed.first().is_none_or(|first| *first > number)
    }
}

fn overlaps(keys: &RangeSet, ranges: &[KeyRange]) -> bool {
    ranges.iter().any(|range| keys.within(range).next().is_some())
}

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        let mut queue = self.reservations.queue.lock();
        queue.undelayed.remove(&self.number);
        if let Some((_, bytes)) = queue.delayed.remove(&self.number) {
            queue.delayed_bytes -= bytes;
        }
        if !queue.reservations.is_empty() {
            self.reservations.commit_answered.notify_waiters();
        }
    }
}
