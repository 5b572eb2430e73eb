//! Pulls, which wait for new entries or for old ones to be read from the disk on another thread.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use plinth_api::log::{Entry, Generation, PullAnswer, PullQuery};
use plinth_store::Store;
use plinth_types::Version;
use tokio::time::Instant;

use super::{Driver, Reply, answer};
use crate::config::LONGEST_WAIT;
use crate::faults;
use crate::machine::{Spilled, entry_bytes};
use crate::records::OnDisk;
use crate::refusal::Refusal;

/// The most entries that are read from the disk at a time.
const READ_ENTRIES: usize = 1_000;

pub(super) struct WaitingPull {
    query: PullQuery,
    pub(super) deadline: Instant,
    reply: Reply<PullAnswer>,
}

/// The result of a read from the disk, with the pull that needs it.
pub(super) struct DiskRead {
    pull: WaitingPull,
    /// The log's generation when the read began. Another one may have rewritten the entries.
    generation: Option<Generation>,
    result: Result<Fetched, Refusal>,
}

/// Every spilled entry above `after` and up to `through`.
#[derive(Default)]
pub(super) struct Fetched {
    after: Version,
    pub(super) through: Version,
    pub(super) entries: Vec<Entry>,
    /// The range that a pull or compaction needed beyond that.
    pub(super) miss: Cell<Option<(Version, Version)>>,
}

impl Fetched {
    /// Reads entries until they have about `bytes`. Blocks.
    fn read(
        store: &dyn Store,
        after: Version,
        mut through: Version,
        bytes: u64,
    ) -> Result<Fetched, Refusal> {
        let (mut entries, mut last, mut read) = (Vec::new(), after, 0);
        while let Some(entry) = OnDisk(store).next(last, through)? {
            (last, read) = (entry.version, read + entry_bytes(&entry));
            entries.push(entry);
            if read >= bytes || entries.len() >= READ_ENTRIES {
                through = last;
                break;
            }
        }
        Ok(Fetched { after, through, entries, miss: Cell::new(None) })
    }

    fn first_above(&self, after: Version) -> Option<&Entry> {
        self.entries.get(self.entries.partition_point(|entry| entry.version <= after))
    }
}

impl Spilled for Fetched {
    fn next(&self, after: Version, through: Version) -> Result<Option<Entry>, Refusal> {
        Ok(self.first_above(after).filter(|entry| entry.version <= through).cloned())
    }

    fn has(&self, after: Version, through: Version) -> bool {
        let has =
            after >= self.after && (through <= self.through || self.first_above(after).is_some());
        if !has {
            self.miss.set(Some((after, through)));
        }
        has
    }
}

impl Driver {
    pub(super) fn pull(&mut self, mut query: PullQuery, reply: Reply<PullAnswer>) {
        faults::on_pull(self.context.runtime(), &self.machine, &mut query);
        if self.pulls.len() >= self.limits.pulls {
            self.pulls.retain(|pull| !pull.reply.is_closed());
        }
        let deadline = Instant::now() + Duration::from_millis(query.wait_ms).min(LONGEST_WAIT);
        self.serve(WaitingPull { query, deadline, reply }, &Fetched::default());
    }

    /// Answers a pull at once. Returns `None` if it fails or needs the disk.
    pub(super) fn answer_from_memory(&self, query: &PullQuery) -> Option<PullAnswer> {
        let fetched = Fetched::default();
        match self.machine.pull(query, &fetched).ok()? {
            None => (!self.redirects_pulls()).then(|| self.machine.nothing_new(query)),
            Some(found) => {
                (fetched.miss.get().is_none() || found.end > query.after).then_some(found)
            }
        }
    }

    /// Returns true if a pull has no reason to wait.
    pub(super) fn has_news(&self, query: &PullQuery) -> bool {
        let probe = PullQuery { limit_bytes: 0, ..query.clone() };
        !matches!(self.machine.pull(&probe, &Fetched::default()), Ok(None))
    }

    /// Answers a pull from memory and the fetched entries, or lets it wait.
    fn serve(&mut self, pull: WaitingPull, fetched: &Fetched) {
        let is_full = self.pulls.len() + self.disk_reads.len() >= self.limits.pulls;
        let result = match (self.machine.pull(&pull.query, fetched), fetched.miss.get()) {
            (Ok(Some(found)), Some(miss)) if found.end == pull.query.after && !is_full => {
                return self.read_from_disk(pull, miss);
            }
            (Ok(Some(found)), miss) if miss.is_none() || found.end > pull.query.after => Ok(found),
            (Ok(None), _) if self.redirects_pulls() => {
                Err(Refusal::CatchingUp { end: self.machine.end() })
            }
            (Ok(None), _) if pull.query.wait_ms == 0 => Ok(self.machine.nothing_new(&pull.query)),
            (Ok(None), _) if !is_full => return self.pulls.push(pull),
            (Ok(_), _) => Err(Refusal::Full { what: "pulls that wait" }),
            (Err(refusal), _) => Err(refusal),
        };
        answer(pull.reply, result);
    }

    fn read_from_disk(&mut self, pull: WaitingPull, range: (Version, Version)) {
        let generation = self.machine.generation();
        let read = self.fetch(range, pull.query.limit_bytes.min(self.limits.pull_bytes));
        self.disk_reads.push(read.map(move |result| DiskRead { pull, generation, result }).boxed());
    }

    /// Reads about `bytes` of the first entries in a range on another thread.
    pub(super) fn fetch(
        &self,
        (after, through): (Version, Version),
        bytes: u64,
    ) -> BoxFuture<'static, Result<Fetched, Refusal>> {
        let (runtime, store) = (self.context.runtime().clone(), Arc::clone(&self.store));
        async move { runtime.unblock(move || Fetched::read(&*store, after, through, bytes)).await }
            .boxed()
    }

    pub(super) fn resume_pull(&mut self, read: DiskRead) {
        let DiskRead { pull, generation, result } = read;
        self.note_damage(&result);
        match result {
            Ok(fetched) if generation == self.machine.generation() => self.serve(pull, &fetched),
            Ok(_) => self.serve(pull, &Fetched::default()),
            Err(refusal) => answer(pull.reply, Err(refusal)),
        }
    }

    pub(super) fn end_pulls(&mut self) {
        let now = Instant::now();
        let expired: Vec<_> = self.pulls.extract_if(.., |pull| pull.deadline <= now).collect();
        for pull in expired {
            answer(pull.reply, Ok(self.machine.nothing_new(&pull.query)));
        }
        self.wake_shared_pulls();
    }

    /// Returns the versions whose advance ends the wait of a pull.
    pub(super) fn offer(&self) -> (Version, Version) {
        let readable = self.machine.readable();
        (readable, self.machine.known_committed().min(readable))
    }

    pub(super) fn wake_pulls(&mut self) {
        self.offered = self.offer();
        for pull in std::mem::take(&mut self.pulls) {
            self.serve(pull, &Fetched::default());
        }
        self.wake_shared_pulls();
    }
}
