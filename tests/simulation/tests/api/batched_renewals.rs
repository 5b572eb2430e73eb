//! Renewals that share a row keep their leases for exactly one more TTL, and leave nothing behind.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::ensure;
use futures::future::try_join_all;
use plinth_client::{ClientError, Database, LeaseId, RangeOptions, RenewalBatch, Transaction, Ttl};
use plinth_test_simulation::Shape;
use plinth_test_simulation::campaign::control_seeds;
use plinth_types::{Key, KeyRange, Version};
use tokio::time::{Instant, sleep, sleep_until};

use crate::harness::{Testbed, simulate_on};

const SECOND: Duration = Duration::from_secs(1);
const WITHIN: Duration = Duration::from_secs(20);
/// How much later than its TTL a lease may end.
const SLACK: Duration = Duration::from_millis(1_500);

fn ids(count: u128) -> BTreeSet<LeaseId> {
    (1..=count).map(LeaseId).collect()
}

/// Grants leases, each with a key.
async fn grant(database: &Database, ids: &BTreeSet<LeaseId>, seconds: u64) -> anyhow::Result<()> {
    let ttl = Ttl::new(seconds).expect("a valid TTL");
    let grant = async |transaction: Transaction| {
        for id in ids {
            transaction.grant_lease(*id, ttl)?;
            transaction.set_with_lease(&Key::from(id.to_string().as_str()), &"v".into(), *id)?;
        }
        Ok::<_, ClientError>(())
    };
    Ok(database.run(WITHIN, grant).await?)
}

/// Renews leases in one commit, and returns its version.
async fn renew(database: &Database, ids: &BTreeSet<LeaseId>) -> anyhow::Result<Version> {
    let renew = async |transaction: Transaction| {
        let renewed = transaction.renew_open_leases(ids).await?.len();
        Ok::<_, ClientError>((transaction, renewed))
    };
    let (transaction, renewed) = database.run(WITHIN, renew).await?;
    ensure!(renewed == ids.len(), "early: {renewed} of {} leases are left", ids.len());
    Ok(transaction.versionstamp().unwrap_or_default().version)
}

async fn count(database: &Database, range: &KeyRange) -> anyhow::Result<usize> {
    let read = async |transaction: Transaction| {
        transaction.read_system_keys();
        transaction.get_range(range, RangeOptions::default()).await
    };
    Ok(database.run(WITHIN, read).await?.items.len())
}

async fn keys(database: &Database) -> anyhow::Result<usize> {
    count(database, &KeyRange::user_keys()).await
}

fn run(
    seed: u64,
    fault: Option<&str>,
    test: impl AsyncFnOnce(&Testbed) -> anyhow::Result<()> + 'static,
) -> Result<(), String> {
    simulate_on(&Shape::default(), seed, fault, async move |bed| {
        // The lease clock stands still for a time after a start.
        sleep(3 * SECOND).await;
        test(bed).await
    })
}

/// Renews 40 leases every third of their TTL, then only 30 of them, and then none.
async fn leases_end_one_ttl_after_their_last_batch(bed: &Testbed) -> anyhow::Result<()> {
    let database = bed.database();
    grant(&database, &ids(40), 6).await?;
    for _ in 0..6 {
        sleep(2 * SECOND).await;
        renew(&database, &ids(40)).await?;
    }
    let batches = count(&database, &RenewalBatch::rows()).await?;
    ensure!((3..=4).contains(&batches), "{batches} batches");

    for (left, kept) in [(40, 30), (30, 0)] {
        let due = Instant::now() + 6 * SECOND;
        renew(&database, &ids(left)).await?;
        loop {
            let found = keys(&database).await? as u128;
            ensure!(found == left || Instant::now() >= due, "early: {found} of {left} keys");
            if found == kept {
                break;
            }
            ensure!(Instant::now() < due + SLACK, "late: {found} keys instead of {kept}");
            if kept > 0 {
                renew(&database, &ids(kept)).await?;
            }
            sleep(SECOND / 4).await;
        }
    }

    sleep(SECOND).await;
    for prefix in [&b"\xff/leases/batch/"[..], b"\xff/leases/due/", b"\xff/leases/id/"] {
        let rows = KeyRange::of_prefix(&Key::from(prefix));
        ensure!(count(&database, &rows).await? == 0, "rows are left in {rows:?}");
    }
    Ok(())
}

#[test]
fn batched_leases_expire_on_time_and_leave_no_rows() {
    let test = leases_end_one_ttl_after_their_last_batch;
    for seed in control_seeds() {
        run(seed, None, test).expect("no control is on");
        let error = run(seed, Some("leases.miss_batches"), test).expect_err("missed");
        assert!(error.contains("early"), "{error}");
    }
}

#[test]
fn every_gateway_reports_a_batched_renewal() {
    let result = run(1, None, async |bed| {
        let (database, id) = (bed.database(), LeaseId(1));
        grant(&database, &ids(8), 60).await?;
        for _ in 0..2 {
            sleep(10 * SECOND).await;
            let version = renew(&database, &ids(8)).await?;
            for gateway in 0..3 {
                let lease = bed.anonymous.at(gateway).send(&format!("GET /v1/leases/{id}")).await;
                ensure!(lease.field("renewed") == version.0.to_string(), "{lease:?}");
            }

            let latest = database.read_version(WITHIN).await?;
            let details = database.lease_details(&[id], latest, WITHIN).await?;
            ensure!(details[0].is_some_and(|it| it.time_left.seconds() >= 59), "{details:?}");
        }
        Ok(())
    });
    result.expect("the renewal is reported");
}

#[test]
fn a_batch_survives_a_restart_of_the_cluster() {
    let result = run(2, None, async |bed| {
        let database = bed.database();
        grant(&database, &ids(8), 40).await?;
        sleep(30 * SECOND).await;
        let due = Instant::now() + 40 * SECOND;
        renew(&database, &ids(8)).await?;

        bed.power(0).await;
        bed.power(3).await;
        sleep_until(due - SECOND).await;
        ensure!(keys(&database).await? == 8, "early");
        sleep(25 * SECOND).await;
        ensure!(keys(&database).await? == 0, "late");
        Ok(())
    });
    result.expect("on time");
}

#[test]
fn a_batch_does_not_extend_a_later_lease_with_the_same_id() {
    let result = run(3, None, async |bed| {
        let database = bed.database();
        grant(&database, &ids(8), 60).await?;
        renew(&database, &ids(8)).await?;
        ensure!(database.revoke_lease(LeaseId(1), WITHIN).await?);

        grant(&database, &ids(1), 2).await?;
        sleep(2 * SECOND + SLACK).await;
        ensure!(keys(&database).await? == 7, "late");
        Ok(())
    });
    result.expect("on time");
}

#[test]
fn long_ttls_and_few_leases_write_no_batch() {
    for (leases, seconds, batches) in [(4, 600, 1), (4, 601, 0), (3, 600, 0)] {
        let result = run(1, None, async move |bed| {
            let database = bed.database();
            grant(&database, &ids(leases), seconds).await?;
            renew(&database, &ids(leases)).await?;
            ensure!(count(&database, &RenewalBatch::rows()).await? == batches);
            Ok(())
        });
        assert_eq!(result, Ok(()), "{leases} leases of {seconds} s");
    }
}

#[test]
fn a_lock_expires_on_time_beside_a_dying_fleet() {
    let result = run(4, None, async |bed| {
        let (database, fleet) =
            (bed.database(), Vec::from_iter(ids(20_000).split_off(&LeaseId(2))));
        let parts: Vec<BTreeSet<LeaseId>> =
            fleet.chunks(500).map(|part| part.iter().copied().collect()).collect();
        try_join_all(parts.iter().map(|part| grant(&database, part, 6))).await?;

        let due = Instant::now() + 6 * SECOND;
        try_join_all(parts.iter().map(|part| renew(&database, part))).await?;

        // The lock falls due just after the fleet.
        sleep_until(due - SECOND * 3 / 4).await;
        grant(&database, &ids(1), 1).await?;
        let lease_is_open = async |id| {
            let read = async |transaction: Transaction| transaction.lease(id).await;
            anyhow::Ok(database.run(WITHIN, read).await?.is_some())
        };
        while lease_is_open(LeaseId(1)).await? {
            sleep(SECOND / 50).await;
        }

        ensure!(Instant::now() < due + SLACK, "late");
        ensure!(keys(&database).await? > 0, "the lock has waited for the whole fleet");
        Ok(())
    });
    result.expect("on time");
}
