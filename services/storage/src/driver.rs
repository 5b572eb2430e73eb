//! The event loop. One task owns every part of the storage and handles one event at a time, so no part needs a lock.
//!
//! The driver has no state of its own. It passes each event to the part that owns it, and then notifies the parts that
//! wait for its effect. The parts share only [`Shards`] and [`Env`].

use std::sync::Arc;
use std::time::Duration;

use plinth_api::Nothing;
use plinth_api::check::{RepairRequest, RepairResponse, ScrubProgress, ScrubRequest};
use plinth_api::log::Generation;
use plinth_api::storage::Assignment;
use plinth_runtime::{BlockingPermit, allow_blocking};
use plinth_service::{Exit, Reply};
use plinth_types::Tag;
use tokio::sync::mpsc;
use tokio::task::yield_now;
use tokio::time::{Instant, sleep_until};

use crate::format::records::Found;
use crate::shard::stream::Stream;
use crate::support::command::{Command, refuse, respond};
use crate::support::env::Env;
use crate::support::shards::Shards;
use crate::tasks::feed::Feed;
use crate::tasks::file_collector::FileCollector;
use crate::tasks::flush::Flusher;
use crate::tasks::ingest::{Advance, Demand, Ingest};
use crate::tasks::kept_config::KeptConfig;
use crate::tasks::missed_epochs;
use crate::tasks::movement::{
    CopyReceiver, CopySource, Reshaped, Reshaper, SummarySource, serve_history, take_backfill_step,
};
use crate::tasks::read::{PastReader, Reader, ShardConfigReader};
use crate::tasks::repair::Repairer;
use crate::tasks::retention::{HistoryExpiry, adopt_hold};
use crate::tasks::scrub::Scrubber;
use crate::tasks::slicer::Slicer;
use crate::tasks::statistics::Statistics;

/// After this much work on commands, the driver lets the connections on its thread send the responses. They would otherwise
/// wait for every queued command, while their callers are idle.
const TIME_SLICE: Duration = Duration::from_millis(1);

pub(crate) struct Driver {
    env: Arc<Env>,
    shards: Shards,
    ingest: Ingest,
    slicer: Slicer,
    flusher: Flusher,
    reader: Reader,
    past_reader: PastReader,
    config_reader: ShardConfigReader,
    /// Held while `config_reader` has a query. It reads the disk in place, because no flush may begin meanwhile.
    blocking: Option<BlockingPermit>,
    feed: Feed,
    expiry: HistoryExpiry,
    file_collector: FileCollector,
    copy_source: CopySource,
    summary_source: SummarySource,
    copy_receiver: CopyReceiver,
    reshaper: Reshaper,
    kept_config: KeptConfig,
    statistics: Statistics,
    scrubber: Scrubber,
    repairer: Repairer,
}

impl Driver {
    pub(crate) fn new(env: Arc<Env>, found: Found) -> Driver {
        Driver {
            shards: Shards::restore(env.clone(), &found),
            kept_config: KeptConfig::restore(env.clone(), &found),
            ingest: Ingest::new(env.clone()),
            slicer: Slicer::new(env.clone()),
            flusher: Flusher::new(env.clone()),
            reader: Reader::new(env.clone()),
            past_reader: PastReader::new(env.clone()),
            config_reader: ShardConfigReader::new(env.clone(), found.lost),
            blocking: None,
            feed: Feed::new(env.clone()),
            expiry: HistoryExpiry::new(env.clone(), found.ancestors),
            file_collector: FileCollector::new(env.clone()),
            copy_source: CopySource::new(env.clone()),
            summary_source: SummarySource::new(env.clone()),
            copy_receiver: CopyReceiver::new(env.clone()),
            reshaper: Reshaper::new(env.clone()),
            statistics: Statistics::new(env.clone()),
            scrubber: Scrubber::new(env.clone()),
            repairer: Repairer::new(env.clone()),
            env,
        }
    }

    /// Runs until the mailbox closes, the disk fails, or an invariant is found broken.
    pub(crate) async fn run(mut self, commands: &mut mpsc::Receiver<Command>) -> Exit {
        let mut busy = Duration::ZERO;
        loop {
            if let Err(exit) = self.step(commands, &mut busy).await {
                return exit;
            }
            if self.blocking.is_some() && !self.config_reader.has_waiters() {
                self.blocking = None;
            }
            if busy >= TIME_SLICE {
                busy = Duration::ZERO;
                yield_now().await;
            }
        }
    }

    /// Handles one event. Finished writes come first and new commands last, so that a busy storage completes its work
    /// before it accepts more. The time that a command takes is added to `busy`.
    async fn step(
        &mut self,
        commands: &mut mpsc::Receiver<Command>,
        busy: &mut Duration,
    ) -> Result<(), Exit> {
        let deadline = self.resume_pulls().into_iter().chain(self.deadline()).min();
        let timer = sleep_until(deadline.unwrap_or_else(Instant::now));
        let shards = &mut self.shards;
        // `start_writes` follows every event that can make a write due, or remove an obstacle to one.
        tokio::select! {
            biased;
            write = self.flusher.written() => {
                let durable = self.flusher.finish(shards, write)?;
                self.on_flushed(&durable)?;
            }
            write = self.kept_config.written() => {
                self.kept_config.finish(write)?;
                self.start_writes()?;
            }
            write = self.copy_receiver.written() => {
                if let Some(tag) = self.copy_receiver.finish(shards, *write)? {
                    self.ingest.follow(shards, tag);
                }
                self.start_writes()?;
            }
            write = self.reshaper.written() => {
                if let Some(Reshaped { parents, children }) = self.reshaper.finish(shards, write)? {
                    self.expiry.add_ancestors(parents);
                    self.on_shards_changed(children);
                }
                self.start_writes()?;
            }
            step = self.expiry.next_step() => {
                self.expiry.finish(shards, step)?;
                self.start_writes()?;
            }
            round = self.file_collector.finished() => self.file_collector.finish(shards, *round)?,
            page = self.copy_source.read() => {
                self.copy_source.finish(shards, page);
                self.start_writes()?;
            }
            pull = self.ingest.fetched() => {
                let advance = self.ingest.apply(shards, pull)?;
                self.on_advance(advance)?;
            }
            due = self.slicer.due() => {
                let advance = self.slicer.apply(shards, due)?;
                self.on_advance(advance)?;
            }
            read = self.reader.fetched() => self.reader.resume(shards, *read),
            read = self.past_reader.read() => self.past_reader.finish(shards, *read),
            read = self.feed.read() => self.feed.finish(shards, *read),
            read = self.summary_source.read() => self.summary_source.finish(shards, *read)?,
            page = self.statistics.scanned() => self.statistics.finish(page),
            step = self.scrubber.scrubbed() => self.scrubber.finish(shards, *step),
            repair = self.repairer.finished() => self.repairer.finish(*repair),
            () = timer, if deadline.is_some() => {
                self.on_timer(Instant::now());
                self.start_writes()?;
            }
            command = commands.recv() => {
                let command = command.ok_or_else(Exit::clean)?;
                if matches!(command, Command::ShardConfig(..)) {
                    self.blocking = Some(allow_blocking().await);
                }
                let started = Instant::now();
                self.dispatch(command)?;
                *busy += started.elapsed();
            }
        }
        Ok(())
    }

    fn dispatch(&mut self, command: Command) -> Result<(), Exit> {
        let Driver { shards, statistics, .. } = self;
        match command {
            Command::Assign(assignment, reply) => self.check_and_assign(assignment, reply)?,
            Command::AssignChecked(assignment, discarding, reply) => {
                self.assign(assignment, discarding, reply)?
            }
            Command::LossReport(reply) => respond(reply, Ok(shards.loss_report())),
            Command::Read(query, reply) => self.reader.read(shards, query, reply),
            Command::Compare(request, reply) => self.reader.compare(shards, request, reply),
            Command::Past(request, reply) if PastReader::is_in_window(shards, &request) => {
                self.reader.read(shards, request.into(), reply);
            }
            Command::Past(request, reply) => self.past_reader.start(shards, request, reply),
            Command::ShardConfig(query, reply) => self.config_reader.query(shards, query, reply),
            Command::Changes(request, reply) => self.feed.subscribe(shards, request, None, reply),
            Command::FilteredChanges(it, reply) => {
                self.feed.subscribe(shards, it.changes, Some(it.filter), reply)
            }
            Command::AwaitKey(wait, reply) => self.feed.await_key(shards, wait, reply),
            Command::Keep(request, reply) => self.kept_config.keep(shards, *request, reply),
            Command::Kept(reply) => respond(reply, self.kept_config.read()),
            Command::Status(reply) => {
                let kept = &self.kept_config;
                respond(reply, Ok(shards.status(kept.format_level(), kept.epoch_start())));
            }
            Command::Checkpoint(offered, reply) => {
                respond(reply, Ok(statistics.exchange_checkpoint(*offered)));
            }
            Command::Scrub(request, reply) => self.scrub(request, reply),
            Command::Repair(request, reply) => self.repair(request, reply),
            Command::Estimate(ranges, reply) => respond(reply, Ok(statistics.estimate(&ranges))),
            Command::EstimateFolders(request, reply) => {
                respond(reply, statistics.estimate_folders(shards, &request));
            }
            Command::Measure(request, reply) => {
                respond(reply, statistics.measure(shards, &request))
            }
            Command::Sweep(request, reply) => {
                self.reshaper.sweep(shards, statistics, &request, reply)
            }
            Command::Defragment(reply) => self.file_collector.defragment(reply),
            Command::Space(reply) => respond(reply, self.file_collector.space(shards, statistics)),
            Command::Page(request, reply) => self.copy_source.serve(shards, request, reply),
            Command::History(request, reply) => serve_history(&self.env, shards, &request, reply),
            Command::Backfill(step) => {
                take_backfill_step(&self.env, shards, step);
                self.start_writes()?;
            }
            Command::Hold(request, reply) => {
                respond(reply, Ok(adopt_hold(&self.env, shards, request)))
            }
            Command::Summary(request, reply) => self.summary_source.serve(shards, request, reply),
            Command::Fetched(task, page, next) => {
                self.copy_receiver.on_fetched(shards, statistics, task, *page, next)?;
            }
            Command::Pulled(task, answer, next) => {
                let advance = self.ingest.on_pulled(shards, task, answer, next)?;
                self.on_advance(advance)?;
            }
            // If the system tag cannot be had, the other tags stop waiting for it.
            Command::Stalled(task, detail) => {
                if shards.of_task(task).is_some() {
                    shards.set_stall(task.tag, Some(detail));
                    self.ingest.follow_deferred(shards);
                }
            }
            Command::Dropped(task, detail, retry) => {
                self.copy_receiver.on_dropped(shards, task, detail, retry);
                self.ingest.follow_deferred(shards);
            }
        }
        Ok(())
    }

    fn scrub(&mut self, request: ScrubRequest, reply: Reply<ScrubProgress>) {
        let in_files = self.file_collector.damage();
        let unrepaired = in_files.filter(|error| !self.repairer.has_repaired(error));
        self.scrubber.start(&self.shards, self.ingest.damage().or(unrepaired), request, reply);
    }

    fn repair(&mut self, request: RepairRequest, reply: Reply<RepairResponse>) {
        self.repairer.start(&self.shards, self.scrubber.damaged_value(), request, reply);
    }

    /// Takes an assignment at once, unless the epochs that this storage has missed must be checked first.
    fn check_and_assign(
        &mut self,
        assignment: Assignment,
        reply: Reply<Nothing>,
    ) -> Result<(), Exit> {
        let Some(seen) = self.shards.missed_since(&assignment) else {
            return self.assign(assignment, None, reply);
        };
        missed_epochs::check(&self.env, assignment, seen, self.shards.newest_commit(), reply);
        Ok(())
    }

    fn assign(
        &mut self,
        assignment: Assignment,
        discarding: Option<Generation>,
        reply: Reply<Nothing>,
    ) -> Result<(), Exit> {
        let generation = assignment.generation;
        let tags = match self.shards.assign(assignment, discarding, self.reshaper.is_writing())? {
            Ok(tags) => tags,
            Err(refusal) => {
                refuse(reply, refusal);
                return Ok(());
            }
        };
        self.ingest.end_assignment();
        self.copy_receiver.end_assignment();
        // The write that found the disk full may have been of a tag that is now released. Any other will fail again.
        self.env.clear_disk_full();
        self.env.context.set_epoch(generation.epoch);
        self.env.context.set_state("assigned");
        tracing::info!(
            epoch = generation.epoch.0,
            recovery_version = generation.recovery_version.0,
            first_version = generation.first_version.0,
            "takes up the epoch"
        );
        self.on_shards_changed(tags);
        self.start_writes()?;
        respond(reply, Ok(Nothing {}));
        Ok(())
    }

    /// Starts to copy or follow newly assigned tags, and retries the waiting requests. Those of an earlier epoch, or for
    /// keys that have moved away, are now refused.
    fn on_shards_changed(&mut self, assigned: Vec<Tag>) {
        for tag in assigned {
            if !self.copy_receiver.fetch(&mut self.shards, tag) {
                self.ingest.follow_in_turn(&mut self.shards, tag);
            }
        }
        self.reader.retry_all(&mut self.shards);
        self.feed.retry_all(&mut self.shards);
    }

    fn on_advance(&mut self, advance: Option<Advance>) -> Result<(), Exit> {
        let Some(Advance { tag, applied, committed_before }) = advance else { return Ok(()) };
        let newest = self.shards.streams().map(Stream::version).max();
        self.env.context.set_version(newest.unwrap_or(applied));
        self.reader.on_advance(&mut self.shards, applied);
        self.feed.on_advance(&mut self.shards, tag, committed_before);
        self.slicer.start(&mut self.shards);
        self.shards.show();
        self.start_writes()
    }

    fn on_flushed(&mut self, durable: &[Tag]) -> Result<(), Exit> {
        if durable.is_empty() {
            // The disk is full. The timer retries; an urgent flush would otherwise repeat without a pause.
            return Ok(());
        }
        // These requests read the disk between two flushes, so they come before the next one begins.
        if durable.contains(&Tag::SYSTEM) {
            self.config_reader.on_flushed(&self.shards);
        }
        self.copy_source.retry(&mut self.shards);
        self.shards.show();
        self.start_writes()
    }

    /// Begins the writes that are due. The handover comes first: it needs a moment without a flush
    /// in flight, which a busy tag would otherwise never leave it.
    fn start_writes(&mut self) -> Result<(), Exit> {
        let Driver { shards, statistics, .. } = self;
        self.ingest.follow_deferred(shards);
        if !shards.awaits_system_transaction() {
            self.reshaper.start_handover(shards, statistics, self.kept_config.durable())?;
        }
        if let Some(kept) = self.kept_config.durable() {
            shards.holds_mut().configure(&kept.config);
        }
        self.flusher.start(shards, statistics, self.copy_source.has_waiters())?;
        self.expiry.schedule(shards);
        self.file_collector.schedule();
        Ok(())
    }

    /// Returns the end of the next pause of a puller that no request needs.
    fn resume_pulls(&mut self) -> Option<Instant> {
        let demand = Demand {
            reads: self.reader.has_waiters(),
            watches: self.feed.has_waiters(),
            pages: self.copy_source.has_waiters(),
            shard_config: self.config_reader.has_waiters(),
        };
        self.ingest.resume_paused(&mut self.shards, demand)
    }

    fn deadline(&self) -> Option<Instant> {
        let deadlines = [
            self.flusher.deadline(&self.shards),
            self.reader.deadline(),
            self.feed.deadline(),
            self.config_reader.deadline(&self.shards),
            self.copy_source.deadline(),
            self.expiry.deadline(),
            self.file_collector.deadline(),
            self.reshaper.deadline(),
        ];
        deadlines.into_iter().flatten().min()
    }

    fn on_timer(&mut self, now: Instant) {
        self.reader.on_timer(&mut self.shards, now);
        self.feed.on_timer(&mut self.shards, now);
        self.config_reader.on_timer(&self.shards, now);
        self.copy_source.retry(&mut self.shards);
        self.expiry.on_timer(&mut self.shards, self.kept_config.durable(), now);
        self.file_collector.on_timer(&mut self.shards, now);
        self.reshaper.on_timer(now);
    }
}
