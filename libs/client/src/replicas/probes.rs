//! Probes replicas in the background, so that no request has to find out whether one has failed or recovered.
//!
//! A probe reads the header of one key at the newest version that this client knows to be committed. Only a replica that is
//! reachable, running and following the logs can serve it.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::join;
use futures::stream::FuturesUnordered;
use plinth_api::{CallError, ErrorCode, Target};
use plinth_types::{Pid, Tag};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until};

use super::health::ProbeTimes;
use super::hedging::is_replicas_fault;
use super::key_batches::{KeyBatches, KeyRead};
use super::table::{Preference, Table};
use crate::attempts::PEER;
use crate::topology::{Followed, Topology};
use crate::versions::ReadVersions;

/// The interval between probes of a suspect, and of a replica at which watches wait.
pub(super) const INTERVAL: Duration = Duration::from_millis(250);
/// The shortest time after which a probe is late. It is well above a read's hedging delay, because moving a thousand watches
/// costs more than repeating a read.
const MIN_LATENESS: Duration = Duration::from_millis(150);

pub(super) struct Prober {
    pub(super) table: Arc<Table>,
    pub(super) followed: Followed,
    pub(super) read_versions: ReadVersions,
    pub(super) batches: KeyBatches,
}

impl Prober {
    /// Monitors the replicas that the table names, each for as long as it needs probes.
    pub(super) async fn run(self, mut to_probe: mpsc::UnboundedReceiver<Pid>) {
        let mut monitors = FuturesUnordered::new();
        loop {
            tokio::select! {
                biased;
                Some(()) = monitors.next() => {}
                replica = to_probe.recv() => match replica {
                    Some(replica) => monitors.push(self.monitor(replica)),
                    None => return,
                },
            }
        }
    }

    async fn monitor(&self, replica: Pid) {
        while let Some(tag) = self.table.begin_probe(&replica) {
            let next = Instant::now() + INTERVAL;
            let Some(topology) = self.followed.newest() else { return };

            // A request with an outdated layout may have recorded a replica that has left.
            let Some(read) = self.read_for(&topology, &replica, tag) else {
                return self.table.retain(|incarnation| incarnation != replica.incarnation);
            };

            let (batches, read) = (&self.batches, &read);
            let ask = move |target: Target| async move {
                batches.get_alone(&target, read, Instant::now() + PEER).await.map(drop)
            };
            let team = topology.storages(read.tag).collect();
            Probe { table: &self.table, tag: read.tag, team, ask }.run(&replica).await;
            sleep_until(next).await;
        }
    }

    /// Returns a read of `tag`, or of another shard if the replica no longer has that one.
    fn read_for(&self, topology: &Topology, replica: &Pid, tag: Tag) -> Option<KeyRead> {
        let shards = &topology.live.recorded.shards;
        let preferred = shards.ranges_of(tag).map(|range| (range, tag));
        let (range, tag) = preferred
            .chain(shards.shards())
            .find(|(_, tag)| topology.storages(*tag).any(|it| it == replica))?;

        let version = self.read_versions.recent(topology.epoch(), Duration::MAX);
        Some(KeyRead {
            epoch: topology.epoch(),
            tag,
            version: version.unwrap_or_default(),
            newest: version.is_none(),
            keys: vec![range.from],
            value_limit: 0,
        })
    }
}

/// One probe of a member of a shard's team.
pub(super) struct Probe<'a, A> {
    pub(super) table: &'a Table,
    pub(super) tag: Tag,
    pub(super) team: Vec<&'a Pid>,
    /// Sends the probe's read to a replica, and waits at most [`PEER`] for the response.
    pub(super) ask: A,
}

impl<A: Fn(Target) -> F, F: Future<Output = Result<(), CallError>>> Probe<'_, A> {
    pub(super) async fn run(self, replica: &Pid) {
        join(self.compare_if_late(replica), self.measure(replica)).await;
    }

    /// Sends a late probe to another replica too. If that one serves it first, the delay is not this client's own: the late
    /// replica becomes a suspect, and its watches leave.
    async fn compare_if_late(&self, replica: &Pid) {
        let before = self.table.update(replica, |it| (it.health.served(), it.health.expected()));
        let Some((served, expected)) = before else { return };
        sleep((expected.unwrap_or_default() * 3).clamp(MIN_LATENESS, PEER)).await;

        let is_in_doubt = self.table.update(replica, |it| {
            it.health.served() == served && (it.has_watches() || !it.health.is_silent())
        });
        if is_in_doubt != Some(true) {
            return;
        }

        let mut others = self.team.clone();
        others.retain(|it| *it != replica);
        self.table.rank(&mut others, self.tag, Preference::Fastest, None);
        let Some(other) = others.first().copied() else { return };
        if self.measure(other).await {
            self.table.update(replica, |it| {
                if it.health.served() == served {
                    it.health.record_failure(Instant::now());
                    it.desertion.notify_waiters();
                }
            });
        }
    }

    /// Probes a replica and records the result. Returns true if it has served the probe.
    async fn measure(&self, replica: &Pid) -> bool {
        let is_idle = || self.table.update(replica, |it| it.health.is_idle()) == Some(true);
        let was_idle = is_idle();
        let Some(first) = self.time(replica).await else { return false };

        // A slow response may have waited for a connection or for the version. A second one waits for neither.
        let usual = self.table.update(replica, |it| {
            let usual = it.health.confirmed_round_trip(first);
            it.health.record_response(first);
            usual
        });
        let round_trip = match usual.flatten() {
            Some(usual) => usual,
            None => match self.time(replica).await {
                Some(second) => second.min(first),
                None => return false,
            },
        };

        let was_idle = was_idle && is_idle();
        let times = ProbeTimes { round_trip, lag: first - round_trip, was_idle };
        self.table.update(replica, |it| it.health.record_probe(times, Instant::now()));
        true
    }

    /// Returns the time in which a replica serves a read, or records its failure.
    async fn time(&self, replica: &Pid) -> Option<Duration> {
        let served = self.table.update(replica, |it| it.health.served());
        let sent = Instant::now();
        match (self.ask)(Target::from(replica)).await {
            // A replica that has forgotten the version is beyond it.
            Err(error) if error.code() != Some(ErrorCode::TransactionTooOld) => {
                self.table.update(replica, |it| {
                    if is_replicas_fault(&error) && served == Some(it.health.served()) {
                        it.health.record_failure(Instant::now());
                    }
                });
                None
            }
            _ => Some(sent.elapsed()),
        }
    }
}
