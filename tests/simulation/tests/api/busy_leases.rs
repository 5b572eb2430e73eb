//! A lease ends on time and in one version, whatever is written meanwhile and whichever keys it had before.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use futures::StreamExt as _;
use futures::future::{join_all, try_join_all};
use futures::stream::FuturesUnordered;
use plinth_client::{
    ClientError, Database, Freshness, Lease, LeaseId, RangeOptions, RawCommit, Transaction,
};
use plinth_simulation::When;
use plinth_system_config::ShardMap;
use plinth_test_simulation::Shape;
use plinth_test_simulation::campaign::control_seeds;
use plinth_types::{Key, KeyRange, Mutation, Tag};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::harness::{Client, Reply, Testbed, simulate_on};

const SECOND: Duration = Duration::from_secs(1);
const WITHIN: Duration = Duration::from_secs(5);
/// How much later than its TTL or its revocation a lease may end.
const SLACK: Duration = Duration::from_millis(1_500);
const TTL: u32 = 2;
/// Enough writers that every attempt at a removal overlaps one of their commits.
const WRITERS: usize = 12;

const ETCD_REVOKE: &str = r#"POST /v3/lease/revoke {"ID": 7}"#;
const ETCD_PUT_LOCK: &str = r#"POST /v3/kv/put {"key": "bG9jaw==", "lease": 7}"#;

#[derive(Clone, Copy, Debug)]
enum Load {
    LeasedPuts,
    AtomicOperations,
    Renewals,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum End {
    Expiry,
    EtcdRevoke,
    HttpRevoke,
    RustRevoke,
}

/// The lease with etcd's id 7, which has the keys `lock` and `total` in different shards.
struct Holder<'a> {
    client: &'a Client,
    database: Database,
    id: LeaseId,
    /// The time at which the last renewal was sent.
    renewed: Instant,
}

impl Holder<'_> {
    async fn new(bed: &Testbed, ttl: u32) -> anyhow::Result<Holder<'_>> {
        let (client, database) = (&bed.anonymous, bed.database());
        let grant = format!("POST /v3/lease/grant {}", json!({"ID": 7, "TTL": ttl}));
        client.etcd().send(&grant).await.json();
        client.etcd().send(ETCD_PUT_LOCK).await.json();

        let lock = database.get_row(&"lock".into(), Freshness::Strict, 0, WITHIN).await?;
        let id = lock.row.and_then(|row| row.lease).context("the lock has no lease")?;
        client.send(&format!("PUT /v1/keys/total?lease={id}")).await.json();

        let renewed = Instant::now();
        client.send(&format!("PUT /v1/leases/{id}")).await.json();
        Ok(Holder { client, database, id, renewed })
    }

    async fn has_lock(&self) -> anyhow::Result<bool> {
        Ok(self.database.get(&"lock".into(), WITHIN).await?.value.is_some())
    }

    /// Writes keys with the lease, and deletes them again unless `is_kept`.
    async fn attach(&self, keys: &[Key], is_kept: bool) -> Result<(), ClientError> {
        let write = async |transaction: Transaction| {
            transaction.lease(self.id).await?.expect("the lease is open");
            keys.iter().try_for_each(|key| {
                transaction.set_with_lease(key, &"v".into(), self.id)?;
                if is_kept { Ok(()) } else { transaction.clear(key) }
            })
        };
        self.database.run(WITHIN, write).await
    }

    /// Counts the rows of a range, which may be the system's.
    async fn count(&self, range: &KeyRange) -> anyhow::Result<usize> {
        let transaction = self.database.begin(WITHIN);
        transaction.read_system_keys();
        let options = RangeOptions { limit: 10_000, ..RangeOptions::default() };
        Ok(transaction.get_range(range, options).await?.items.len())
    }

    async fn listed(&self) -> anyhow::Result<usize> {
        let [_, lists] = Lease::rows_of(&[]);
        self.count(&lists).await
    }

    async fn write(&self, load: Load, writer: usize) -> Reply {
        let (client, id) = (self.client.at(writer % 3), self.id);
        match load {
            Load::LeasedPuts if writer.is_multiple_of(2) => client.etcd().send(ETCD_PUT_LOCK).await,
            Load::LeasedPuts => client.send(&format!("PUT /v1/keys/w{writer}?lease={id} v")).await,
            Load::AtomicOperations => {
                client.send(r#"POST /v1/keys/total/atomic {"op": "add", "operand": 1}"#).await
            }
            Load::Renewals => client.send(&format!("PUT /v1/leases/{id}")).await,
        }
    }

    /// Runs `test` beside writers at all gateways. Fails if one of them learns of the lease's end too soon.
    async fn beside(
        &self,
        load: Load,
        test: impl Future<Output = anyhow::Result<()>>,
    ) -> anyhow::Result<()> {
        let is_done = Cell::new(false);
        let write = async |writer| {
            while !is_done.get() {
                if self.write(load, writer).await.status == 404 {
                    ensure!(!self.has_lock().await?, "a key outlived \"lease not found\"");
                }
            }
            Ok(())
        };
        let test = async {
            sleep(SECOND / 5).await;
            test.await.inspect(|()| is_done.set(true))
        };
        futures::try_join!(try_join_all((0..WRITERS).map(write)), test).map(drop)
    }

    /// Ends the lease, and fails unless its lock is released on time.
    async fn end(&self, end: End) -> anyhow::Result<()> {
        let due = if end == End::Expiry { self.renewed + TTL * SECOND } else { Instant::now() };
        let is_ended = match end {
            End::Expiry => {
                while self.has_lock().await? && Instant::now() < due + SLACK {
                    sleep(SECOND / 20).await;
                }
                true
            }
            End::EtcdRevoke => self.client.etcd().send(ETCD_REVOKE).await.status == 200,
            End::HttpRevoke => {
                self.client.send(&format!("DELETE /v1/leases/{}", self.id)).await.status == 200
            }
            End::RustRevoke => self.database.revoke_lease(self.id, WITHIN).await.unwrap_or(false),
        };

        ensure!(Instant::now() >= due, "{end:?} is early");
        ensure!(due.elapsed() < SLACK, "{end:?} is late");
        ensure!(is_ended && !self.has_lock().await?, "{end:?} has failed");
        Ok(())
    }

    /// Ends the lease, and fails unless one version deletes all its keys.
    async fn end_atomically(&self, end: End) -> anyhow::Result<()> {
        let mut after = self.database.read_version(WITHIN).await?.0;
        self.end(end).await?;

        let (mut versions, mut has_total) = (BTreeSet::new(), false);
        while !has_total {
            let watch = format!("GET /v1/keys?prefix=&watch&wait=1s&after={after}");
            let reply = self.client.send(&watch).await;
            after = reply.field("version").parse()?;
            let body = reply.json();
            let changes = body["changes"].as_array().context("no changes")?;
            for deletion in changes.iter().filter(|change| change["value"].is_null()) {
                versions.insert(deletion["version"].to_string());
                has_total |= deletion["key"] == "total";
            }
        }
        ensure!(versions.len() == 1, "{end:?} took several versions: {versions:?}");
        ensure!(self.listed().await? == 0, "{end:?} left a key list behind");
        Ok(())
    }
}

impl End {
    fn ttl(self) -> u32 {
        if self == End::Expiry { TTL } else { 600 }
    }
}

fn numbered(prefix: &str, count: usize) -> Vec<Key> {
    (0..count).map(|number| format!("{prefix}{number:04}").as_str().into()).collect()
}

fn run(
    seed: u64,
    fault: Option<&str>,
    test: impl AsyncFnOnce(&Testbed) -> anyhow::Result<()> + 'static,
) -> Result<(), String> {
    let mut shape = Shape::default();
    shape.tuning.first_shards = ShardMap::of_users(vec![("".into(), Tag(1)), ("m".into(), Tag(2))]);
    shape.parameters.resolvers = 2;
    simulate_on(&shape, seed, fault, async move |bed| {
        bed.service.until(200, "PUT /v1/shards/pause").await;
        // The lease clock stands still for a time after a start.
        sleep(3 * SECOND).await;
        test(bed).await
    })
}

/// Asserts that `test` passes, and that it fails with the given text under each control.
fn check(
    controls: &[(&str, &str)],
    test: impl AsyncFnOnce(&Testbed) -> anyhow::Result<()> + Copy + 'static,
) {
    for seed in control_seeds() {
        run(seed, None, test).expect("no control is on");
        for (control, finding) in controls {
            let error = run(seed, Some(control), test).expect_err(control);
            assert!(error.contains(finding), "{control}: {error}");
        }
    }
}

async fn ends_beside(bed: &Testbed, load: Load, ends: &[End]) -> anyhow::Result<()> {
    for &end in ends {
        let holder = Holder::new(bed, end.ttl()).await?;
        holder.beside(load, holder.end_atomically(end)).await?;
    }
    Ok(())
}

const REVOCATIONS: [End; 3] = [End::EtcdRevoke, End::HttpRevoke, End::RustRevoke];

#[test]
fn leased_puts_do_not_delay_expiry() {
    check(&[("leases.never_close", "late")], async |bed| {
        ends_beside(bed, Load::LeasedPuts, &[End::Expiry; 2]).await
    });
}

#[test]
fn leased_puts_and_renewals_do_not_delay_revocation() {
    check(&[("leases.never_close", "late")], async |bed| {
        ends_beside(bed, Load::LeasedPuts, &REVOCATIONS).await?;
        ends_beside(bed, Load::Renewals, &REVOCATIONS).await
    });
}

#[test]
fn renewals_of_a_shared_lease_do_not_starve_and_each_starts_the_ttl() {
    check(&[], async |bed| {
        let mut holder = Holder::new(bed, TTL).await?;
        let last_sent = Cell::new(holder.renewed);
        let renew = async |number: usize| {
            let client = holder.client.at(number % 3);
            for _ in 0..30 {
                let sent = Instant::now();
                last_sent.set(sent);
                let reply = match number % 2 {
                    0 => client.etcd().send(r#"POST /v3/lease/keepalive {"ID": 7}"#).await,
                    _ => holder.write(Load::Renewals, number).await,
                };
                ensure!(
                    reply.status == 200 && reply.body.to_lowercase().contains("ttl"),
                    "{reply:?}"
                );
                ensure!(sent.elapsed() < SECOND, "a renewal took {:?}", sent.elapsed());
            }
            Ok(())
        };
        try_join_all((0..WRITERS).map(renew)).await?;

        holder.renewed = last_sent.get();
        holder.end(End::Expiry).await
    });
}

#[test]
fn atomic_operations_do_not_delay_the_end() {
    check(&[("leases.conflict_with_keys", "late")], async |bed| {
        ends_beside(bed, Load::AtomicOperations, &[End::Expiry]).await?;
        ends_beside(bed, Load::AtomicOperations, &REVOCATIONS).await
    });
}

#[test]
fn overwrites_neither_delay_the_end_nor_get_lost() {
    check(&[("leases.conflict_with_keys", "late")], async |bed| {
        let (holder, keys) = (Holder::new(bed, 600).await?, numbered("k/", 1_000));
        holder.attach(&keys, true).await?;

        let overwrites = (0..1_000).map(async |number| {
            sleep(number * SECOND / 400).await;
            holder.client.send(&format!("PUT /v1/keys/k/{number:04} new")).await.json();
        });
        futures::join!(join_all(overwrites), holder.end(End::HttpRevoke)).1?;
        ensure!(holder.count(&KeyRange::user_keys()).await? == keys.len(), "a write was lost");
        Ok(())
    });
}

#[test]
fn only_one_of_concurrent_revocations_succeeds() {
    check(&[], async |bed| {
        let holder = Holder::new(bed, 600).await?;
        let revoke = async {
            let revocations = (0..3).map(|_| holder.database.revoke_lease(holder.id, WITHIN));
            let results = try_join_all(revocations).await?;
            ensure!(results.iter().filter(|was_first| **was_first).count() == 1, "{results:?}");
            Ok(())
        };
        holder.beside(Load::LeasedPuts, revoke).await
    });
}

#[test]
fn detached_keys_do_not_count_towards_an_atomic_end() {
    check(&[("leases.count_detached_keys", "several versions")], async |bed| {
        bed.world.faults().switch_on("leases.never_sweep", When::Always);
        for end in [End::Expiry, End::EtcdRevoke] {
            let holder = Holder::new(bed, end.ttl()).await?;
            holder.attach(&numbered("k/", 1_022), true).await?;
            holder.attach(&numbered("m/", 700), false).await?;
            holder.end_atomically(end).await?;
        }
        Ok(())
    });
}

#[test]
fn a_large_lease_is_not_reported_missing_before_its_keys_are_gone() {
    check(&[("leases.report_closed_as_ended", "outlived")], async |bed| {
        let holder = Holder::new(bed, 600).await?;
        holder.attach(&numbered("k/", 4_000), true).await?;
        holder.beside(Load::LeasedPuts, holder.end(End::EtcdRevoke)).await
    });
}

#[test]
fn adjacent_keys_go_together_and_spare_every_other_key() {
    check(&[("leases.presume_adjacent_keys", "was removed")], async |bed| {
        // One page has a stranger, one an overwritten key, and the others are removed as ranges.
        let holder = Holder::new(bed, 600).await?;
        for keys in numbered("k/", 5_500).chunks(2_000) {
            holder.attach(keys, true).await?;
        }
        for key in ["k/1500x", "k/3000", "k/5500"] {
            holder.client.send(&format!("PUT /v1/keys/{key} other")).await.json();
        }

        ensure!(holder.database.revoke_lease(holder.id, 4 * WITHIN).await?);
        let left = holder.count(&KeyRange::user_keys()).await?;
        ensure!(left >= 3, "a key without the lease was removed");
        ensure!(left == 3 && holder.listed().await? == 0, "a key outlived its lease");
        Ok(())
    });
}

/// An import writes its leases last.
#[test]
fn the_key_list_of_an_interrupted_import_does_not_block_its_lease_id() {
    check(&[], async |bed| {
        let holder = Holder::new(bed, 600).await?;
        holder.end(End::RustRevoke).await?;
        let mut import = RawCommit::default();
        for key in numbered("k/", 1_010) {
            import.set(key, "v".into(), Some(holder.id));
        }
        import.mutations.push(Mutation::ClearRange(KeyRange::user_keys()));
        bed.world.faults().switch_on("leases.never_sweep", When::Always);
        holder.database.write(import.mutations, WITHIN).await?;

        let reply = holder.client.etcd().send(ETCD_PUT_LOCK).await;
        ensure!(reply.status == 404, "{reply:?}");
        Holder::new(bed, 600).await.map(drop)
    });
}

/// Keeps a lease closed for as long as `test` runs, by restoring the removal's conflict with atomic operations.
async fn while_closed(
    bed: &Testbed,
    holder: &Holder<'_>,
    test: impl Future<Output = anyhow::Result<()>>,
) -> anyhow::Result<()> {
    bed.world.faults().switch_on("leases.conflict_with_keys", When::Always);
    let close = async {
        sleep(SECOND / 5).await;
        let revoked = holder.database.revoke_lease(holder.id, SECOND).await;
        ensure!(matches!(revoked, Err(ClientError::Refused(_))), "{revoked:?}");
        test.await
    };
    // The additions are sent at a fixed rate, so that they leave no gap.
    let mut additions = FuturesUnordered::new();
    let mut ticks = tokio::time::interval(Duration::from_millis(4));
    let add = async {
        loop {
            tokio::select! {
                biased;
                _ = ticks.tick() => additions.push(holder.write(Load::AtomicOperations, additions.len())),
                Some(_) = additions.next() => {}
            }
        }
    };
    tokio::select! {
        biased;
        result = close => result,
        never = add => never,
    }
}

#[test]
fn calls_that_use_up_their_time_in_conflicts_report_no_outage() {
    check(&[("gateway.etcd_late_is_no_leader", "no leader")], async |bed| {
        let (holder, etcd) = (Holder::new(bed, 600).await?, bed.anonymous.etcd());
        let call = async |number: u32| {
            sleep(number * SECOND / 100).await;
            let request = match number {
                0 => ETCD_REVOKE,
                1 => r#"POST /v3/lease/timetolive {"ID": 7}"#,
                2 => r#"POST /v3/lease/grant {"ID": 7, "TTL": 600}"#,
                _ => ETCD_PUT_LOCK,
            };
            let lookup = format!("GET /v1/leases/{}", holder.id);
            let (reply, native) = futures::join!(etcd.send(request), bed.anonymous.send(&lookup));
            ensure!(reply.body.contains("request timed out"), "{request}: {reply:?}");
            ensure!(native.status == 409, "{native:?}");
            Ok(())
        };
        while_closed(bed, &holder, async { try_join_all((0..24).map(call)).await.map(drop) }).await
    });
}

#[test]
fn a_holder_learns_of_the_end_although_the_removal_is_stuck() {
    check(&[], async |bed| {
        let holder = Holder::new(bed, 600).await?;
        let listener = bed.anonymous.etcd().listening(3 * SECOND);
        let renew = async {
            let stream = listener.send(r#"POST /v3/lease/keepalive {"ID": 7}"#);
            let (stream, native) = futures::join!(stream, holder.write(Load::Renewals, 1));
            let result = &stream.json()["result"];
            ensure!(result["ID"] == "7" && result["TTL"].is_null(), "{stream:?}");
            ensure!(native.status == 404, "{native:?}");
            ensure!(holder.has_lock().await?, "the removal was not stuck");
            Ok(())
        };
        while_closed(bed, &holder, renew).await
    });
}

#[test]
fn a_closed_lease_holds_up_no_other_renewal_and_is_finished_without_its_revoker() {
    check(&[], async |bed| {
        let (holder, etcd) = (Holder::new(bed, 600).await?, bed.anonymous.etcd());
        etcd.send(r#"POST /v3/lease/grant {"ID": 8, "TTL": 600}"#).await.json();
        let renew = async {
            let listener = etcd.listening(WITHIN);
            let renewals = listener.send(r#"POST /v3/lease/keepalive {"ID": 7}{"ID": 7}{"ID": 8}"#);
            let release = async {
                sleep(SECOND).await;
                bed.world.faults().switch_off("leases.conflict_with_keys");
            };
            let (reply, ()) = futures::join!(renewals, release);

            let lines = reply.body.lines().map(serde_json::from_str::<Value>);
            let results =
                lines.map(|line| line.map(|it| json!([it["result"]["ID"], it["result"]["TTL"]])));
            let results = results.collect::<Result<Value, _>>()?;
            ensure!(results == json!([["8", "600"], ["7", null], ["7", null]]), "{reply:?}");
            ensure!(!holder.has_lock().await?, "the lock outlived its lease");
            Ok(())
        };
        while_closed(bed, &holder, renew).await
    });
}

#[test]
fn key_lists_shrink_and_lose_no_key_that_is_attached_again() {
    let controls =
        [("leases.never_sweep", "not swept"), ("leases.sweep_without_conflict", "outlived")];
    check(&controls, async |bed| {
        let (holder, keys) = (Holder::new(bed, 600).await?, numbered("k/", 800));
        holder.attach(&[keys.clone(), numbered("m/", 1_500)].concat(), false).await?;

        // Whenever the sweep comes, one of the keys that it finds detached is being attached again.
        let attach = keys.chunks(1).zip(0..).map(async |(key, number)| {
            sleep(number * SECOND / 100).await;
            holder.attach(key, true).await
        });
        try_join_all(attach).await?;
        let listed = holder.listed().await?;
        ensure!(listed < keys.len() + 50, "{listed} entries are not swept");

        holder.end(End::RustRevoke).await?;
        ensure!(holder.count(&KeyRange::user_keys()).await? == 0, "a key outlived its lease");
        Ok(())
    });
}
