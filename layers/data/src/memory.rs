//! Bounds the memory of responses, from the read to the socket.
//!
//! A request reserves memory before it reads, and may enlarge its [`Reservation`] as it learns how large the response
//! is. The budget is a [`Pool`], which tenants share fairly, and which one growing response at a time may overdraw. No
//! response may exceed the budget, so all of them together take at most about twice that, before encoding.
//!
//! [`Outgoing::attach`] then moves the reservation into the encoded bytes, which the server drops once it has written
//! them. The server ends the response of a client that stops reading, and does so sooner if others wait for its memory.
//!
//! The reservation of a read also carries its deadline, so that the waits for memory and the reads between them end
//! within one time limit.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::Response;
use parking_lot::{Mutex, MutexGuard};
use plinth_access::tenant::Tenant;
use plinth_api::ErrorCode;
use plinth_client::timeline::Stage;
use plinth_service::{Failure, StallPolicy, Urgency};
use tokio::time::Instant;

use super::pool::{Claim, Pool};

/// A response up to this size is not counted, so that small reads never wait for large ones. The number of requests
/// bounds such responses.
pub const UNCOUNTED_BYTES: usize = 16 << 10;
/// Messages of etcd's streams up to this size need no reservation. Tens of thousands of them may stay unread.
pub const UNCOUNTED_STREAM_BYTES: usize = 1 << 10;

/// Bytes of keys and values that responses may hold at a time. A clone is the same budget.
#[derive(Clone, Debug)]
pub struct ResponseBudget {
    pool: Pool,
    /// The tenant to whom reservations are charged.
    tenant: Tenant,
    is_for_small_messages: bool,
}

impl ResponseBudget {
    /// Returns a budget of `bytes` that tenants share fairly.
    pub fn new(bytes: usize) -> ResponseBudget {
        ResponseBudget {
            pool: Pool::of_memory(bytes),
            tenant: Tenant::NONE,
            is_for_small_messages: false,
        }
    }

    /// Returns a budget for the streamed messages that other budgets do not count. A [pausable](Outgoing::pausable) stream
    /// may keep this memory until another needs it.
    pub fn for_small_messages(bytes: usize) -> ResponseBudget {
        ResponseBudget { is_for_small_messages: true, ..ResponseBudget::new(bytes) }
    }

    /// Returns the same budget, with its reservations charged to `tenant`.
    pub fn of(&self, tenant: &Tenant) -> ResponseBudget {
        ResponseBudget { pool: self.pool.clone(), tenant: tenant.clone(), ..*self }
    }

    /// Returns the size of the largest reservation.
    pub fn limit(&self) -> usize {
        self.pool.limit()
    }

    /// Reserves `bytes`, which may be 0. This and each later growth wait for at most `within`.
    ///
    /// # Errors
    /// As [`Reservation::grow_to`].
    pub async fn take(&self, bytes: usize, within: Duration) -> Result<Reservation, Failure> {
        let mut reservation = self.empty(within);
        reservation.grow_to(bytes).await?;
        Ok(reservation)
    }

    /// Returns a reservation without memory, whose growth waits for at most `within`.
    pub(super) fn empty(&self, within: Duration) -> Reservation {
        self.empty_for(&self.tenant, within)
    }

    /// As [`ResponseBudget::empty`], for any tenant.
    pub(super) fn empty_for(&self, tenant: &Tenant, within: Duration) -> Reservation {
        let is_for_small_messages = self.is_for_small_messages;
        Reservation {
            claim: self.pool.claim(tenant),
            is_for_small_messages,
            within,
            deadline: None,
        }
    }
}

/// A part of the budget, to be kept until the response is sent.
#[derive(Debug)]
pub struct Reservation {
    claim: Claim,
    is_for_small_messages: bool,
    within: Duration,
    /// Without one, each step has `within`. That suits writes, because a commit that is cut short has an unknown
    /// outcome, and etcd's calls, which only their clients limit.
    deadline: Option<Instant>,
}

impl Reservation {
    /// Returns true if no memory is reserved.
    pub fn is_empty(&self) -> bool {
        self.claim.amount() == 0
    }

    /// Returns the party to which the memory is charged.
    pub fn tenant(&self) -> &Tenant {
        self.claim.tenant()
    }

    fn uncounted(&self) -> usize {
        if self.is_for_small_messages { UNCOUNTED_STREAM_BYTES } else { UNCOUNTED_BYTES }
    }

    /// Returns true if a response of `bytes` needs no further memory.
    fn covers(&self, bytes: usize) -> bool {
        bytes <= self.claim.amount().max(self.uncounted())
    }

    /// Returns true if responses hold more than a quarter of its budget.
    pub fn is_scarce(&self) -> bool {
        self.claim.pool().used() > self.limit() / 4
    }

    /// Returns the size to which it can grow.
    pub(super) fn limit(&self) -> usize {
        self.claim.pool().limit()
    }

    /// Makes all steps from now on share one time limit.
    pub(crate) fn start_deadline(&mut self) {
        self.deadline = Some(Instant::now() + self.within);
    }

    /// Returns the time limit of the next step.
    pub fn time_left(&self) -> Duration {
        self.deadline.map_or(self.within, |end| end.saturating_duration_since(Instant::now()))
    }

    /// Waits until the reservation covers a response of `bytes` in all. Call it before each read, with the size so far
    /// plus the most that the read can add. After an error or a cancellation the reservation is unchanged.
    ///
    /// # Errors
    /// `limit_exceeded` if `bytes` is more than the whole budget, and `overloaded` if the wait times out.
    pub async fn grow_to(&mut self, bytes: usize) -> Result<(), Failure> {
        if self.covers(bytes) {
            return Ok(());
        }
        let limit = self.limit();
        if bytes > limit {
            return Err(too_large(bytes, limit));
        }

        // Under sustained overload every request waits for as long as it may. If that were until its deadline, none would
        // have time for its read.
        let wait = if self.deadline.is_some() { self.time_left() / 2 } else { self.within };
        if self.claim.grow_to(bytes, wait, Stage::Memory).await {
            Ok(())
        } else {
            Err(overloaded(limit))
        }
    }

    /// Grows an empty reservation to `bytes` if at least half of the budget stays free. Never waits.
    pub(crate) fn grow_if_idle(&mut self, bytes: usize) -> bool {
        self.claim.grow_if_idle(bytes)
    }

    /// Moves the memory into a new reservation, and leaves this one empty for the next message of a stream.
    pub fn take(&mut self) -> Reservation {
        let empty = Reservation { claim: self.claim.pool().claim(self.tenant()), ..*self };
        std::mem::replace(self, empty)
    }

    /// Covers exactly the `bytes` of a message. They are allocated already, so waiting would save nothing. If they
    /// exceed the budget, later requests wait instead.
    pub fn settle(&mut self, bytes: usize) {
        self.shrink_to(bytes);
        if !self.covers(bytes) {
            self.claim.force_to(bytes);
        }
    }

    /// Gives back what a response of `bytes` does not need.
    pub fn shrink_to(&mut self, bytes: usize) {
        let kept = if bytes <= self.uncounted() { 0 } else { bytes };
        self.claim.shrink_to(kept);
    }
}

/// The encoded messages of one response that hold memory and have not been written yet.
pub struct Outgoing {
    /// The budget of each such message, and whether that is for small messages.
    budgets: Mutex<Vec<(Pool, bool)>>,
    pauses: Pauses,
}

/// When a response may stay unread indefinitely, provided that no other waits for its memory.
enum Pauses {
    Never,
    WhileSmall,
    Always { _permit: Option<Claim> },
}

impl Outgoing {
    /// Returns the state of a response that holds no memory yet.
    pub fn new() -> Arc<Outgoing> {
        Arc::new(Outgoing { budgets: Mutex::default(), pauses: Pauses::Never })
    }

    /// As [`Outgoing::new`], for a stream that may stay unread for as long as it holds only small messages.
    pub fn pausable() -> Arc<Outgoing> {
        Arc::new(Outgoing { budgets: Mutex::default(), pauses: Pauses::WhileSmall })
    }

    /// As [`Outgoing::new`], for a list that may stay unread until its memory is needed, and then loses only its stream.
    /// The `permit` bounds the number of such lists, and is kept until the last byte has been written.
    pub fn for_list(permit: Option<Claim>) -> Arc<Outgoing> {
        Arc::new(Outgoing { budgets: Mutex::default(), pauses: Pauses::Always { _permit: permit } })
    }

    fn budgets(&self) -> MutexGuard<'_, Vec<(Pool, bool)>> {
        self.budgets.lock()
    }

    /// Resizes `reservation` to an encoded message, and keeps it until the last part of the result is dropped.
    pub fn attach(self: &Arc<Self>, encoded: Bytes, mut reservation: Reservation) -> Bytes {
        reservation.settle(encoded.len());
        if reservation.is_empty() {
            return encoded;
        }
        self.hold(encoded, reservation)
    }

    /// Records that this response holds memory of the reservation's budget, until the last part of the result is dropped.
    pub fn hold(self: &Arc<Self>, encoded: Bytes, reservation: Reservation) -> Bytes {
        self.budgets().push((reservation.claim.pool().clone(), reservation.is_for_small_messages));
        Bytes::from_owner(Unsent { encoded, reservation, outgoing: Arc::clone(self) })
    }

    /// Lets the server find out whether others wait for the memory of `response`, which carries these messages.
    pub fn supervise<B>(self: &Arc<Self>, mut response: Response<B>) -> Response<B> {
        response.extensions_mut().insert(Arc::clone(self) as Arc<dyn StallPolicy>);
        response
    }
}

impl StallPolicy for Outgoing {
    fn urgency(&self) -> Urgency {
        let budgets = self.budgets();
        if budgets.iter().any(|(pool, _)| pool.has_waiters()) {
            return Urgency::High;
        }

        match self.pauses {
            Pauses::Always { .. } => Urgency::None,
            Pauses::WhileSmall if budgets.iter().all(|(_, is_small)| *is_small) => Urgency::None,
            Pauses::WhileSmall | Pauses::Never => Urgency::Normal,
        }
    }

    fn prefers_reset(&self) -> bool {
        matches!(self.pauses, Pauses::Always { .. })
    }
}

/// An encoded message with its memory.
struct Unsent {
    encoded: Bytes,
    reservation: Reservation,
    outgoing: Arc<Outgoing>,
}

impl AsRef<[u8]> for Unsent {
    fn as_ref(&self) -> &[u8] {
        &self.encoded
    }
}

impl Drop for Unsent {
    fn drop(&mut self) {
        let mut budgets = self.outgoing.budgets();
        let own = self.reservation.claim.pool();
        if let Some(index) = budgets.iter().position(|(pool, _)| pool.is_same(own)) {
            budgets.swap_remove(index);
        }
    }
}

fn overloaded(limit: usize) -> Failure {
    let detail =
        format!("the response buffer of this gateway ({limit} bytes) is full; read less at a time");
    Failure::new(ErrorCode::Overloaded, detail)
}

pub(super) fn too_large(bytes: usize, limit: usize) -> Failure {
    let detail = format!(
        "the response needs {bytes} bytes, but the response buffer of this gateway has {limit}; read less at a time"
    );
    let failure = Failure::new(ErrorCode::LimitExceeded, detail);
    failure.with("field", "response").with("limit_bytes", limit).with("actual_bytes", bytes)
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::FutureExt as _;
    use futures::future::join_all;
    use tokio::time::sleep;

    use super::*;

    const MIB: usize = 1 << 20;
    const WAIT: Duration = Duration::from_secs(5);

    #[tokio::test(start_paused = true)]
    async fn responses_wait_in_order_and_small_ones_never() {
        let budget = ResponseBudget::new(16 * MIB);
        let mut first = budget.take(12 * MIB, WAIT).await.unwrap();
        let mut large = pin!(budget.take(8 * MIB, WAIT));
        assert!(large.as_mut().now_or_never().is_none());
        assert!(budget.take(MIB, WAIT).now_or_never().is_none(), "it must not pass the queue");
        assert!(budget.take(UNCOUNTED_BYTES, WAIT).await.unwrap().is_empty());
        first.shrink_to(8 * MIB);
        let _large = large.now_or_never().unwrap().unwrap();
        assert_eq!(budget.take(MIB, WAIT).await.unwrap_err().0.code, ErrorCode::Overloaded);
        assert_eq!(first.grow_to(17 * MIB).await.unwrap_err().0.code, ErrorCode::LimitExceeded);
    }

    #[tokio::test(start_paused = true)]
    async fn growing_responses_all_finish_within_twice_the_budget() {
        let budget = ResponseBudget::new(16 * MIB);
        let respond = async |_| {
            let mut reservation = budget.take(0, WAIT).await?;
            for size in 1..=12 {
                reservation.grow_to(size * MIB).await?;
                assert!(budget.pool.used() <= 32 * MIB);
                sleep(Duration::from_millis(1)).await;
            }
            Ok::<_, Failure>(())
        };
        assert!(join_all((0..100).map(respond)).await.iter().all(Result::is_ok));
        assert_eq!(budget.pool.used(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn a_wait_leaves_half_of_the_time_until_a_deadline() {
        let budget = ResponseBudget::new(MIB);
        let _all = budget.take(MIB, WAIT).await.unwrap();
        let (mut reservation, began) = (budget.take(0, WAIT).await.unwrap(), Instant::now());
        reservation.grow_to(MIB).await.unwrap_err();
        assert_eq!((began.elapsed(), reservation.time_left()), (WAIT, WAIT));
        reservation.start_deadline();
        sleep(Duration::from_secs(3)).await;
        reservation.grow_to(MIB).await.unwrap_err();
        assert_eq!(reservation.time_left(), Duration::from_secs(1));
    }

    #[tokio::test(start_paused = true)]
    async fn encoded_bytes_hold_their_size_until_the_last_part_is_dropped() {
        let (budget, outgoing) = (ResponseBudget::new(4 * MIB), Outgoing::pausable());
        for size in [MIB, 5 * MIB] {
            let mut reservation = budget.take(2 * MIB, WAIT).await.unwrap();
            let tail =
                outgoing.attach(vec![0; size].into(), reservation.take()).split_off(size - 1);
            assert!(reservation.is_empty());
            assert_eq!(budget.pool.used(), size);
            assert_eq!(outgoing.urgency(), Urgency::Normal);

            let mut waiting = pin!(budget.take(4 * MIB, WAIT));
            assert!(waiting.as_mut().now_or_never().is_none());
            assert_eq!(outgoing.urgency(), Urgency::High);

            drop(tail);
            waiting.now_or_never().unwrap().unwrap();
            assert_eq!(outgoing.urgency(), Urgency::None);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn small_messages_may_stay_unread_until_their_memory_is_needed() {
        let (size, outgoing) = (UNCOUNTED_BYTES / 2, Outgoing::pausable());
        let budget = ResponseBudget::for_small_messages(size);
        let unread = outgoing.attach(vec![0; size].into(), budget.take(size, WAIT).await.unwrap());
        assert_eq!(outgoing.urgency(), Urgency::None);

        let mut waiting = pin!(budget.take(size, WAIT));
        assert!(waiting.as_mut().now_or_never().is_none());
        assert_eq!(outgoing.urgency(), Urgency::High);

        drop(unread);
        assert!(!waiting.now_or_never().unwrap().unwrap().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_cancelled_request_returns_what_it_was_granted() {
        let budget = ResponseBudget::new(MIB);
        let first = budget.take(MIB, WAIT).await.unwrap();
        let mut second = Box::pin(budget.take(MIB, WAIT));
        assert!(second.as_mut().now_or_never().is_none());
        drop(first);
        assert_eq!(budget.pool.used(), MIB);
        drop(second);
        assert_eq!(budget.pool.used(), 0);
    }
}
