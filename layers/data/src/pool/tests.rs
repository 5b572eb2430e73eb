//! Tenants that compete for one pool.

use std::iter::from_fn;
use std::net::SocketAddr;
use std::pin::pin;

use futures::FutureExt as _;
use futures::future::join_all;
use tokio::time::sleep;

use super::*;

const WAIT: Duration = Duration::from_secs(5);

fn tenant(port: u16) -> Tenant {
    Tenant::connection(SocketAddr::from(([127, 0, 0, 1], port)))
}

fn take_all(pool: &Pool, tenant: &Tenant) -> Vec<Claim> {
    from_fn(|| pool.try_take(tenant)).collect()
}

#[test]
fn a_lone_tenant_gets_every_slot_and_each_newcomer_half_of_the_remaining_reserve() {
    let pool = Pool::new(1_600);
    let claims = [1, 2, 3].map(|port| take_all(&pool, &tenant(port)));
    assert_eq!(claims.each_ref().map(Vec::len), [1_600, 50, 25]);

    drop(claims);
    assert_eq!(pool.used(), 0);
    assert!(pool.ledger().holdings.is_empty());
}

#[tokio::test(start_paused = true)]
async fn the_tenant_that_holds_least_passes_earlier_waiters() {
    let (pool, greedy, modest) = (Pool::new(8), tenant(1), tenant(2));
    let mut held = take_all(&pool, &greedy);
    let mut earlier = pin!(pool.take(&greedy, WAIT));
    let mut later = pin!(pool.take(&modest, WAIT));
    assert!(earlier.as_mut().now_or_never().is_none() && later.as_mut().now_or_never().is_none());

    held.truncate(7);
    assert!(earlier.as_mut().now_or_never().is_none());
    drop(later.now_or_never().unwrap().unwrap());
    assert!(earlier.now_or_never().unwrap().is_some());
}

#[tokio::test(start_paused = true)]
async fn a_tenant_cannot_fill_the_queue() {
    let (pool, greedy, modest) = (Pool::new(8), tenant(1), tenant(2));
    let _held = take_all(&pool, &greedy);

    let mut takers: Vec<_> = (0..100).map(|_| Box::pin(pool.take(&greedy, WAIT))).collect();
    takers.retain_mut(|taker| taker.as_mut().now_or_never().is_none());
    assert_eq!(takers.len(), 4);
    assert!(pool.take(&modest, WAIT).now_or_never().is_none(), "it waits, and is not refused");
}

#[tokio::test(start_paused = true)]
async fn an_overdraft_does_not_take_the_reserve() {
    let (pool, greedy) = (Pool::of_memory(1_600), tenant(1));
    let (mut first, mut second) = (pool.claim(&greedy), pool.claim(&greedy));
    assert!(first.try_grow_to(1_400) && second.try_grow_to(100));
    assert!(second.grow_to(900, WAIT, Stage::Memory).await);
    first.force_to(1_800);

    assert!(pool.try_take(&greedy).is_none());
    let mut modest = pool.claim(&tenant(2));
    assert!(!modest.try_grow_to(101) && modest.try_grow_to(100));
}

#[tokio::test(start_paused = true)]
async fn growing_claims_of_several_tenants_all_finish() {
    let pool = Pool::of_memory(1_600);
    let grow = async |number: u16| {
        let mut claim = pool.claim(&tenant(number % 7));
        for step in 1..=12 {
            assert!(claim.grow_to(step * 100, WAIT, Stage::Memory).await);
            assert!(pool.used() <= 3_300);
            sleep(Duration::from_millis(1)).await;
        }
    };
    join_all((0..100).map(grow)).await;

    let ledger = pool.ledger();
    assert!(ledger.holdings.is_empty() && ledger.turns.is_empty() && ledger.growing.is_empty());
}
