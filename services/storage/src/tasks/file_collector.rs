//! Runs the rounds of the [reclaimer](crate::tasks::reclaimer), one at a time, while it has work.

mod defragmentation;
mod space;

use std::sync::Arc;
use std::time::Duration;

use plinth_api::Nothing;
use plinth_api::common::DiskSpace;
use plinth_api::space::StorageSpace;
use plinth_service::{Exit, Reply};
use plinth_store::StoreError;
use plinth_types::VERSIONS_PER_SECOND;
use tokio::time::Instant;

use self::defragmentation::Defragmentation;
use self::space::FileGarbage;
use crate::faults;
use crate::refusal::Refusal;
use crate::support::background::InFlight;
use crate::support::command::{refuse, respond};
use crate::support::env::{Env, disk_failed};
use crate::support::shards::Shards;
use crate::tasks::reclaimer::{Reclaimer, Round, Space};
use crate::tasks::retention;
use crate::tasks::statistics::Statistics;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a round that could not read the disk.
const DAMAGE_PAUSE: Duration = Duration::from_secs(60);
/// Values stay this long beyond the lifetime of a transaction. Watchers get the replaced ones
/// meanwhile, even if there is no history.
const READER_MARGIN: Duration = Duration::from_secs(3);
/// The pause after a round is at least this many times as long as its search of the history, which grows with the shards.
const PAUSE_FACTOR: u32 = 50;
/// Bounds that pause after a search that was slow for another reason.
const LONGEST_PAUSE: Duration = Duration::from_secs(30);
/// The shortest pause while space is short, and commits may be waiting for the next round.
const SHORTAGE_PAUSE: Duration = Duration::from_millis(250);
/// The pause while there is garbage but no work. Meanwhile, a file may become overdue, or
/// another program may fill the disk.
const IDLE_PAUSE: Duration = Duration::from_secs(10);
/// The time for which replaced values stay readable once the reserve is touched. Only a few files
/// can then be rewritten before the first must be removed, so this sets the pace of commits.
const RESERVE_READER_DELAY: Duration = Duration::from_secs(1);
/// Bounds the space that moves leave to the other services on a disk.
const HIGHEST_FLOOR: u64 = 64 << 20;

/// Returns the free bytes above the *floor*, which moves leave to the logs and coordinators. The
/// floor is low enough for the smallest reserve to lend the space for a whole file.
fn room(disk: DiskSpace, file_bytes: u32) -> u64 {
    let floor = (disk.reserve().saturating_sub(file_bytes.into()) / 3).min(HIGHEST_FLOOR);
    disk.free_bytes.saturating_sub(floor)
}

/// Returns the time for which transactions and watchers may read a value after its replacement.
fn reader_delay(shards: &Shards) -> Duration {
    let window_ms = shards.orders().window_versions() / (VERSIONS_PER_SECOND / 1_000);
    Duration::from_millis(window_ms).min(Duration::from_secs(3_600)) + READER_MARGIN
}

pub(crate) struct FileCollector {
    env: Arc<Env>,
    /// `None` while a round has it.
    reclaimer: Option<Reclaimer>,
    /// The time of the next round. `None` while there is no work, so that an idle storage sleeps.
    due: Option<Instant>,
    /// The time of a round that looks for work although nothing has been written.
    idle_due: Option<Instant>,
    /// True if space was short when the last round began.
    is_short: bool,
    round: InFlight<Box<FinishedRound>>,
    damage: Option<StoreError>,
    defragmentation: Defragmentation,
    garbage: FileGarbage,
}

/// A round that has finished.
pub(crate) struct FinishedRound(Reclaimer, Result<Round, StoreError>);

impl FileCollector {
    pub(crate) fn new(env: Arc<Env>) -> FileCollector {
        let file_bytes = env.store.files().limits().file_bytes;
        let shared = Arc::clone(&env);
        let measure = move || shared.disk_space().map_or(u64::MAX, |disk| room(disk, file_bytes));
        let reclaimer = Reclaimer::new(Arc::clone(&env.store), env.runtime().clone())
            .with_room(Box::new(measure));
        FileCollector {
            env,
            reclaimer: Some(reclaimer),
            // The first round looks for the values of earlier releases.
            due: Some(Instant::now() + CHECK_INTERVAL),
            idle_due: None,
            is_short: false,
            round: InFlight::new(),
            damage: None,
            defragmentation: Defragmentation::default(),
            garbage: FileGarbage::default(),
        }
    }

    /// Returns a current value that the last census has found missing or corrupt.
    pub(crate) fn damage(&self) -> Option<StoreError> {
        self.damage.clone()
    }

    /// Returns the storage's live data, history and garbage.
    pub(crate) fn space(
        &self,
        shards: &Shards,
        statistics: &mut Statistics,
    ) -> Result<StorageSpace, Refusal> {
        space::measure(&self.env, shards, statistics, self.garbage)
    }

    /// Has every file with garbage rewritten, and responds once only the history keeps any of them.
    /// The work continues if the caller leaves.
    pub(crate) fn defragment(&mut self, reply: Reply<Nothing>) {
        self.defragmentation.request(reply);
        self.schedule();
    }

    /// Makes a round due if one is requested, or if rows have been written since the last census.
    pub(crate) fn schedule(&mut self) {
        if self.due.is_some() || self.reclaimer.is_none() {
            return;
        }
        if self.defragmentation.is_requested() || self.env.store.files().written_bytes().is_some() {
            self.due = Some(Instant::now() + CHECK_INTERVAL);
        }
    }

    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.due.or(self.idle_due)
    }

    pub(crate) fn on_timer(&mut self, shards: &mut Shards, now: Instant) {
        if self.deadline().is_none_or(|due| due > now) {
            return;
        }
        self.due = None;
        self.idle_due = None;
        let Some(mut reclaimer) = self.reclaimer.take() else { return };
        if self.defragmentation.begin_pass() {
            reclaimer.defragment();
        }

        // One large transaction can exceed the limit of the history for a while. Without an assignment, no limit is known.
        let spare_bytes = retention::spare_bytes(&self.env);
        let kept_bytes: u64 = shards.streams().map(|stream| stream.archive().bytes()).sum();
        let history_bytes = match shards.orders().tags() {
            [] => u64::MAX,
            _ => shards.orders().history().bytes.min(spare_bytes).max(kept_bytes),
        };

        let hold_bytes = retention::hold(shards, spare_bytes).map_or(0, |hold| hold.bytes);

        // The director lets commits resume a quarter above the reserve.
        let disk = self.env.disk_space();
        let free_bytes = disk.map_or(u64::MAX, |disk| disk.free_bytes);
        let is_short = disk.is_some_and(|disk| free_bytes < disk.reserve() + disk.reserve() / 4);
        let is_short = faults::on_shortage(self.env.runtime(), is_short);
        self.is_short = is_short;
        let space = Space { spare_bytes, free_bytes, is_short, history_bytes, hold_bytes };

        let delay = if spare_bytes == 0 { RESERVE_READER_DELAY } else { reader_delay(shards) };
        let released = reclaimer.release(&mut shards.streams_mut().collect::<Vec<_>>(), delay);
        self.round.push(async move {
            let result = reclaimer.run(released, space).await;
            Box::new(FinishedRound(reclaimer, result))
        });
    }

    pub(crate) async fn finished(&mut self) -> Box<FinishedRound> {
        self.round.next().await
    }

    pub(crate) fn finish(&mut self, shards: &mut Shards, round: FinishedRound) -> Result<(), Exit> {
        let FinishedRound(reclaimer, result) = round;
        self.reclaimer = Some(reclaimer);

        let pause = match result {
            Ok(Round {
                expiring,
                kept,
                garbage_bytes,
                referred_garbage_bytes,
                has_garbage,
                has_overdue_files,
                damage,
                search_time,
                is_finished,
            }) => {
                if let (None, Some(error)) = (&self.damage, &damage) {
                    tracing::error!(%error, "a value file is damaged");
                }
                self.damage = damage;
                self.env.meters.show_file_garbage(garbage_bytes);
                self.garbage =
                    FileGarbage { bytes: garbage_bytes, referred_bytes: referred_garbage_bytes };
                shards.holds_mut().garbage = kept;
                let hold = shards.holds().current(Instant::now());
                for stream in shards.streams_mut() {
                    let tag = stream.tag();
                    stream.history_mut().expire_early(tag, &expiring, hold);
                }

                // A damaged value keeps its file overdue, which must not block all later passes.
                let damage = self.damage.as_ref().filter(|_| has_overdue_files);
                if !has_overdue_files || damage.is_some() {
                    for reply in self.defragmentation.end_pass() {
                        match damage {
                            Some(error) => refuse(reply, Refusal::Store(error.clone())),
                            None => respond(reply, Ok(Nothing {})),
                        }
                    }
                }

                self.idle_due = has_garbage.then(|| Instant::now() + IDLE_PAUSE);
                let shortest = if self.is_short { SHORTAGE_PAUSE } else { CHECK_INTERVAL };
                let pause = (search_time * PAUSE_FACTOR).clamp(shortest, LONGEST_PAUSE);
                (!is_finished).then_some(pause)
            }
            Err(StoreError::Full { .. }) => Some(CHECK_INTERVAL),
            // The replica check deals with the damage.
            Err(error @ StoreError::Corrupt { .. }) => {
                tracing::warn!(%error, "cannot find the unused value files; retrying");
                Some(DAMAGE_PAUSE)
            }
            Err(error) => return Err(disk_failed(&error)),
        };
        self.due = pause.map(|pause| Instant::now() + pause);
        self.schedule();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reserve_lends_a_file_to_each_storage_and_keeps_a_floor() {
        // The sizes of the disk, its free space and the room, in MiB.
        for (total, free, expected) in
            [(400, 43, 32), (400, 10, 0), (2_048, 204, 146), (2_048, 57, 0), (100_000, 100, 36)]
        {
            let disk = DiskSpace { free_bytes: free << 20, total_bytes: total << 20 };
            assert_eq!(room(disk, 32 << 20) >> 20, expected, "{free} of {total}");
        }
    }
}
