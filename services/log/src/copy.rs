//! Replaying: a log that lacks data takes it from the logs that have it, before it serves an epoch.
//!
//! | the log | copies | memory |
//! |---|---|---|
//! | is new, or belongs to an obsolete layout | everything, written to disk page by page | one page |
//! | missed the last batches of its generation | those batches | what was in flight |
//! | is kept, and is given another tag | that tag, merged into its own entries page by page | one page |

use std::collections::VecDeque;
use std::time::Duration;

use plinth_api::log::{Assignment, Entry, Generation, PULL, PullQuery, STATUS};
use plinth_api::{CallError, Endpoint, ErrorCode, Nothing, Problem, Target};
use plinth_service::Context;
use plinth_types::{Epoch, Pid, Tag, Version};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::Instant;

use crate::config::Limits;
use crate::machine::{
    Copied, Holdings, copies_everything, entry_bytes, merge_by_version, starts_over,
};

/// A copy is written to disk whenever this many bytes have arrived.
const PAGE_BYTES: u64 = 8 << 20;
/// How long the first attempt at a request may take. A connection that is stuck is replaced after this time.
const PATIENCE: Duration = Duration::from_secs(1);
/// How long a source may be silent.
const SILENCE: Duration = Duration::from_secs(5);

/// What a step of a copy has brought.
pub(crate) enum Progress {
    /// Entries for [`crate::machine::Machine::stage`], and the copy to continue once they are written.
    Page {
        entries: Vec<Entry>,
        is_first: bool,
        rest: Box<Copier>,
    },
    /// Entries for [`crate::machine::Machine::merge_page`], and the copy to continue once they are written.
    Merge {
        entries: VecDeque<Entry>,
        rest: Box<Copier>,
    },
    Done(Vec<Copied>),
}

/// The handling of copied entries until the copy is complete.
#[derive(Clone, Copy)]
enum Paging {
    /// The entries stay in memory, because the log's own data is needed until then.
    None,
    /// The entries overwrite the log's own data.
    Stage { is_first: bool },
    /// The entries up to this version are merged into the log's own entries.
    Merge { through: Version },
}

/// The copy of one tag.
struct Cursor {
    source: Pid,
    /// The source has sent everything up to here.
    position: Version,
    copied: Copied,
}

/// Copies every tag that an assignment names a source for, up to the recovery version. A merge ends where the log does, which
/// then catches up if it is behind.
pub(crate) struct Copier {
    context: Context,
    limits: Limits,
    generation: Generation,
    cursors: Vec<Cursor>,
    /// The last version to copy.
    end: Version,
    paging: Paging,
}

impl Copier {
    /// Asks the sources what they have, and takes the first step. `merges_through` is from
    /// [`crate::machine::Machine::merges_through`].
    ///
    /// # Errors
    /// A source does not answer, or lacks what it should have.
    #[expect(clippy::result_large_err, reason = "cheap beside the wait for a peer or a disk")]
    pub(crate) async fn start(
        context: Context,
        limits: Limits,
        assignment: Assignment,
        own: Holdings,
        merges_through: Option<Version>,
    ) -> Result<Progress, Problem> {
        let generation = assignment.generation;
        let own_epoch = own.generation.map(|own| own.epoch);
        let mut cursors = Vec::new();
        let mut is_obsolete = own_epoch.is_none() || starts_over(&assignment);
        let mut is_prefix =
            !is_obsolete && merges_through.is_none() && own.end < generation.recovery_version;
        for source in &assignment.copy {
            let status = ask(&context, &source.pid, &STATUS, &Nothing {}, generation.epoch).await?;
            // A log keeps only recorded configurations, so a layout without this log has been recorded.
            is_obsolete |= status.config.is_some_and(|(epoch, _)| Some(epoch) > own_epoch);
            // Logs of one generation receive the same batches in the same order.
            let last = status.generations.iter().rfind(|it| it.epoch < generation.epoch);
            is_prefix &= last == own.generation.as_ref();
            for &tag in &source.tags {
                let extent = status.tags.iter().find(|extent| extent.tag == tag);
                let popped = extent.ok_or_else(|| lacks(&source.pid, tag))?.popped;
                is_prefix &= own.tags.contains(&tag) && popped <= own.end;
                let (after, known_committed, entries, sizes) = Default::default();
                let copied = Copied { tag, popped, after, known_committed, entries, sizes };
                cursors.push(Cursor { source: source.pid.clone(), position: popped, copied });
            }
        }
        if is_prefix {
            context.runtime().mark("log.copied_tail");
            for cursor in &mut cursors {
                (cursor.position, cursor.copied.after) = (own.end, own.end);
            }
        }

        let may_stage = is_obsolete && !is_prefix && copies_everything(&assignment);
        let (end, paging) = match merges_through {
            Some(through) => (own.end.min(generation.recovery_version), Paging::Merge { through }),
            None if may_stage => (generation.recovery_version, Paging::Stage { is_first: true }),
            None => (generation.recovery_version, Paging::None),
        };
        Box::new(Copier { context, limits, generation, cursors, end, paging }).step().await
    }

    /// Copies until the end, or until a page is to be written.
    ///
    /// # Errors
    /// As [`Copier::start`].
    #[expect(clippy::result_large_err, reason = "cheap beside the wait for a peer or a disk")]
    pub(crate) async fn step(mut self: Box<Self>) -> Result<Progress, Problem> {
        let (epoch, end) = (self.generation.epoch, self.end);
        let mut bytes = 0;
        // The tag that is furthest behind goes first, so that all advance together.
        while let Some(cursor) = self.cursors.iter_mut().min_by_key(|cursor| cursor.position)
            && cursor.position < end
        {
            let (tag, after, limit_bytes) =
                (cursor.copied.tag, cursor.position, self.limits.pull_bytes);
            let query = PullQuery {
                tag,
                epoch,
                after,
                known_committed: Version::ZERO,
                wait_ms: 0,
                limit_bytes,
            };
            let answer = ask(&self.context, &cursor.source, &PULL, &query, epoch).await?;
            if answer.end <= after {
                return Err(lacks(&cursor.source, tag));
            }
            cursor.position = answer.end;
            cursor.copied.known_committed =
                cursor.copied.known_committed.max(answer.known_committed);
            bytes += answer.entries.iter().map(entry_bytes).sum::<u64>();
            let entries = answer.entries.into_iter();
            cursor.copied.entries.extend(entries.filter(|entry| entry.version <= end));

            if bytes <= self.limits.memory_bytes.min(PAGE_BYTES) {
                continue;
            }
            if let Paging::Stage { is_first } = self.paging {
                let entries = self.take_staged();
                if !entries.is_empty() {
                    self.paging = Paging::Stage { is_first: false };
                    return Ok(Progress::Page { entries, is_first, rest: self });
                }
            } else if let Some(entries) = self.take_merged() {
                return Ok(Progress::Merge { entries, rest: self });
            }
        }

        if let Some(entries) = self.take_merged() {
            return Ok(Progress::Merge { entries, rest: self });
        }
        Ok(Progress::Done(self.cursors.into_iter().map(|cursor| cursor.copied).collect()))
    }

    /// Takes the entries that are complete for every tag and committed. Later ones stay in memory, because a recovery
    /// may still truncate them.
    fn take_staged(&mut self) -> Vec<Entry> {
        let committed = self.cursors.iter().map(|cursor| cursor.copied.known_committed).max();
        let page = self.take_page(committed.unwrap_or_default());
        if let Some(last) = page.last() {
            self.cursors.iter_mut().for_each(|cursor| cursor.copied.after = last.version);
        }
        page
    }

    /// Takes the entries that can be merged now, if there are any.
    fn take_merged(&mut self) -> Option<VecDeque<Entry>> {
        let Paging::Merge { through } = self.paging else { return None };
        Some(VecDeque::from(self.take_page(through))).filter(|page| !page.is_empty())
    }

    /// Takes the entries up to `limit` that are complete for every tag.
    fn take_page(&mut self, limit: Version) -> Vec<Entry> {
        let through = self.cursors.iter().map(|cursor| cursor.position).fold(limit, Version::min);
        let taken = self.cursors.iter_mut().flat_map(|cursor| {
            let Copied { entries, sizes, .. } = &mut cursor.copied;
            let count = entries.partition_point(|entry| entry.version <= through);
            entries.drain(..count).inspect(move |entry| sizes.add(entry))
        });
        merge_by_version(taken)
    }
}

/// Asks a source, and again as long as it may only be late.
#[expect(clippy::result_large_err, reason = "cheap beside the wait for a peer or a disk")]
async fn ask<Req: Serialize, Resp: DeserializeOwned>(
    context: &Context,
    source: &Pid,
    endpoint: &Endpoint<Req, Resp>,
    request: &Req,
    epoch: Epoch,
) -> Result<Resp, Problem> {
    let target = Target::from(source);
    let call = |limit| context.peers().call(&target, endpoint, request, Some(epoch), limit);
    repeat_while_late(call, || context.transport().arrivals_from(&target)).await.map_err(|error| {
        Problem::new(ErrorCode::PeerUnavailable, format!("can't copy from {source}: {error}"))
    })
}

/// Repeats a call with longer time limits until its peer has been silent for [`SILENCE`]. `arrivals` grows while the peer
/// sends anything.
async fn repeat_while_late<T, F: Future<Output = Result<T, CallError>>>(
    call: impl Fn(Duration) -> F,
    arrivals: impl Fn() -> u64,
) -> Result<T, CallError> {
    let (mut limit, mut deadline) = (PATIENCE, Instant::now() + SILENCE);
    loop {
        let before = arrivals();
        let error = match call(limit).await {
            Err(error) if error.is_late() => error,
            result => return result,
        };

        // If the source itself has given up, the bytes were its refusal, and a longer limit cannot help.
        let is_arriving = matches!(error, CallError::Transport(_)) && arrivals() > before;
        if is_arriving {
            (limit, deadline) = (limit * 2, Instant::now() + SILENCE);
        } else if Instant::now() < deadline {
            // The source may be reading from a slow disk, which another short attempt would only begin again.
            limit = deadline.saturating_duration_since(Instant::now()).max(PATIENCE);
        } else {
            return Err(error);
        }
    }
}

fn lacks(source: &Pid, tag: Tag) -> Problem {
    let detail =
        format!("{source} does not hold tag {tag} up to the recovery version: name another source");
    Problem::new(ErrorCode::PeerUnavailable, detail)
}

#[cfg(test)]
mod tests {
    use plinth_api::TransportError;
    use tokio::time::{sleep, timeout};

    use super::*;

    /// Asks a source whose `response` takes `seconds`. Returns whether the call succeeded, and after how many seconds.
    async fn outcome(response: Result<(), CallError>, seconds: u64, sends: bool) -> (bool, u64) {
        let (began, response) = (Instant::now(), &response);
        let call = |limit: Duration| async move {
            match timeout(limit, sleep(Duration::from_secs(seconds))).await {
                Ok(()) => response.clone(),
                Err(_) => {
                    Err(TransportError::Timeout { peer: "log".to_owned(), after_ms: 0 }.into())
                }
            }
        };
        let arrivals = || if sends { began.elapsed().as_secs() } else { 0 };
        let result = repeat_while_late(call, arrivals).await;
        (result.is_ok(), began.elapsed().as_secs())
    }

    #[tokio::test(start_paused = true)]
    async fn a_source_gets_more_time_only_while_its_response_is_arriving() {
        assert_eq!(outcome(Ok(()), 20, true).await, (true, 1 + 2 + 4 + 8 + 16 + 20));
        assert_eq!(outcome(Ok(()), 3, false).await, (true, 1 + 3));
        assert_eq!(outcome(Ok(()), 20, false).await, (false, 5));

        let refusal = Problem::new(ErrorCode::DeadlineExceeded, "too slow");
        assert_eq!(outcome(Err(refusal.into()), 1, true).await, (false, 5));
    }
}
