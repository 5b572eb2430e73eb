//! The continuous backup under wrong clocks, while idle, and before a stop.

use std::sync::Arc;
use std::time::Duration;

use plinth_backup::{At, Destinations, MemoryBucket, Store, plan};
use plinth_system_config::Parameters;
use plinth_system_config::backup::Location;
use plinth_test_simulation::Shape;
use plinth_types::Version;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::harness::{Testbed, simulate_on};

const SECOND: Duration = Duration::from_secs(1);
const DAY_MS: i64 = 86_400_000;
const URL: &str = "s3://backup";

/// Runs a test on one node, once the backup with these settings is restorable.
fn with_backup(settings: Value, test: impl AsyncFnOnce(&Testbed, MemoryBucket) + 'static) {
    with_backup_on(Shape::default(), settings, test);
}

fn with_backup_on(
    shape: Shape,
    mut settings: Value,
    test: impl AsyncFnOnce(&Testbed, MemoryBucket) + 'static,
) {
    let bucket = MemoryBucket::default();
    let parameters =
        Parameters { replication: 1, config_team: 1, logs: 1, ..Parameters::default() };
    let mut shape = Shape { nodes: 1, coordinators: 1, parameters, ..shape };
    shape.tuning.destinations = Arc::new(bucket.clone());
    settings["location"] = json!({"url": URL});
    let run = async move |bed: &Testbed| {
        bed.service.until(200, &format!("PUT /v1/backup {settings}")).await;
        while bed.service.until(200, "GET /v1/backup").await.json()["continuous"]["earliest"]
            .is_null()
        {
            sleep(SECOND).await;
        }
        test(bed, bucket).await;
        Ok(())
    };
    simulate_on(&shape, 1, None, run).expect("a simulation");
}

/// Returns the version that a restore would give, or why it is refused.
async fn planned(bed: &Testbed, bucket: &MemoryBucket, at: At) -> Result<Version, String> {
    let destinations: Arc<dyn Destinations> = Arc::new(bucket.clone());
    let location = Location { url: URL.to_owned(), ..Location::default() };
    let store = Store::open(&bed.world.runtime("user"), &destinations, &location).await;
    let plan = plan(&store.expect("a store"), None, at).await;
    plan.map(|it| it.restore.point.version).map_err(|error| error.to_string())
}

async fn write(bed: &Testbed) -> Version {
    let version = bed.anonymous.until(200, "PUT /v1/keys/a v").await.field("version");
    Version(version.parse().expect("a version"))
}

/// Writes every 5 s. Returns each version, with the true time 2 s later.
async fn write_for(bed: &Testbed, seconds: u32) -> Vec<(Version, u64)> {
    let (mut written, end) = (Vec::new(), Instant::now() + seconds * SECOND);
    while Instant::now() < end {
        let version = write(bed).await;
        sleep(2 * SECOND).await;
        written.push((version, bed.world.runtime("user").unix_ms()));
        sleep(3 * SECOND).await;
    }
    written
}

/// Each time but the last gives a state with its write and without the next.
async fn assert_restorable(bed: &Testbed, bucket: &MemoryBucket, written: &[(Version, u64)]) {
    for pair in written.windows(2) {
        let found = planned(bed, bucket, At::Time(pair[0].1)).await.expect("a plan");
        assert!((pair[0].0..pair[1].0).contains(&found), "{found} for {pair:?}");
    }
}

fn segments(bucket: &MemoryBucket) -> usize {
    bucket.objects().keys().filter(|name| name.contains("/log/")).count()
}

#[test]
fn a_clock_that_jumps_and_returns_expires_nothing_and_spoils_no_time() {
    with_backup(json!({"retention_ms": 200_000}), async |bed, bucket| {
        let mut written = write_for(bed, 5).await;
        for error_ms in [DAY_MS, -DAY_MS] {
            bed.world.set_clock("node-1", error_ms);
            // Long enough for a pass of expiry.
            written.extend(write_for(bed, 20).await);
            bed.world.set_clock("node-1", 0);
            written.extend(write_for(bed, 5).await);
        }
        assert_restorable(bed, &bucket, &written).await;
    });
}

#[test]
fn a_start_with_a_wrong_clock_expires_nothing_and_the_outage_is_refused() {
    with_backup(json!({"retention_ms": 200_000}), async |bed, bucket| {
        let mut written = write_for(bed, 10).await;
        bed.power(0).await;
        sleep(6 * SECOND).await;
        let outage = At::Time(bed.world.runtime("user").unix_ms());
        bed.world.set_clock("node-1", DAY_MS);
        bed.power(1).await;
        // A one-off backup must not make the gateway believe its clock.
        bed.service.until(200, "POST /v1/backup/create {}").await;
        written.extend(write_for(bed, 30).await);
        bed.world.set_clock("node-1", 0);
        written.extend(write_for(bed, 130).await);
        assert_restorable(bed, &bucket, &written).await;
        let refusal = planned(bed, &bucket, outage).await.expect_err("a refusal");
        assert!(refusal.contains("no state was recorded"), "{refusal}");
    });
}

#[test]
fn commits_after_a_long_shutdown_are_newer_than_an_earlier_one_off_backup() {
    with_backup(json!({}), async |bed, bucket| {
        sleep(6 * SECOND).await;
        bed.service.until(200, "POST /v1/backup/create {}").await;
        sleep(3 * SECOND).await;
        bed.power(0).await;
        sleep(15 * SECOND).await;
        bed.power(1).await;
        let last = write(bed).await;
        sleep(10 * SECOND).await;
        assert!(planned(bed, &bucket, At::Latest).await.expect("a plan") >= last);
    });
}

#[test]
fn an_emptied_bucket_is_not_reported_as_finished() {
    with_backup(json!({}), async |bed, bucket| {
        bucket.objects().clear();
        let last = write(bed).await;
        let finished = bed.service.send("POST /v1/backup/finish").await.json();
        let is_restorable = planned(bed, &bucket, At::Latest).await.is_ok_and(|it| it >= last);
        assert!(finished["continuous"]["complete"] == false || is_restorable, "{finished}");
    });
}

#[test]
fn a_verification_notices_that_the_newest_segment_is_gone() {
    with_backup(json!({}), async |bed, bucket| {
        write(bed).await;
        sleep(4 * SECOND).await;
        let newest = bucket.objects().keys().rfind(|name| name.contains("/log/")).cloned();
        let newest = newest.expect("a segment");
        bucket.objects().remove(&newest);
        bed.service.until(200, "POST /v1/backup/verify {}").await;
        sleep(3 * SECOND).await;
        let status = bed.service.until(200, "GET /v1/backup").await.json();
        assert!(status["verify"].to_string().contains(&newest), "{status}");
    });
}

#[test]
fn every_job_is_run_and_reported_when_their_rows_fill_several_pages() {
    let mut shape = Shape::default();
    shape.tuning.storage.read_bytes = 100;
    with_backup_on(shape, json!({}), async |bed, _| {
        bed.service.until(200, "POST /v1/backup/verify {}").await;
        sleep(3 * SECOND).await;
        let status = bed.service.until(200, "GET /v1/backup").await.json();
        assert_eq!(status["verify"]["state"], "done", "{status}");
    });
}

#[test]
fn a_long_ttl_causes_no_uploads() {
    with_backup(json!({}), async |bed, bucket| {
        bed.anonymous.until(200, "PUT /v1/keys/licence?ttl=30d v").await;
        sleep(3 * SECOND).await;
        let before = segments(&bucket);
        sleep(65 * SECOND).await;
        assert_eq!(segments(&bucket) - before, 1);
    });
}

#[test]
fn uploads_follow_the_interval_until_the_backup_is_finished() {
    with_backup(json!({"interval_ms": 30_000}), async |bed, bucket| {
        let before = segments(&bucket);
        let (last, _) = write_for(bed, 40).await.pop().expect("a write");
        assert_eq!(segments(&bucket) - before, 1);
        assert!(planned(bed, &bucket, At::Latest).await.expect("a plan") < last);

        let began = Instant::now();
        let finished = bed.service.send("POST /v1/backup/finish").await.json();
        assert!(finished["continuous"]["complete"] == true && began.elapsed() < SECOND);
        assert!(planned(bed, &bucket, At::Latest).await.expect("a plan") >= last);
        assert_eq!(bed.anonymous.send("PUT /v1/keys/a late").await.status, 503);
        assert_eq!(bed.anonymous.send("GET /v1/keys/a").await.body, "v");
        write(bed).await;
    });
}

#[test]
fn old_objects_expire_and_the_retention_period_stays_restorable() {
    with_backup(json!({"retention_ms": 15_000}), async |bed, bucket| {
        let written = write_for(bed, 40).await;
        assert_restorable(bed, &bucket, &written[written.len() - 2..]).await;
        assert!(planned(bed, &bucket, At::Time(written[0].1)).await.is_err());
        assert!(!bucket.objects().keys().any(|name| name.contains("/000000000000")));
    });
}

#[test]
fn a_clock_that_stays_far_ahead_expires_nothing_before_its_time() {
    with_backup(json!({"retention_ms": 200_000}), async |bed, bucket| {
        // The jump makes an earlier timeline look old, and also the beginning of the current one.
        let mut versions = vec![write(bed).await];
        sleep(5 * SECOND).await;
        bed.service.until(200, "DELETE /v1/backup").await;
        let settings = json!({"location": {"url": URL}, "retention_ms": 200_000});
        bed.service.until(200, &format!("PUT /v1/backup {settings}")).await;
        sleep(10 * SECOND).await;
        versions.push(write(bed).await);
        sleep(5 * SECOND).await;

        // After two minutes the new time is accepted, and a pass of expiry follows.
        let names = || bucket.objects().keys().cloned().collect::<Vec<_>>();
        let before = names();
        bed.world.set_clock("node-1", 30 * DAY_MS);
        sleep(160 * SECOND).await;
        let kept = names();
        assert!(before.iter().all(|name| kept.contains(name)), "{kept:?}");
        for version in &versions {
            assert_eq!(planned(bed, &bucket, At::Version(*version)).await, Ok(*version));
        }

        // Expiry has not stopped.
        sleep(70 * SECOND).await;
        assert!(planned(bed, &bucket, At::Version(versions[0])).await.is_err());
    });
}

/// Gateways without jobs look for one only every ten seconds, unless something has been committed.
#[test]
fn the_first_job_of_an_idle_cluster_is_taken_over_within_seconds() {
    let mut shape = Shape { nodes: 4, ..Shape::default() };
    shape.tuning.destinations = Arc::new(MemoryBucket::default());
    let result = simulate_on(&shape, 2, None, async |bed| {
        sleep(2 * SECOND).await;
        let request = json!({"location": {"url": URL}, "no_encryption": true});
        bed.service.at(3).send(&format!("POST /v1/backup/create {request}")).await.json();
        bed.power_off(3).await;

        let stopped = Instant::now();
        let is_done = |status: &Value| status["create"]["state"] == "done";
        let status = bed.service.until_json("GET /v1/backup", is_done).await;
        let gateway = status["create"]["gateway"].as_str().expect("a gateway");
        assert!(!gateway.ends_with("node-4"), "{status}");
        assert!(stopped.elapsed() < 8 * SECOND, "done after {:?}", stopped.elapsed());
        Ok(())
    });
    result.expect("a simulation");
}
