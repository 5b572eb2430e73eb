//! The logs' streams, as they arrive.

use std::collections::VecDeque;

use plinth_api::Target;
use plinth_api::commit_proxy::LogPeer;
use plinth_api::log::Entry;
use plinth_service::Exit;
use plinth_store::StoreError;
use plinth_telemetry::{deferred_span, record_epoch, record_version, set_parent_from_traceparent};
use plinth_types::{Epoch, Tag, Version};
use tokio::sync::watch;
use tokio::time::Instant;

use super::disk_reads::Suspended;
use super::pull_pauses::Puller;
use super::{CHECK, Driver, Watch, disk_failed};
use crate::log_client::{self, LogRoute, Next, Place, Pop, Pull, Pulled, Task};
use crate::prefetch::Prefetched;
use crate::shared_calls::SharedCalls;
use crate::stream::{Accepted, Stream, Unusable};
use crate::tables;
use crate::window::{Changes, ValueBudget};

/// The entries of a pull that are still to be applied.
pub(super) struct Apply {
    session: u64,
    tag: Tag,
    entries: VecDeque<Entry>,
    end: Version,
    known_committed: Version,
    /// The stream's committed version before the pull.
    committed: Version,
    puller: Puller,
}

impl Driver {
    /// Starts to pull a tag, and to pop it from every log that holds it.
    pub(super) fn follow(&mut self, tag: Tag, epoch: Epoch) {
        let Some(stream) = self.streams.get(&tag) else { return };
        let (from, durable) = (place(stream), watch::Sender::new(stream.durable().version));
        let mut logs = self.routes_to_logs(tag, epoch, stream.is_partial());
        for (_, log) in logs.clone() {
            let pop = Pop { epoch, tag, store: self.id, log, durable: durable.subscribe() };
            self.tasks.push(log_client::pop(&self.context, self.limits, pop));
        }
        self.durable.insert(tag, durable);
        if logs.is_empty() {
            return;
        }
        // Storages begin at different logs, so that the load spreads. A storage's shards prefer the same logs, so that
        // they share their pulls.
        let first = (self.id.0 % self.logs.len() as u128) as usize;
        logs.sort_by_key(|(index, _)| *index < first);
        let logs = logs.into_iter().map(|(_, log)| log).collect();
        let pull = Pull { session: self.session, epoch, tag, logs, from };
        self.tasks.push(log_client::pull(&self.context, self.limits, pull, self.sender.clone()));
    }

    /// Returns the logs that hold a tag, each with its index in the assignment.
    fn routes_to_logs(
        &mut self,
        tag: Tag,
        epoch: Epoch,
        is_shared: bool,
    ) -> Vec<(usize, LogRoute)> {
        let holders = self.logs.iter().enumerate().filter(|(_, log)| log.tags.contains(&tag));
        let route = |(index, log): (usize, &LogPeer)| {
            let target = Target::from(&log.peer.pid);
            let start = || {
                let (calls, serve) = SharedCalls::new(
                    self.context.clone(),
                    target.clone(),
                    epoch,
                    self.limits.peer_timeout,
                );
                self.tasks.push(Task::new(self.context.scope().spawn("sharing", serve)));
                calls
            };
            let shared =
                is_shared.then(|| self.shared_calls.entry(index).or_insert_with(start).clone());
            (index, LogRoute { target, shared })
        };
        holders.map(route).collect()
    }

    /// Whether a recovery waits for the system transaction to be on this disk. Nothing else is pulled or
    /// written until then: users' data may be far behind, and nobody commits or reads any before that.
    pub(super) fn awaits_system_transaction(&self) -> bool {
        let system =
            self.streams.get(&Tag::SYSTEM).filter(|_| !self.stuck.contains_key(&Tag::SYSTEM));
        system.is_some_and(Stream::awaits_first_version)
    }

    /// Follows the logs for users' data, once the system transaction is on disk.
    pub(super) fn follow_users(&mut self) {
        if self.behind.is_empty() || self.awaits_system_transaction() {
            return;
        }
        for tag in std::mem::take(&mut self.behind) {
            self.follow(tag, self.fence.epoch());
        }
    }

    pub(super) fn pulled(&mut self, pulled: Pulled) -> Result<(), Exit> {
        let Pulled { session, tag, answer, next } = pulled;
        // An answer to an assignment that is over is dropped, and its puller ends.
        let Some(stream) = self.streams.get_mut(&tag).filter(|_| session == self.session) else {
            return Ok(());
        };
        let accepted = match stream.accept(answer) {
            // A deliberate fault: whatever a log has counts as committed.
            Ok(accepted) if self.context.runtime().fault("storage.take_all_for_committed") => {
                Accepted { known_committed: accepted.end, ..accepted }
            }
            Ok(accepted) => accepted,
            Err(unusable @ Unusable::Superseded(_)) => {
                tracing::info!(%tag, %unusable, "nothing more is applied in this epoch");
                return Ok(());
            }
            Err(unusable @ Unusable::Misfit { .. }) => {
                tracing::error!(%tag, %unusable, "a log's answer is refused");
                let _ = next.send(Next::Other(place(stream)));
                return Ok(());
            }
        };
        let Accepted { entries, end, known_committed } = accepted;
        let puller = Puller { next, is_quiet: entries.is_empty() };
        let (entries, committed) = (entries.into(), stream.committed());
        let apply = Apply { session, tag, entries, end, known_committed, committed, puller };
        self.apply(apply, Prefetched::default())
    }

    /// Applies the entries of a pull up to the first one that needs the disk, and fetches the rows for the rest.
    pub(super) fn apply(
        &mut self,
        mut apply: Apply,
        mut prefetched: Prefetched,
    ) -> Result<(), Exit> {
        let Apply { session, tag, known_committed, .. } = apply;
        let window_bytes = self.window_limit(tag);
        let Some(stream) = self.streams.get_mut(&tag).filter(|_| session == self.session) else {
            return Ok(());
        };
        let (before, started_at) = (stream.committed(), stream.version());
        let view = prefetched.over(&self.fetcher);
        while let Some(entry) = apply.entries.front() {
            // What is left is pulled again once there is room: a small entry can make for large values.
            if stream.is_full(window_bytes, known_committed) {
                break;
            }
            if !self.context.runtime().fault("storage.skip_entry") {
                let span = entry
                    .traceparent
                    .as_deref()
                    .map(|parent| apply_span(&self.service, parent, entry));
                let _entered = span.as_ref().map(tracing::Span::enter);
                let left = window_bytes.saturating_sub(stream.window_bytes());
                let room = ValueBudget { clears: self.limits.clear_bytes.min(left), keys: left };
                match stream.apply(entry, &view, room) {
                    Ok(()) => {}
                    Err(StoreError::NotCached) => break,
                    Err(error) => return Err(disk_failed(&error)),
                }
            }
            apply.entries.pop_front();
        }
        let miss = view.into_miss();
        if stream.version() > started_at {
            // Rows of applied entries would pile up, and their pins would keep the window from shrinking.
            prefetched = Prefetched::default();
        }
        let end = if apply.entries.is_empty() { apply.end } else { stream.version() };
        let watching = self.watches.len() + self.early_watches.len() > 0
            && !self.context.runtime().fault("storage.forget_watches");
        // What is older than the window is forgotten by `advance`.
        let changed = if watching {
            stream.newly_committed(before, end, known_committed)
        } else {
            Changes::default()
        };
        stream.advance(end, known_committed, window_bytes);
        let committed = stream.committed();
        if self.context.runtime().fault("storage.pop_above_durable")
            && let Some(watched) = self.durable.get(&tag)
        {
            watched.send_replace(committed);
        }
        if let Some(miss) = miss {
            let likely = stream.lookups_to_apply(apply.entries.iter());
            let likely = likely.into_iter().map(|lookup| (tables::table(tag), lookup)).collect();
            self.suspend(Suspended::Apply(apply), prefetched, miss, likely);
        } else if stream.is_congested(window_bytes) {
            self.held.insert(tag, apply.puller.next);
        } else if end > known_committed && committed > apply.committed {
            // It has caught up, and commits go on.
            let until = Instant::now() + self.limits.pull_pause;
            self.pulls.pause(tag, until, apply.puller);
        } else {
            self.pull_next(tag, apply.puller);
        }
        self.advanced(tag, &changed)
    }

    /// Serves those who have waited for what a stream has now.
    fn advanced(&mut self, tag: Tag, changed: &Changes) -> Result<(), Exit> {
        let Some(stream) = self.streams.get(&tag) else { return Ok(()) };
        let (version, committed) = (stream.version(), stream.committed());
        self.lacks.remove(&tag);
        if self.stuck.remove(&tag).is_some() {
            self.show_streams();
        }
        let newest = self.streams.values().map(Stream::version).max();
        self.context.set_version(newest.unwrap_or(version));
        for (deadline, (request, reply)) in self.reads.take_through(version) {
            self.read(request, reply, deadline);
        }
        for (deadline, watch) in self.concerned(changed, committed) {
            self.watch(watch, deadline);
        }
        if tag != Tag::SYSTEM {
            self.tell_followers();
        }
        self.meters.show(&self.streams);
        self.flush()
    }

    /// Takes out the watches that have to look again.
    fn concerned(&mut self, changed: &Changes, committed: Version) -> Vec<(Instant, Watch)> {
        let keys = changed.rows.keys();
        let mut watches: Vec<_> = keys.flat_map(|key| self.watches.take(key)).collect();
        for range in &changed.cleared {
            watches.extend(self.watches.take_within(range));
        }
        watches.extend(self.early_watches.take_through(committed));
        watches
    }

    pub(super) fn show_streams(&self) {
        let result = match self.stuck.first_key_value() {
            None => Ok(()),
            Some((tag, detail)) => Err(format!("tag {tag} can't be pulled from any log: {detail}")),
        };
        self.context.set_check(CHECK, result);
    }
}

pub(super) fn place(stream: &Stream) -> Place {
    Place { after: stream.version(), known_committed: stream.known_committed() }
}

/// The span of an entry's application, in the trace of the transaction that it carries.
fn apply_span(service: &str, traceparent: &str, entry: &Entry) -> tracing::Span {
    let span = deferred_span("apply", service);
    set_parent_from_traceparent(&span, traceparent);
    record_epoch(&span, entry.epoch.0);
    record_version(&span, entry.version.0);
    span
}
