//! Commits concurrent small puts as a group: one request, one marker and one verdict, but a version for each (ADR 44).
//!
//! While few puts are in flight, each is committed by its caller. Further ones join the *open* group, which closes when any
//! earlier put ends, when it is full, or after [`MAX_WAIT`]. A task of its own commits the group, so that a caller that leaves
//! does not affect the others. If the cluster refuses the group, nothing of it has taken effect, and each member commits alone.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use plinth_api::commit_proxy::{Committed, GROUP_MEMBERS};
use plinth_runtime::Scope;
use plinth_system_config::Feature;
use plinth_types::Mutation;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout};

use super::{Commit, Commits};
use crate::attempts::Deadline;
use crate::error::ClientError;
use crate::faults;
use crate::timeline::{self, Stage};

/// The maximum size of a member's key and value. Larger puts gain little, and would slow the others down.
const MEMBER_BYTES: usize = 2 << 10;
/// So many puts may be in flight before the next one waits. Smaller groups would not repay the wait.
const DIRECT_PUTS: usize = 4;
/// The longest that a group stays open, in case the puts ahead of it are delayed or the proxy is distant.
const MAX_WAIT: Duration = Duration::from_millis(5);
/// A group has its first member's deadline. A put whose own differs by more than about this commits alone.
const DEADLINE_SPREAD: Duration = Duration::from_millis(100);

/// Decides which commits go to the proxy together.
pub(crate) struct Groups {
    scope: Scope,
    commits: Arc<Commits>,
    puts: Arc<Mutex<PendingPuts>>,
}

/// The small puts that have not ended.
#[derive(Default)]
struct PendingPuts {
    /// Their number, including the open group's.
    count: usize,
    open: Option<OpenGroup>,
}

/// A group that takes members until this is dropped, or until its task stops waiting.
struct OpenGroup {
    members: mpsc::Sender<Member>,
    deadline: Instant,
    obeys_fences: bool,
    _close: oneshot::Sender<()>,
}

struct Member {
    put: Mutation,
    /// Dropped if the group's task ends without an outcome.
    reply: oneshot::Sender<MemberOutcome>,
}

struct MemberOutcome {
    result: Result<Committed, ClientError>,
    /// The group's waits outside [`Stage::Commit`], if there were any.
    waits: Option<Arc<[(Stage, Duration)]>>,
}

/// Counts some puts as pending until it is dropped, and then closes the open group.
struct Flight<'a> {
    puts: &'a Mutex<PendingPuts>,
    count: usize,
}

enum Route<'a> {
    Alone(Option<Flight<'a>>),
    Grouped(oneshot::Receiver<MemberOutcome>),
}

impl Groups {
    pub(crate) fn new(scope: &Scope, commits: &Arc<Commits>) -> Groups {
        Groups { scope: scope.clone(), commits: Arc::clone(commits), puts: Arc::default() }
    }

    /// As [`Commits::commit`], but a small blind put may share its request with others.
    pub(crate) async fn commit(
        &self,
        commit: Commit,
        deadline: Deadline,
    ) -> Result<Committed, ClientError> {
        let _flight = match self.route(&commit, deadline) {
            Route::Alone(flight) => flight,
            Route::Grouped(outcome) => match wait_for_group(outcome).await {
                // The reason may concern only another member.
                Err(ClientError::Refused(_)) => None,
                result => return result,
            },
        };
        self.commits.commit(commit, deadline).await
    }

    fn route(&self, commit: &Commit, deadline: Deadline) -> Route<'_> {
        let Some(put) = small_blind_put(commit) else { return Route::Alone(None) };
        let is_eager = self.commits.env.runtime.fault("client.groups_eagerly");

        let mut puts = lock(&self.puts);
        let is_quiet = puts.open.is_none() && puts.count < DIRECT_PUTS && !is_eager;
        if is_quiet || !self.may_group() {
            puts.count += 1;
            return Route::Alone(Some(Flight { puts: &self.puts, count: 1 }));
        }

        let (reply, outcome) = oneshot::channel();
        let mut member = Member { put: put.clone(), reply };
        if let Some(open) = &puts.open
            && !open.members.is_closed()
        {
            // Callers on other threads take their deadlines in a slightly different order than they get here.
            let deadlines = open.deadline..=open.deadline + DEADLINE_SPREAD;
            if !deadlines.contains(&(deadline.at + MAX_WAIT))
                || open.obeys_fences != commit.obeys_fences
            {
                return Route::Alone(None);
            }
            match open.members.try_send(member) {
                Ok(()) => {
                    puts.count += 1;
                    return Route::Grouped(outcome);
                }
                Err(error) => member = error.into_inner(),
            }
        }

        // The new group replaces one that is full or has stopped waiting.
        let ((members, queue), (close, closed)) =
            (mpsc::channel(GROUP_MEMBERS.into()), oneshot::channel());
        let obeys_fences = commit.obeys_fences;
        let _ = members.try_send(member);
        puts.count += 1;
        puts.open = Some(OpenGroup { members, deadline: deadline.at, obeys_fences, _close: close });
        drop(puts);

        let (commits, puts) = (Arc::clone(&self.commits), Arc::clone(&self.puts));
        drop(self.scope.spawn("group commit", async move {
            let members = collect(queue, closed).await;
            let _flight = Flight { puts: &puts, count: members.len() };
            let work = commit_members(&commits, members, obeys_fences, deadline);
            timeline::record(Instant::now(), work).await;
        }));
        Route::Grouped(outcome)
    }

    /// A sampled request commits alone so that its trace is complete, and one during a recovery so that its timeline is.
    fn may_group(&self) -> bool {
        let followed = &self.commits.env.followed;
        followed.look(|it| it.supports(Feature::GroupCommits) && it.live.accepting_commits)
            == Some(true)
            && plinth_telemetry::current_traceparent().is_none()
    }
}

impl Drop for Flight<'_> {
    fn drop(&mut self) {
        let mut puts = lock(self.puts);
        puts.count -= self.count;
        puts.open = None;
    }
}

fn lock(puts: &Mutex<PendingPuts>) -> MutexGuard<'_, PendingPuts> {
    puts.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns the only mutation of a commit that can be a member. Such commits cannot conflict, so they can share a verdict.
fn small_blind_put(commit: &Commit) -> Option<&Mutation> {
    let [put @ Mutation::Set { key, value }] = commit.mutations.as_slice() else { return None };
    let is_member = commit.read_version.is_none()
        && commit.reads.is_empty()
        && commit.writes.is_empty()
        && commit.stamps.is_empty()
        && !commit.is_marked
        && !key.is_system()
        && key.0.len() + value.0.len() <= MEMBER_BYTES;
    is_member.then_some(put)
}

async fn wait_for_group(
    outcome: oneshot::Receiver<MemberOutcome>,
) -> Result<Committed, ClientError> {
    let _stage = timeline::enter(Stage::Commit);
    let Ok(MemberOutcome { result, waits }) = outcome.await else {
        return Err(ClientError::CommitUnknownResult("the client is stopping".to_owned()));
    };

    if let Some(waits) = waits {
        timeline::adopt(&waits);
    }
    result
}

/// Waits until a group closes, and returns its members.
async fn collect(mut queue: mpsc::Receiver<Member>, closed: oneshot::Receiver<()>) -> Vec<Member> {
    let _ = timeout(MAX_WAIT, closed).await;
    queue.close();

    let mut members = Vec::with_capacity(queue.len());
    while queue.recv_many(&mut members, GROUP_MEMBERS.into()).await > 0 {}
    members
}

/// Commits a group, and gives each member its version.
async fn commit_members(
    commits: &Commits,
    mut members: Vec<Member>,
    obeys_fences: bool,
    deadline: Deadline,
) {
    members.retain(|member| !member.reply.is_closed());
    if members.is_empty() {
        return;
    }

    // The marker takes one more place.
    let mut mutations = Vec::with_capacity(members.len() + 1);
    mutations.extend(members.iter().map(|member| member.put.clone()));
    faults::on_group(&commits.env.runtime, &mut mutations);
    let group =
        Commit { mutations, obeys_fences, members: members.len() as u16, ..Commit::default() };

    // Like a lone commit, a group is not retried once nobody waits for it.
    let abandoned = async {
        for member in &mut members {
            member.reply.closed().await;
        }
    };
    let result = tokio::select! {
        biased;
        result = commits.commit(group, deadline) => result,
        () = abandoned => return,
    };

    let is_wait = |(stage, time): &(Stage, Duration)| {
        !matches!(stage, Stage::Commit | Stage::Gateway) && !time.is_zero()
    };
    let waits: Vec<(Stage, Duration)> =
        timeline::stage_times().into_iter().filter(is_wait).collect();
    let waits: Option<Arc<[(Stage, Duration)]>> = (!waits.is_empty()).then(|| waits.into());

    // The response and the marker both have the last member's version.
    let distances = (0..members.len() as u64).rev();
    for (member, distance) in members.into_iter().zip(distances) {
        let own = |last: Committed| Committed { version: last.version.minus(distance), ..last };
        let _ = member
            .reply
            .send(MemberOutcome { result: result.clone().map(own), waits: waits.clone() });
    }
}
