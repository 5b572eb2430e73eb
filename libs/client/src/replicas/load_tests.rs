//! Runs the real ranking, hedging and probing against a queueing model of storages, on a paused clock.

use std::cell::{Cell, RefCell};
use std::future::pending;
use std::time::Duration;

use futures::future::{join_all, join3};
use futures::stream::{self, StreamExt as _};
use plinth_api::{CallError, Target, TransportError};
use plinth_types::{Incarnation, Pid, Tag};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::hedging::race;
use super::probes::{INTERVAL, Probe};
use super::table::{Preference, ReadSize, Table};
use crate::attempts::PEER;

const MS: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);
/// A storage serves this many reads a second.
const CAPACITY: usize = 250;
const PER_READ: Duration = Duration::from_millis(1_000 / CAPACITY as u64);

/// The moment at which a storage responds to a request.
#[derive(Clone, Copy, Debug)]
enum Responds {
    /// After the request's work, as when the processor is the limit.
    AfterWork,
    /// Before that work, which delays only later requests. The simulation's processors behave like this.
    BeforeWork,
}

/// A storage that works on one request at a time.
struct Storage {
    pid: Pid,
    responds: Responds,
    round_trip: Cell<Duration>,
    /// True if the storage serves probes but no reads.
    loses_reads: Cell<bool>,
    busy_until: Cell<Instant>,
    /// The reads that it has worked on, including duplicates.
    reads: Cell<u32>,
}

impl Storage {
    /// Serves a batch of reads, or a probe if there are none.
    async fn serve(&self, reads: u32) {
        sleep(self.round_trip.get()).await;
        if reads > 0 && self.loses_reads.get() {
            return pending().await;
        }

        let begins = self.busy_until.get().max(Instant::now());
        self.busy_until.set(begins + PER_READ * reads);
        self.reads.set(self.reads.get() + reads);
        match self.responds {
            Responds::AfterWork => sleep_until(self.busy_until.get()).await,
            Responds::BeforeWork => sleep_until(begins).await,
        }
    }
}

/// Storages in teams of three, whose shards are read equally often.
struct Cluster {
    storages: Vec<Storage>,
    random: Cell<u64>,
    latencies: RefCell<Vec<Duration>>,
}

/// The reads of one period.
#[derive(Debug)]
struct Period {
    completed: usize,
    longest: Duration,
    /// The reads that each storage has worked on.
    by_storage: Vec<u32>,
}

impl Cluster {
    fn new(responds: Responds, round_trips: &[u32]) -> Cluster {
        let storages = round_trips.iter().zip(0..).map(|(round_trip, number)| Storage {
            pid: Pid {
                node: format!("node-{number}").parse().unwrap(),
                os_pid: 1,
                incarnation: Incarnation(number),
                address: number.to_string(),
            },
            responds,
            round_trip: Cell::new(*round_trip * MS),
            loses_reads: Cell::new(false),
            busy_until: Cell::new(Instant::now()),
            reads: Cell::new(0),
        });
        Cluster {
            storages: storages.collect(),
            random: Cell::new(1),
            latencies: RefCell::default(),
        }
    }

    /// Draws a number with a linear congruential generator.
    fn random_below(&self, limit: u32) -> u32 {
        self.random.set(self.random.get().wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1));
        (self.random.get() >> 33) as u32 % limit
    }

    fn team(&self, tag: Tag) -> Vec<&Pid> {
        self.storages[3 * tag.0 as usize..][..3].iter().map(|it| &it.pid).collect()
    }

    /// Runs `test` beside gateways whose readers each send the next read as soon as they have a response.
    async fn under_load<T>(
        &self,
        gateways: usize,
        readers: usize,
        test: impl Future<Output = T>,
    ) -> T {
        tokio::select! {
            biased;
            result = test => result,
            _ = join_all((0..gateways).map(|it| self.gateway(it, readers))) => unreachable!(),
        }
    }

    async fn gateway(&self, affinity: usize, readers: usize) {
        let (table, mut to_probe) = Table::new();
        let (queues, batchers): (Vec<_>, Vec<_>) = self.storages.iter().map(batcher).unzip();
        let ask = |target: Target| {
            let (reader, response) = oneshot::channel();
            queues[index(&target)].send(reader).unwrap();
            within_limit(target, response)
        };

        let reader = |_| async {
            loop {
                let tag = Tag(self.random_below(self.storages.len() as u32 / 3));
                let (mut ranked, began) = (self.team(tag), Instant::now());
                ranked.rotate_left(affinity % 3);
                table.rank(&mut ranked, tag, Preference::Fastest, Some(ReadSize::Small));
                race(&table, &ranked, ReadSize::Small, std::future::pending(), ask).await.unwrap();
                self.latencies.borrow_mut().push(began.elapsed());
            }
        };
        let prober = stream::poll_fn(|cx| to_probe.poll_recv(cx))
            .for_each_concurrent(None, |replica| self.monitor(&table, replica));
        join3(join_all((0..readers).map(reader)), join_all(batchers), prober).await;
    }

    async fn monitor(&self, table: &Table, replica: Pid) {
        while let Some(tag) = table.begin_probe(&replica) {
            let next = Instant::now() + INTERVAL;
            let ask = |target: Target| {
                let storage = &self.storages[index(&target)];
                within_limit(target, storage.serve(0))
            };
            Probe { table, tag, team: self.team(tag), ask }.run(&replica).await;
            sleep_until(next).await;
        }
    }

    /// Stops every storage for up to 60 ms, as when it fetches a new version from the logs.
    fn pause_storages(&self) {
        for storage in &self.storages {
            let begins = storage.busy_until.get().max(Instant::now());
            storage.busy_until.set(begins + self.random_below(60) * MS);
        }
    }

    async fn observe(&self, time: Duration) -> Period {
        self.latencies.take();
        self.storages.iter().for_each(|it| it.reads.set(0));
        sleep(time).await;

        let latencies = self.latencies.take();
        Period {
            completed: latencies.len(),
            longest: latencies.into_iter().max().unwrap_or(time),
            by_storage: self.storages.iter().map(|it| it.reads.get()).collect(),
        }
    }
}

/// Returns a gateway's queue for a storage, and the task that serves it. As in `key_batches`, one request is in flight, and
/// the next one takes all reads that have collected meanwhile.
fn batcher(storage: &Storage) -> (mpsc::UnboundedSender<oneshot::Sender<()>>, impl Future) {
    let (queue, mut waiting) = mpsc::unbounded_channel::<oneshot::Sender<()>>();
    let task = async move {
        let mut batch = Vec::new();
        while waiting.recv_many(&mut batch, usize::MAX).await > 0 {
            batch.retain(|reader| !reader.is_closed());
            if !batch.is_empty() && timeout(PEER, storage.serve(batch.len() as u32)).await.is_ok() {
                batch.drain(..).for_each(|reader| reader.send(()).unwrap_or_default());
            }
        }
    };
    (queue, task)
}

fn index(target: &Target) -> usize {
    target.address.parse().unwrap()
}

async fn within_limit(target: Target, response: impl Future) -> Result<(), CallError> {
    let after_ms = PEER.as_millis() as u64;
    let result = timeout(PEER, response).await.map(drop);
    result.map_err(|_| TransportError::Timeout { peer: target.address, after_ms }.into())
}

#[tokio::test(start_paused = true)]
async fn short_pauses_do_not_gather_the_reads_at_one_replica() {
    let cluster = Cluster::new(Responds::BeforeWork, &[1, 2, 1, 2, 1, 1, 1, 1, 2, 1, 1, 1]);
    let test = async {
        // Exclusions take several relapses to grow long.
        let mut rates = Vec::new();
        for _ in 0..16 {
            cluster.pause_storages();
            rates.push(cluster.observe(SECOND).await.completed);
        }
        rates
    };

    let rates = cluster.under_load(1, 48, test).await;
    assert!(rates[1..].iter().all(|rate| *rate >= 12 * CAPACITY * 4 / 5), "{rates:?}");
}

#[tokio::test(start_paused = true)]
async fn replicas_that_have_failed_repeatedly_regain_their_share_of_a_heavy_load_at_once() {
    for (gateways, readers) in [(1, 32), (8, 4)] {
        let cluster = Cluster::new(Responds::AfterWork, &[1; 3]);
        let set_failing = |it| cluster.storages[1..].iter().for_each(|s| s.loses_reads.set(it));
        let test = async {
            sleep(SECOND).await;
            set_failing(true);
            let failing = cluster.observe(10 * SECOND).await;

            // The lost request must time out before a gateway sends another.
            set_failing(false);
            sleep(PEER + INTERVAL).await;
            (failing, cluster.observe(SECOND).await)
        };

        let (failing, healed) = cluster.under_load(gateways, readers, test).await;
        assert!(failing.completed >= 10 * CAPACITY * 3 / 4, "{failing:?}");
        assert!(healed.by_storage.iter().all(|it| *it as usize >= CAPACITY * 3 / 4), "{healed:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_heavy_load_stays_away_from_a_frozen_or_slow_replica() {
    for round_trip in [60 * SECOND, 600 * MS] {
        let cluster = Cluster::new(Responds::AfterWork, &[1; 3]);
        let test = async {
            sleep(SECOND).await;
            cluster.storages[0].round_trip.set(round_trip);
            [cluster.observe(3 * SECOND).await, cluster.observe(3 * SECOND).await]
        };

        // The queues of the two others take 64 ms. No read waits for the bad replica's response.
        let [onset, later] = cluster.under_load(1, 32, test).await;
        assert!(onset.longest < 600 * MS, "{onset:?}");
        assert!(later.longest < 100 * MS, "{later:?}");
        assert!(later.completed >= 6 * CAPACITY * 9 / 10, "{later:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_light_load_stays_away_from_a_replica_that_serves_only_probes() {
    let cluster = Cluster::new(Responds::AfterWork, &[1, 20, 20]);
    let test = async {
        sleep(SECOND).await;
        cluster.storages[0].loses_reads.set(true);
        sleep(10 * SECOND).await;
        cluster.observe(4 * SECOND).await
    };

    let period = cluster.under_load(1, 1, test).await;
    assert!(period.longest < 30 * MS, "{period:?}");
}
