//! Searches a timeline of 90 days in a bucket that computes its objects. Each request takes 200 ms of paused time, so the
//! elapsed time counts the sequential requests.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use plinth_runtime::Runtime;
use plinth_system_config::backup::{Location, Point};
use plinth_types::Version;
use tokio::time::{Instant, sleep};

use super::*;
use crate::format::Run;
use crate::{At, Bucket, Destinations, EncryptionKey, Upload, envelope, format_point, plan};

const ID: &str = "00000000000000ab";
const SEGMENTS: u64 = 90 * 43_200;
/// Earlier segments have expired.
const FIRST: u64 = 1_944_000;
const LAST: u64 = FIRST + SEGMENTS - 1;
const PAGES: u64 = 3;
/// Segments per snapshot: of a small database with heavy and with light writes, and of a large one.
const PERIODS: [u64; 3] = [4, 1_000, SEGMENTS / 2];

/// Segment N covers the versions after 1,000 N, and the two seconds after 2 N s.
#[derive(Clone, Debug)]
struct Aged {
    period: u64,
    missing: Option<Object>,
    requests: Arc<AtomicU64>,
}

const fn point(version: u64) -> Point {
    Point { version: Version(version), unix_ms: version * 2 }
}

impl Aged {
    async fn open(period: u64, missing: Option<Object>) -> (Store, Arc<AtomicU64>) {
        let requests = Arc::<AtomicU64>::default();
        let bucket: Arc<dyn Destinations> =
            Arc::new(Aged { period, missing, requests: Arc::clone(&requests) });
        (Store::open(&Runtime::real(), &bucket, &Location::default()).await.unwrap(), requests)
    }

    fn respond<T: Send + 'static>(&self, response: T) -> BoxFuture<'_, Result<T, Error>> {
        self.requests.fetch_add(1, Ordering::Relaxed);
        sleep(Duration::from_millis(200)).map(|()| Ok(response)).boxed()
    }

    /// Returns the objects of a kind from a number on.
    fn objects(&self, kind: Kind, from: u64) -> impl Iterator<Item = Object> {
        let step = if kind == Kind::Segment { 1 } else { self.period };
        let numbers = (from.max(FIRST).next_multiple_of(step)..=LAST).step_by(step as usize);
        let objects = numbers.flat_map(move |snapshot| match kind {
            Kind::Page => {
                (0..PAGES).map(|number| Object::Page { snapshot, run: 7, number }).collect()
            }
            _ => vec![kind.first(snapshot)],
        });
        objects.filter(|it| Some(*it) != self.missing)
    }

    fn content(&self, object: Object) -> Option<Vec<u8>> {
        let (number, from) = (object.number(), object.number() * 1_000);
        let kind = if object == Object::Segment(number) { Kind::Segment } else { Kind::Manifest };
        self.objects(kind, number).next().filter(|it| *it == object)?;
        if kind == Kind::Manifest {
            let runs = vec![Run { id: 7, pages: PAGES }];
            let manifest =
                Manifest { from: Version(from), point: point(from + 500), runs, rows: 1 };
            return postcard::to_vec(&manifest).ok();
        }
        let snapshot = (number - 1) / self.period * self.period;
        let segment = Segment {
            cluster: 1,
            once: false,
            token: number + 1,
            previous_token: number,
            from: Version(from),
            to: Version(from + 1_000),
            marks: (0..=4).map(|index| point(from + index * 250)).collect(),
            snapshot: Some(snapshot),
            config_segment: snapshot,
            config: None,
            changes: Vec::new(),
        };
        postcard::to_vec(&segment).ok()
    }
}

impl Bucket for Aged {
    fn put(&self, _: String, _: Bytes) -> BoxFuture<'_, Result<Upload, Error>> {
        panic!("the catalog only reads")
    }

    fn delete(&self, _: Vec<String>) -> BoxFuture<'_, Result<(), Error>> {
        panic!("the catalog only reads")
    }

    fn get(&self, name: String) -> BoxFuture<'_, Result<Option<Bytes>, Error>> {
        let content = self.content(Object::parse(&name).unwrap().1);
        self.respond(content.and_then(|it| envelope::seal(&name, &it, None, [0; 16])))
    }

    fn list_after(
        &self,
        folder: String,
        after: Option<String>,
        limit: usize,
    ) -> BoxFuture<'_, Result<Vec<(String, u64)>, Error>> {
        assert!(limit <= PAGE, "this would take several requests");
        let kind = match folder.split('/').nth(1) {
            Some("manifest") => Kind::Manifest,
            Some("snapshot") => Kind::Page,
            _ => Kind::Segment,
        };
        let after = after.unwrap_or_default();
        let from = after.split('/').nth(2).map_or(0, |it| format!("{it:0<12}").parse().unwrap());
        let names = self.objects(kind, from).map(|it| it.name(ID)).filter(|it| *it > after);
        self.respond(names.take(limit).map(|name| (name, 100)).collect())
    }

    fn folders(&self, _: String) -> BoxFuture<'_, Result<Vec<String>, Error>> {
        self.respond(vec![ID.to_owned(), "notes".to_owned()])
    }
}

impl Destinations for Aged {
    fn open(
        &self,
        _: &Location,
        _: bool,
    ) -> Result<(Arc<dyn Bucket>, Option<EncryptionKey>), Error> {
        Ok((Arc::new(self.clone()), None))
    }
}

/// Returns the result of an operation, which must take at most so long, and few requests.
async fn within<T>(seconds: u64, requests: &AtomicU64, operation: impl Future<Output = T>) -> T {
    let began = Instant::now();
    let result = operation.await;
    let (elapsed, requests) = (began.elapsed(), requests.swap(0, Ordering::Relaxed));
    println!("{elapsed:?} and {requests} requests");
    assert!(elapsed <= Duration::from_secs(seconds) && requests <= 250);
    result
}

#[tokio::test(start_paused = true)]
async fn ninety_days_are_listed_within_four_seconds() {
    for period in PERIODS {
        let (store, requests) = Aged::open(period, None).await;
        let listed = within(4, &requests, list(&store)).await.unwrap();
        let [timeline] = &listed[..] else { panic!("{listed:?}") };
        assert_eq!(timeline.earliest, Some(point(FIRST * 1_000 + 500)));
        assert_eq!(timeline.latest, Some(point((LAST + 1) * 1_000)));
        assert!(timeline.sampled && timeline.problems.is_empty(), "{timeline:?}");
        let bytes = 100 * (SEGMENTS + SEGMENTS / period * PAGES);
        assert!(timeline.bytes.abs_diff(bytes) < bytes / 100, "{timeline:?}");
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "long: make test-long"]
async fn any_point_of_ninety_days_is_planned_within_seven_seconds() {
    for period in PERIODS {
        let (store, requests) = Aged::open(period, None).await;
        let (first, last) = (FIRST * 1_000 + 500, (LAST + 1) * 1_000);
        for version in [first, 3_000_000_000, 3_888_000_250, 3_888_000_500, 5_123_457_750, last] {
            let time = if version == last { At::Latest } else { At::Time(version * 2 + 100) };
            for at in [At::Version(Version(version)), time] {
                let restore = within(7, &requests, plan(&store, None, at)).await.unwrap().restore;
                let snapshot = (version - 500) / 1_000 / period * period;
                let expected = (point(version), snapshot, (version - 1) / 1_000);
                assert_eq!((restore.point, restore.snapshot, restore.last_segment), expected);
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn expiry_finds_the_snapshot_of_any_retention_period() {
    for period in PERIODS {
        let (store, requests) = Aged::open(period, None).await;
        let timeline = within(3, &requests, timelines(&store)).await.unwrap().remove(0);
        for (segment, seconds) in [(FIRST + 3, 1), (4_000_003, 6), (LAST, 1)] {
            let cutoff = Point { version: Version(u64::MAX), unix_ms: segment * 2_000 };
            let found = timeline.snapshot_before(&store, cutoff);
            let (number, _) = within(seconds, &requests, found).await.unwrap().unwrap();
            assert_eq!(number, segment / period * period);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn missing_objects_of_a_long_timeline_are_named_or_avoided() {
    let at = At::Version(Version(3_000_500_000));
    let (store, _) = Aged::open(1_000, Some(Object::Segment(3_000_100))).await;
    let error = plan(&store, None, at).await.unwrap_err().to_string();
    assert!(error.contains("log/000003000100 is missing"), "{error}");

    let page = Object::Page { snapshot: 3_000_000, run: 7, number: 1 };
    let (store, _) = Aged::open(1_000, Some(page)).await;
    assert_eq!(plan(&store, None, at).await.unwrap().restore.snapshot, 2_999_000);
}

#[tokio::test(start_paused = true)]
async fn the_list_and_a_refusal_name_the_last_point_before_a_hole() {
    // The later holes are the newest snapshot's first segment, which has the configuration. No sample has the last one.
    for (period, hole) in [(4, LAST - 1), (4, LAST - 3), (SEGMENTS / 2, FIRST + SEGMENTS / 2)] {
        let (store, _) = Aged::open(period, Some(Object::Segment(hole))).await;

        // A standby and the versions of a restored cluster need the true end.
        let end = timelines(&store).await.unwrap()[0].end();
        assert_eq!(end, Some(point((LAST + 1) * 1_000)));

        let last = point(hole * 1_000);
        let listed = list(&store).await.unwrap().remove(0);
        assert_eq!((listed.latest, listed.problems.len()), (Some(last), 1), "{listed:?}");

        let error = plan(&store, None, At::Latest).await.unwrap_err().to_string();
        assert!(error.contains(&format!("{hole} is missing")), "{error}");
        assert!(error.contains(&format!("to {}", format_point(last))), "{error}");

        for at in [At::Version(last.version), At::Time(last.unix_ms)] {
            let restore = plan(&store, None, at).await.unwrap().restore;
            assert_eq!(restore.point, last);
            assert_ne!(restore.config_object, Object::Segment(hole).name(ID));
        }
    }

    // A later snapshot leads past a hole.
    let (store, _) = Aged::open(4, Some(Object::Segment(LAST - 5))).await;
    assert_eq!(list(&store).await.unwrap()[0].latest, Some(point((LAST + 1) * 1_000)));
}
