//! Several logs that commit on a majority. The test acts as their proxy, director and driver, and knows their history.

use plinth_api::log::{
    Assignment, CatchUpPage, CatchUpRequest, CatchUpSource, Entry, Generation, PopRequest,
    TagMembers,
};
use plinth_log::machine::{PageSource, Pushed};
use plinth_log::{Limits, Refusal};
use plinth_types::{Incarnation, Pid, Tag, Version};

use crate::fixture::{Log, MEMBERS, USER, assignment, entry, generation};

pub(crate) const BOTH: &[Tag] = &[Tag::SYSTEM, USER];

/// The entries of a page. They are few, so that most gaps take several pages.
pub(crate) const PAGE_ENTRIES: usize = 3;

/// Returns the process of the log at this position.
pub(crate) fn pid(log: usize) -> Pid {
    Pid {
        node: "node-1".parse().unwrap(),
        os_pid: 1,
        incarnation: Incarnation(log as u64),
        address: "there:1".to_owned(),
    }
}

fn restricted(entry: &Entry, tags: &[Tag]) -> Entry {
    let mut entry = entry.clone();
    entry.messages.retain(|message| tags.contains(&message.tag));
    entry
}

pub(crate) struct Quorum {
    pub(crate) logs: Vec<Log>,
    /// Each log's tags in the current epoch.
    pub(crate) tags: Vec<Vec<Tag>>,
    pub(crate) generation: Generation,
    /// The batches that no recovery has discarded, with all of their tags.
    pub(crate) history: Vec<Entry>,
    pub(crate) committed: Version,
    /// The logs that the last recovery has vouched for, with their tags in the previous epoch.
    survivors: Vec<(usize, Vec<Tag>)>,
}

impl Quorum {
    /// Starts epoch 1 with a log for each list of tags.
    pub(crate) fn new(tags: &[&[Tag]], memory_bytes: u64) -> Quorum {
        let limits = Limits { memory_bytes, pull_entries: PAGE_ENTRIES, ..Limits::default() };
        let mut quorum = Quorum {
            logs: tags.iter().map(|_| Log::with(limits)).collect(),
            tags: tags.iter().map(|own| own.to_vec()).collect(),
            generation: generation(1, Version::ZERO),
            history: Vec::new(),
            committed: Version::ZERO,
            survivors: Vec::new(),
        };
        (0..tags.len()).for_each(|log| quorum.join(log, None));
        quorum
    }

    /// Begins the next epoch by locking these logs, and returns the highest of their ends as the recovery version.
    pub(crate) fn recover(&mut self, locked: &[usize]) -> Version {
        let epoch = self.generation.epoch.0 + 1;
        let ends = locked.iter().map(|log| self.logs[*log].lock(epoch).unwrap().end);
        let recovery_version = ends.max().unwrap();
        assert!(recovery_version >= self.committed, "invariant 5: a commit is lost");

        let complete = locked.iter().filter(|it| self.logs[**it].machine.end() == recovery_version);
        self.survivors = complete.map(|log| (*log, self.tags[*log].clone())).collect();
        self.history.retain(|entry| entry.version <= recovery_version);
        self.generation = generation(epoch, recovery_version);
        recovery_version
    }

    pub(crate) fn assignment(&self, log: usize, keeps: Option<&[Tag]>) -> Assignment {
        let survivors = self.survivors.iter().map(|(other, tags)| (*other, tags, true));
        let members = self.tags.iter().enumerate().map(|(other, tags)| (other, tags, false));
        let others = survivors.chain(members).filter(|(other, ..)| *other != log);
        let sources = others.map(|(other, tags, is_survivor)| CatchUpSource {
            pid: pid(other),
            tags: tags.clone(),
            is_survivor,
        });

        let teams = self.tags[log].iter().map(|&tag| TagMembers { tag, members: MEMBERS.to_vec() });
        Assignment {
            tags: teams.collect(),
            majority: true,
            keeps: keeps.map(<[Tag]>::to_vec),
            sources: sources.collect(),
            ..assignment(self.generation.epoch.0, self.generation.recovery_version)
        }
    }

    pub(crate) fn join(&mut self, log: usize, keeps: Option<&[Tag]>) {
        let assignment = self.assignment(log, keeps);
        self.logs[log].take_up_with(&assignment, Vec::new()).unwrap();
    }

    /// Adds a batch to the history, without pushing it.
    pub(crate) fn next_batch(&mut self, tags: &[Tag]) -> Entry {
        let prev = self.history.last().map_or(Version::ZERO, |last| last.version);
        let version = prev.plus(10).max(self.generation.first_version);
        let batch = entry(self.generation.epoch.0, prev, version, self.committed, tags);
        self.history.push(batch.clone());
        batch
    }

    pub(crate) fn push(&mut self, log: usize, batch: &Entry) -> Result<Pushed, Refusal> {
        self.logs[log].machine.push(restricted(batch, &self.tags[log]))
    }

    /// Commits `count` batches of these tags on some of the logs, and returns the last one.
    pub(crate) fn commit(&mut self, count: usize, tags: &[Tag], logs: &[usize]) -> Entry {
        for _ in 0..count {
            let batch = self.next_batch(tags);
            for &log in logs {
                assert_eq!(self.push(log, &batch), Ok(Pushed::Appended));
                self.logs[log].sync();
            }
            self.committed = batch.version;
        }
        self.history.last().unwrap().clone()
    }

    /// Pops a version for all members, without a write. Returns true if the log accepts that.
    pub(crate) fn pop(&mut self, log: usize, tag: Tag, version: Version) -> bool {
        let epoch = self.generation.epoch;
        let pops = MEMBERS.map(|store| PopRequest { epoch, tag, store, version });
        !self.logs[log].machine.pop_all(&pops).contains(&false)
    }

    /// Returns a source's response, with entries from its disk if it needs them.
    pub(crate) fn page(
        &self,
        source: usize,
        request: &CatchUpRequest,
    ) -> Result<CatchUpPage, Refusal> {
        let Log { machine, disk, .. } = &self.logs[source];
        match machine.page(request)? {
            PageSource::Memory(page) => Ok(page),
            PageSource::Disk { after, through } => {
                let is_wanted = |entry: &&Entry| after < entry.version && entry.version <= through;
                let read: Vec<&Entry> =
                    disk.0.entries.iter().filter(is_wanted).take(PAGE_ENTRIES).collect();
                let end = read.get(PAGE_ENTRIES - 1).map_or(through, |last| last.version);
                machine.page_of(request, read, end)
            }
        }
    }

    /// Sends a log's requests, and returns the pages if every source had something newer. The others are demoted.
    pub(crate) fn fetch(&mut self, log: usize) -> Option<Vec<CatchUpPage>> {
        let requests = self.logs[log].machine.page_requests();
        let mut pages = Vec::new();
        for (source, request) in &requests {
            match self.page(usize::try_from(source.incarnation.0).unwrap(), request) {
                Ok(page) if page.end > request.after => pages.push(page),
                Ok(_) | Err(_) => self.logs[log].machine.demote_source(source),
            }
        }
        (pages.len() == requests.len()).then_some(pages)
    }

    /// Fetches and writes one round of pages. Returns true if the log has advanced.
    pub(crate) fn round(&mut self, log: usize) -> bool {
        let Some(pages) = self.fetch(log) else { return false };
        let has_advanced = self.logs[log].machine.append_pages(self.generation, pages);
        self.logs[log].sync();
        has_advanced
    }

    /// Runs rounds until the log knows of nothing that it lacks.
    pub(crate) fn catch_up(&mut self, log: usize) {
        let mut failures = 0;
        while self.logs[log].machine.is_behind() {
            failures = if self.round(log) { 0 } else { failures + 1 };
            assert!(failures <= self.logs.len(), "log {log} finds no source");
        }
        self.assert_prefix(log);
    }

    /// Checks invariant 17: storages get exactly the history between each tag's popped version and the log's end.
    pub(crate) fn assert_prefix(&self, log: usize) {
        let own = &self.logs[log];
        let end = own.machine.readable();
        assert!(end == Version::ZERO || self.history.iter().any(|batch| batch.version == end));

        for &tag in &self.tags[log] {
            let popped = own.machine.popped(tag);
            assert!(popped <= self.committed, "log {log} has dropped too much of tag {tag}");

            let (mut after, mut pulled) = (popped, Vec::new());
            while after < end {
                let answer = own.pull(tag, self.generation.epoch.0, after).unwrap();
                assert!(answer.end > after, "a pull advances");
                after = answer.end;
                pulled.extend(answer.entries);
            }

            let held = self.history.iter().filter(|it| popped < it.version && it.version <= end);
            let of_tag = held.map(|batch| restricted(batch, &[tag]));
            let expected: Vec<Entry> = of_tag.filter(|it| !it.messages.is_empty()).collect();
            assert_eq!(pulled, expected, "tag {tag} on log {log}");
        }
    }
}
