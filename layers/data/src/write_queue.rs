//! Keeps the excess of writes waiting in the gateway, and refuses it under overload (ADR 39).
//!
//! A write that waits here has cost the cluster nothing, delays nobody else's commit, and is dropped for free when its
//! deadline passes or its client leaves. A refusal here certainly has not committed.
//!
//! | module | decides |
//! |---|---|
//! | `window` | how much work may be in flight |
//! | `balance` | whether light users need short commits |
//! | `lane` | whose write is next |
//! | `trend` | whether a queue is overloaded |
//!
//! Small and large writes wait in two *lanes*, which get equal shares of the work. So do the tenants within a lane, and the
//! connections of a tenant. Only those with long backlogs are refused. Reads, leases and locks do not come here at all.

mod balance;
mod lane;
#[cfg(test)]
mod tests;
mod trend;
mod window;

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use plinth_access::tenant::{Tenant, TenantId};
use plinth_api::ErrorCode;
use plinth_client::timeline::{self, Stage};
use plinth_service::Failure;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

use self::balance::Balance;
use self::lane::{Lane, Line as _, Ticket};
use self::trend::Trend;
use self::window::{BASE_WORK, Load, SMALL_WORK, Window};

/// An overloaded lane refuses a write that would wait longer than this, or than a third of its client's timeout.
const LONGEST_WAIT: Duration = Duration::from_millis(1_500);
/// An overloaded lane also refuses the writes that it has already taken, if they would wait longer than this.
const LONGEST_BACKLOG: Duration = Duration::from_millis(2_250);
/// The delay of a large write's refusal. Receiving one is expensive, so its client must not repeat it at once.
const LARGE_REFUSAL_PAUSE: Duration = Duration::from_secs(1);
/// A write that has spent this long in [`Stage::Recovery`] has met one. Every retry passes through that stage briefly.
const RECOVERY_TIME: Duration = Duration::from_millis(20);

/// The indexes of the lanes.
const QUICK: usize = 0;
const BULK: usize = 1;

/// The facts about a write that decide its admission.
#[derive(Clone, Copy, Debug)]
pub struct PendingWrite {
    /// The size of its keys and values.
    pub bytes: usize,
    /// The client's end of the connection.
    pub connection: Option<SocketAddr>,
    /// How long the client waits, if it has said so.
    pub timeout: Option<Duration>,
}

pub(crate) struct WriteQueue {
    scheduler: Mutex<Scheduler>,
    /// The longest time in a lane.
    deadline: Duration,
}

struct Scheduler {
    window: Window,
    balance: Balance,
    lanes: [Lane; 2],
    /// The quick lane's served work minus the other's, since both have had writes waiting.
    quick_lead: i64,
    last_ticket: u64,
    last_commit: Option<Instant>,
}

/// The immediate decision about a write.
enum Arrival {
    Admitted(Load),
    Waiting { lane: usize, ticket: Ticket, admission: oneshot::Receiver<Load> },
    Refused,
}

impl WriteQueue {
    pub(crate) fn new(deadline: Duration) -> WriteQueue {
        let scheduler = Scheduler {
            window: Window::new(),
            balance: Balance::new(Instant::now()),
            lanes: [QUICK, BULK].map(|_| Lane::new(Instant::now())),
            quick_lead: 0,
            last_ticket: 0,
            last_commit: None,
        };
        WriteQueue { scheduler: Mutex::new(scheduler), deadline }
    }

    fn scheduler(&self) -> MutexGuard<'_, Scheduler> {
        self.scheduler.lock()
    }

    /// Waits until a write may begin. Run the write in the same timeline, and [finish](WriteSlot::finish) the slot
    /// afterwards.
    ///
    /// # Errors
    /// `overloaded`, or `not_ready` if no write has committed throughout the wait.
    pub(super) async fn enter(
        &self,
        tenant: &Tenant,
        write: PendingWrite,
    ) -> Result<WriteSlot<'_>, Failure> {
        let work = BASE_WORK + write.bytes as u64;
        let arrival = self.scheduler().arrive(Instant::now(), tenant, work, write);

        // The rare cases are boxed, because every write moves this future.
        let began_with = match arrival {
            Arrival::Admitted(load) => load,
            Arrival::Waiting { lane, ticket, admission } => {
                // A write that begins just before its client gives up would be wasted.
                let limit = write.timeout.map_or(self.deadline, |it| self.deadline.min(it / 5 * 4));
                let place = Place { queue: self, lane, ticket, admission };
                let _waiting = tenant.begin_wait();
                Box::pin(place.wait(limit)).await.inspect_err(|_| tenant.count_refusal())?
            }
            Arrival::Refused => {
                tenant.count_refusal();
                if work > SMALL_WORK {
                    let _stage = timeline::enter(Stage::Throttled);
                    let pause = LARGE_REFUSAL_PAUSE.min(longest_wait(write));
                    Box::pin(sleep(pause)).await;
                }
                return Err(overloaded());
            }
        };
        let earlier_delay = delays().0;
        Ok(WriteSlot {
            queue: self,
            work,
            began_with,
            earlier_delay,
            has_ended: AtomicBool::new(false),
        })
    }
}

impl Scheduler {
    fn arrive(&mut self, now: Instant, tenant: &Tenant, work: u64, write: PendingWrite) -> Arrival {
        if tenant.is_user() {
            self.balance.count(now, tenant.id(), work);
        }
        self.window.set_light_users(self.balance.has_light_users(now));

        self.window.forget_overload(now);
        if self.lanes.iter().all(Lane::is_empty) && self.window.has_room(work) {
            return Arrival::Admitted(self.window.begin(work));
        }

        self.last_ticket += 1;
        let connection = write.connection.map_or(TenantId::NONE, |it| Tenant::connection(it).id());
        let ticket = Ticket { number: self.last_ticket, tenant: tenant.id(), connection, work };

        let index = if work <= SMALL_WORK { QUICK } else { BULK };
        let lane = &mut self.lanes[index];
        if lane.is_empty() {
            lane.trend = Trend::new(now, self.window.work_in_flight());
        }
        lane.trend.flow.arrived += work;
        if lane.trend.exceeds(lane.writes.work_ahead(ticket), longest_wait(write)) {
            return Arrival::Refused;
        }

        let (admit, admission) = oneshot::channel();
        lane.writes.push(ticket, admit);

        self.admit_waiters();
        Arrival::Waiting { lane: index, ticket, admission }
    }

    /// Admits waiting writes while the window has room.
    fn admit_waiters(&mut self) {
        while let Some(lane) = self.next_lane()
            && let Some((Ticket { work, .. }, admit)) = self.lanes[lane].writes.pop()
        {
            self.lanes[lane].trend.flow.served += work;
            self.quick_lead += if lane == QUICK { work as i64 } else { -(work as i64) };

            // A waiter leaves its lane before it drops the receiver.
            let sent = admit.send(self.window.begin(work));
            debug_assert!(sent.is_ok(), "a write has left without giving up its place");
        }
    }

    /// Returns the lane of the next write that may begin.
    fn next_lane(&mut self) -> Option<usize> {
        if self.lanes.iter().any(Lane::is_empty) {
            self.quick_lead = 0;
        }

        let order = if self.quick_lead <= 0 { [QUICK, BULK] } else { [BULK, QUICK] };
        order.into_iter().find(|lane| {
            self.lanes[*lane].writes.first().is_some_and(|next| self.window.has_room(next.work))
        })
    }

    /// Updates the trends after a commit. A lane that turns out to be overloaded refuses the writes that it would serve last.
    fn committed(&mut self, now: Instant) {
        self.last_commit = Some(now);
        for lane in &mut self.lanes {
            lane.trend.advance(now, self.window.work_in_flight());
            while let Some(ticket) = lane.writes.last()
                && lane.trend.exceeds(lane.writes.work() - ticket.work, LONGEST_BACKLOG)
            {
                drop(lane.writes.remove(ticket));
            }
        }
    }
}

/// A write's place in a lane, which it gives up when it is dropped.
struct Place<'a> {
    queue: &'a WriteQueue,
    lane: usize,
    ticket: Ticket,
    admission: oneshot::Receiver<Load>,
}

impl Place<'_> {
    async fn wait(mut self, limit: Duration) -> Result<Load, Failure> {
        let began = Instant::now();
        let _stage = timeline::enter(Stage::Throttled);
        if let Ok(decision) = timeout(limit, &mut self.admission).await {
            return decision.map_err(|_| overloaded());
        }

        if self.queue.scheduler().last_commit.is_some_and(|at| at > began) {
            return Err(overloaded());
        }
        let detail = format!(
            "the earlier writes at this gateway have not committed within {} ms",
            limit.as_millis()
        );
        Err(Failure::new(ErrorCode::NotReady, detail))
    }
}

impl Drop for Place<'_> {
    fn drop(&mut self) {
        let mut scheduler = self.queue.scheduler();
        if scheduler.lanes[self.lane].writes.remove(self.ticket).is_some() {
            scheduler.lanes[self.lane].trend.flow.abandoned += self.ticket.work;
        } else if self.admission.try_recv().is_ok() {
            // The write was admitted just as it gave up.
            scheduler.window.end(self.ticket.work);
        }
        scheduler.admit_waiters();
    }
}

/// A write's part of the window. Dropping it means that the client has abandoned the write.
pub(super) struct WriteSlot<'a> {
    queue: &'a WriteQueue,
    work: u64,
    began_with: Load,
    /// The part of the first of the [`delays`] that preceded the admission.
    earlier_delay: Duration,
    has_ended: AtomicBool,
}

impl WriteSlot<'_> {
    /// Reports that the write has run to its end, with any result. Further calls do nothing.
    pub(super) fn finish(&self) {
        self.end(true);
    }

    fn end(&self, is_finished: bool) {
        if self.has_ended.swap(true, Ordering::Relaxed) {
            return;
        }

        let (now, (delay, recovery)) = (Instant::now(), delays());
        let delay = delay.saturating_sub(self.earlier_delay);

        let mut scheduler = self.queue.scheduler();
        if recovery >= RECOVERY_TIME {
            // The lanes have grown because of the recovery, and the delay says nothing about the load.
            let in_flight = scheduler.window.work_in_flight();
            for lane in &mut scheduler.lanes {
                lane.trend = Trend::new(now, in_flight);
            }
        } else if delay.is_zero() {
            // The write has not reached its commit.
        } else if is_finished {
            scheduler.window.learn(now, self.work, self.began_with, delay);
            scheduler.committed(now);
        } else {
            scheduler.window.abandon(now, self.work, self.began_with, delay);
        }

        scheduler.window.end(self.work);
        scheduler.admit_waiters();
    }
}

impl Drop for WriteSlot<'_> {
    fn drop(&mut self) {
        self.end(false);
    }
}

/// Returns how long the current request has waited for commits, and for recoveries. Waits for contended keys do not
/// count, since a smaller window would not shorten them.
fn delays() -> (Duration, Duration) {
    let times = timeline::stage_times();
    let time = |stage: Stage| times[stage as usize].1;
    (time(Stage::Commit) + time(Stage::Throttled), time(Stage::Recovery))
}

fn longest_wait(write: PendingWrite) -> Duration {
    write.timeout.map_or(LONGEST_WAIT, |timeout| LONGEST_WAIT.min(timeout / 3))
}

fn overloaded() -> Failure {
    let detail = "writes arrive faster than the cluster commits them; write more slowly";
    Failure::new(ErrorCode::Overloaded, detail)
}
