//! Divides a bounded resource among tenants: slots for requests, streams and watches, or bytes of memory (ADR 50).
//!
//! Two rules make a pool fair:
//!
//! - A tenant must leave as much free as it already holds, but at most the *reserve*, so that a newcomer finds room without
//!   waiting. The reserve is a sixteenth. It comes on top of a number of slots, but is part of a budget of memory.
//! - Of the tenants that wait, the one that holds least is served first. A tenant's own claims are served oldest first.
//!
//! Claims that grow while they hold something could wait for each other forever. So one of them at a time may *overdraw*
//! the pool, and never waits. Such *unchecked* amounts do not count against a tenant that holds less than the reserve.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::hash::{BuildHasherDefault, Hasher};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use plinth_access::tenant::{MAX_WAITING, Tenant, TenantId};
use plinth_client::timeline::{self, Stage};
use tokio::sync::oneshot;
use tokio::time::timeout;

/// The configured size of a pool divided by its reserve.
const RESERVE_DIVISOR: usize = 16;

/// A resource of which tenants claim parts. A clone is the same pool.
#[derive(Clone, Debug)]
pub struct Pool(Arc<Mutex<Ledger>>);

#[derive(Debug, Default)]
struct Ledger {
    /// This includes the reserve.
    limit: usize,
    reserve: usize,
    /// The tenants that hold or await anything. Nothing iterates over them, so their order has no effect.
    holdings: HashMap<TenantId, Holding, BuildHasherDefault<IdHasher>>,
    /// This and the next two fields are sums over the holdings.
    used: usize,
    unchecked: usize,
    waiters: usize,
    /// The turn of each tenant that waits.
    turns: BTreeSet<Turn>,
    /// The numbers of the waiting claims that hold something, which others may be waiting for.
    growing: BTreeMap<u64, TenantId>,
    /// Claims are numbered in the order in which they first needed anything.
    last_number: u64,
    /// The claim that may exceed the limit.
    overdrawn: Option<u64>,
}

#[derive(Debug, Default)]
struct Holding {
    amount: usize,
    /// The part of `amount` that was taken without regard to the limit. It is the first to be released.
    unchecked: usize,
    /// By the number of their claim.
    waiters: BTreeMap<u64, Waiter>,
}

/// A tenant's place among those that wait. The least is served first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Turn {
    held: usize,
    /// The number of the tenant's oldest waiting claim.
    number: u64,
    tenant: TenantId,
}

/// A claim's demand for a further amount.
#[derive(Clone, Copy, Debug)]
struct Demand {
    tenant: TenantId,
    number: u64,
    amount: usize,
    may_overdraw: bool,
}

#[derive(Debug)]
struct Waiter {
    demand: Demand,
    granted: oneshot::Sender<()>,
}

/// Passes a [`TenantId`] through, since that is a hash already.
#[derive(Default)]
struct IdHasher(u64);

impl Hasher for IdHasher {
    fn write(&mut self, bytes: &[u8]) {
        self.0 = bytes.iter().fold(self.0, |hash, byte| hash.rotate_left(8) ^ u64::from(*byte));
    }

    fn finish(&self) -> u64 {
        self.0
    }
}

impl Holding {
    fn turn(&self, tenant: TenantId) -> Option<Turn> {
        let (number, _) = self.waiters.first_key_value()?;
        Some(Turn { held: self.amount, number: *number, tenant })
    }
}

impl Ledger {
    /// Changes a tenant's holding, and keeps the sums and turns in step with it.
    fn change<T>(&mut self, tenant: TenantId, change: impl FnOnce(&mut Holding) -> T) -> T {
        let holding = self.holdings.entry(tenant).or_default();
        self.used -= holding.amount;
        self.unchecked -= holding.unchecked;
        self.waiters -= holding.waiters.len();
        if let Some(turn) = holding.turn(tenant) {
            self.turns.remove(&turn);
        }

        let result = change(holding);

        self.used += holding.amount;
        self.unchecked += holding.unchecked;
        self.waiters += holding.waiters.len();
        self.turns.extend(holding.turn(tenant));
        if holding.amount == 0 && holding.waiters.is_empty() {
            self.holdings.remove(&tenant);
        }
        if self.used <= self.limit {
            self.overdrawn = None;
        }
        result
    }

    /// Returns the number of a claim that is about to grow. An empty claim goes to the end of the line.
    fn number_of(&mut self, claim: &Claim) -> u64 {
        if claim.amount > 0 {
            return claim.number;
        }
        self.last_number += 1;
        self.last_number
    }

    /// Meets a demand, unless it must wait.
    fn grant(&mut self, demand: Demand) -> bool {
        let Demand { tenant, number, amount, may_overdraw } = demand;
        let held = self.holdings.get(&tenant).map_or(0, |holding| holding.amount);
        let reserve = if tenant == TenantId::NONE { 0 } else { self.reserve };
        let used = if held < reserve { self.used - self.unchecked } else { self.used };

        // A growing claim passes the queue, because the queue may be waiting for it.
        let has_turn =
            self.turns.first().is_none_or(|first| Turn { held, number, tenant } <= *first);
        let may_pass = has_turn || may_overdraw;
        if may_pass && used + amount + held.min(reserve) <= self.limit {
            self.change(tenant, |holding| holding.amount += amount);
            return true;
        }

        if !may_overdraw || self.overdrawn.is_some_and(|other| other != number) {
            return false;
        }
        self.overdrawn = Some(number);
        self.add_unchecked(tenant, amount);
        true
    }

    fn add_unchecked(&mut self, tenant: TenantId, amount: usize) {
        self.change(tenant, |holding| {
            holding.amount += amount;
            holding.unchecked += amount;
        });
    }

    fn enqueue(&mut self, demand: Demand) -> oneshot::Receiver<()> {
        let (granted, receiver) = oneshot::channel();
        let waiter = Waiter { demand, granted };
        self.change(demand.tenant, |holding| holding.waiters.insert(demand.number, waiter));
        if demand.may_overdraw {
            self.growing.insert(demand.number, demand.tenant);
        }
        receiver
    }

    fn dequeue(&mut self, demand: Demand) -> Option<Waiter> {
        self.growing.remove(&demand.number);
        self.change(demand.tenant, |holding| holding.waiters.remove(&demand.number))
    }

    /// Takes `amount` back, and serves the waiting demands that can now be met.
    fn release(&mut self, tenant: TenantId, amount: usize) {
        self.change(tenant, |holding| {
            holding.amount -= amount;
            holding.unchecked = holding.unchecked.saturating_sub(amount);
        });

        while let Some(&first) = self.turns.first() {
            if self.serve(first.tenant, first.number) {
                continue;
            }

            // The first may need what a growing claim behind it holds.
            let Some((&number, &tenant)) = self.growing.first_key_value() else { return };
            if !self.serve(tenant, number) {
                return;
            }
        }
    }

    /// Returns true if a waiting claim has got what it demands.
    fn serve(&mut self, tenant: TenantId, number: u64) -> bool {
        let waiter = self.holdings.get(&tenant).and_then(|holding| holding.waiters.get(&number));
        let Some(demand) = waiter.map(|waiter| waiter.demand) else { return false };
        if !self.grant(demand) {
            return false;
        }

        // A demand that was cancelled meanwhile gives the amount back in `Pending::drop`.
        if let Some(waiter) = self.dequeue(demand) {
            let _ = waiter.granted.send(());
        }
        true
    }

    /// Returns true if no further request of a tenant may wait for a slot. Its first one always may.
    fn is_crowded(&self, tenant: TenantId) -> bool {
        let own = self.holdings.get(&tenant).map_or(0, |holding| holding.waiters.len());
        own >= MAX_WAITING || (own > 0 && self.waiters + own >= self.limit)
    }
}

impl Pool {
    /// Returns a pool in which one tenant can take all of `slots`. The reserve comes on top.
    pub fn new(slots: usize) -> Pool {
        let reserve = slots / RESERVE_DIVISOR;
        Pool::with_reserve(slots.saturating_add(reserve), reserve)
    }

    /// Returns a pool of `bytes`, which include the reserve.
    pub(crate) fn of_memory(bytes: usize) -> Pool {
        Pool::with_reserve(bytes, bytes / RESERVE_DIVISOR)
    }

    fn with_reserve(limit: usize, reserve: usize) -> Pool {
        Pool(Arc::new(Mutex::new(Ledger { limit, reserve, ..Ledger::default() })))
    }

    fn ledger(&self) -> MutexGuard<'_, Ledger> {
        self.0.lock()
    }

    /// Returns the pool's size.
    pub fn limit(&self) -> usize {
        self.ledger().limit
    }

    pub(crate) fn used(&self) -> usize {
        self.ledger().used
    }

    pub(super) fn has_waiters(&self) -> bool {
        self.ledger().waiters > 0
    }

    pub(super) fn is_same(&self, other: &Pool) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    /// Returns an empty claim.
    pub(crate) fn claim(&self, tenant: &Tenant) -> Claim {
        Claim { pool: self.clone(), tenant: tenant.clone(), number: 0, amount: 0 }
    }

    /// Takes one slot without waiting.
    pub fn try_take(&self, tenant: &Tenant) -> Option<Claim> {
        let mut claim = self.claim(tenant);
        claim.try_grow_to(1).then_some(claim)
    }

    /// Takes one slot, waiting for at most `within` unless too many requests are waiting already.
    pub async fn take(&self, tenant: &Tenant, within: Duration) -> Option<Claim> {
        let mut claim = self.claim(tenant);
        if claim.grow_at_once(1) {
            return Some(claim);
        }

        let is_crowded = self.ledger().is_crowded(tenant.id());
        if is_crowded {
            tenant.count_refusal();
            return None;
        }
        let is_granted = Box::pin(claim.grow_to(1, within, Stage::Admission)).await;
        is_granted.then_some(claim)
    }
}

/// A tenant's part of a pool, until it is dropped. A method that refuses to enlarge it leaves it unchanged.
#[derive(Debug)]
pub struct Claim {
    pool: Pool,
    tenant: Tenant,
    number: u64,
    amount: usize,
}

impl Claim {
    pub(super) fn pool(&self) -> &Pool {
        &self.pool
    }

    pub(super) fn tenant(&self) -> &Tenant {
        &self.tenant
    }

    pub(super) fn amount(&self) -> usize {
        self.amount
    }

    fn demand(&self, ledger: &mut Ledger, total: usize, may_overdraw: bool) -> Demand {
        let number = ledger.number_of(self);
        Demand { tenant: self.tenant.id(), number, amount: total - self.amount, may_overdraw }
    }

    fn grow_at_once(&mut self, total: usize) -> bool {
        let mut ledger = self.pool.ledger();
        let demand = self.demand(&mut ledger, total, false);
        if !ledger.grant(demand) {
            return false;
        }
        self.number = demand.number;
        self.amount = total;
        true
    }

    /// Grows to at least `total` without waiting or overdrawing. A failure counts as a refusal of the tenant.
    pub(crate) fn try_grow_to(&mut self, total: usize) -> bool {
        let is_granted = total <= self.amount || self.grow_at_once(total);
        if !is_granted {
            self.tenant.count_refusal();
        }
        is_granted
    }

    /// Grows to a larger `total`, waiting in `stage` for at most `within`. A failure counts as a refusal of the tenant.
    pub(super) async fn grow_to(&mut self, total: usize, within: Duration, stage: Stage) -> bool {
        let (demand, granted) = {
            let mut ledger = self.pool.ledger();
            let demand = self.demand(&mut ledger, total, self.amount > 0);
            let granted = if ledger.grant(demand) { None } else { Some(ledger.enqueue(demand)) };
            (demand, granted)
        };

        if let Some(granted) = granted {
            let pending = Pending { pool: &self.pool, demand };
            let _waiting = self.tenant.begin_wait();
            let _stage = timeline::enter(stage);
            // Boxed, because few requests wait and all of them move this future.
            if Box::pin(timeout(within, granted)).await.is_err() {
                self.tenant.count_refusal();
                return false;
            }
            std::mem::forget(pending);
        }

        self.number = demand.number;
        self.amount = total;
        true
    }

    /// Grows an empty claim to `total` if nobody waits, and at least half of the pool stays free.
    pub(super) fn grow_if_idle(&mut self, total: usize) -> bool {
        let mut ledger = self.pool.ledger();
        if self.amount > 0 || ledger.waiters > 0 || ledger.used + total > ledger.limit / 2 {
            return false;
        }

        ledger.change(self.tenant.id(), |holding| holding.amount += total);
        self.number = ledger.number_of(self);
        self.amount = total;
        true
    }

    /// Grows to a larger `total` whatever the limit is, for something that exists already.
    pub(super) fn force_to(&mut self, total: usize) {
        let mut ledger = self.pool.ledger();
        ledger.add_unchecked(self.tenant.id(), total - self.amount);
        self.number = ledger.number_of(self);
        self.amount = total;
    }

    /// Gives back whatever exceeds `total`.
    pub(super) fn shrink_to(&mut self, total: usize) {
        if total >= self.amount {
            return;
        }

        let mut ledger = self.pool.ledger();
        if total == 0 && ledger.overdrawn == Some(self.number) {
            ledger.overdrawn = None;
        }
        ledger.release(self.tenant.id(), self.amount - total);
        self.amount = total;
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.shrink_to(0);
    }
}

/// Withdraws a demand when its caller stops waiting.
struct Pending<'a> {
    pool: &'a Pool,
    demand: Demand,
}

impl Drop for Pending<'_> {
    fn drop(&mut self) {
        let mut ledger = self.pool.ledger();
        let was_granted = ledger.dequeue(self.demand).is_none();
        // Even if nothing comes back, the demand behind this one may fit.
        ledger.release(self.demand.tenant, if was_granted { self.demand.amount } else { 0 });
    }
}
