//! Deliberate faults, which the real runtime never has. Most are bugs that simulations must notice.

use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use plinth_api::commit_proxy::Assignment;
use plinth_api::resolver::Verdict;
use plinth_runtime::Runtime;
use plinth_service::Context;
use plinth_system_config::LogQuorums;
use plinth_types::{KeyRange, Mutation, Tag};

use crate::calls::{Confirmers, Done, InFlight};
use crate::command::{Command, Work};
use crate::quorum::Push;
pub(crate) use crate::quorum::faults::{on_notices, on_pushes, pop_uncommitted};
use crate::refusal::Refusal;
use crate::transaction::Transaction;

/// The delay of a report that nobody waits for, as over a slow network.
const LATE: Duration = Duration::from_millis(50);

/// The only proxy of an epoch does as one of several, which is no fault, or one of several as the only one.
pub(crate) fn on_assignment(runtime: &Runtime, assignment: &mut Assignment) {
    assignment.majority |= runtime.fault("commit_proxy.assumes_majority");
    if assignment.is_only_proxy {
        assignment.is_only_proxy = !runtime.fault("commit_proxy.as_one_of_several");
    } else {
        assignment.is_only_proxy = runtime.fault("commit_proxy.as_the_only_one");
    }
}

/// A commit that may remove a key conflicts like one that overwrites it.
pub(crate) fn on_removals(runtime: &Runtime, conflicts: &mut Vec<KeyRange>) {
    if !conflicts.is_empty() && runtime.fault("commit_proxy.untracked_removals") {
        conflicts.clear();
    }
}

/// Atomic operations conflict with nobody.
pub(crate) fn on_commit(runtime: &Runtime, transaction: &mut Transaction) {
    if !runtime.fault("commit_proxy.atomics_do_not_conflict") {
        return;
    }
    let is_atomic = |mutation: &&Mutation| matches!(mutation, Mutation::Atomic { .. });
    for mutation in transaction.mutations.iter().filter(is_atomic) {
        transaction.writes.retain(|range| *range != mutation.range());
    }
}

/// Reports the version of a batch's first commit to all of its clients.
fn share_version(runtime: &Runtime, commands: &mut [Command]) {
    let mut first = None;
    for command in commands {
        if let Command::AnswerCommit { result: Ok(committed), .. } = command {
            let shared = *first.get_or_insert(committed.version);
            if shared != committed.version && runtime.fault("commit_proxy.shared_version") {
                committed.version = shared;
            }
        }
    }
}

/// No empty batch goes out; and as it counts as under way, no other follows it.
pub(crate) fn on_commands(runtime: &Runtime, mut commands: Vec<Command>) -> Vec<Command> {
    share_version(runtime, &mut commands);

    let empty = commands.iter().find_map(|command| match command {
        Command::Begin { batch, tickets, .. } if tickets.is_empty() => Some(*batch),
        _ => None,
    });
    if let Some(empty) = empty.filter(|_| runtime.fault("commit_proxy.announces_nothing")) {
        commands.retain(|command| {
            !matches!(command, Command::Begin { batch, .. } | Command::Resolve { batch, .. } if *batch == empty)
        });
    }
    commands
}

/// What resolvers say is not listened to.
pub(crate) fn on_verdicts(runtime: &Runtime, verdicts: &mut [Vec<Verdict>]) {
    if runtime.fault("commit_proxy.ignore_verdicts") {
        verdicts.iter_mut().flatten().for_each(|verdict| *verdict = Verdict::Commit);
    }
}

/// A batch counts as committed as soon as it is pushed. The quorum then gets an id that belongs to no batch.
pub(crate) fn on_batch(runtime: &Runtime, calls: &InFlight, batch: &mut Work) {
    if runtime.fault("commit_proxy.answer_before_logged") {
        calls.push(ready(Done::Logged(*batch)).boxed());
        *batch = Work(0);
    }
}

/// The first log gets nothing, and counts as if it had acknowledged.
pub(crate) fn on_first_log(runtime: &Runtime, calls: &InFlight, pushes: &mut Vec<Push>) {
    if !runtime.fault("commit_proxy.skip_log") {
        return;
    }
    for push in pushes.extract_if(.., |push| push.log == 0) {
        let durable = push.entry.version;
        calls.push(ready(Done::Pushed(push, Ok(durable))).boxed());
    }
}

/// A batch counts as reported at once, and the sequencer hears of it late.
pub(crate) fn on_report(
    context: &Context,
    batch: Work,
    call: BoxFuture<'static, Done>,
) -> BoxFuture<'static, Done> {
    if !context.runtime().fault("commit_proxy.answer_before_reported") {
        return call;
    }

    let late = async move {
        tokio::time::sleep(LATE).await;
        call.await
    };
    drop(context.scope().spawn("report", late));
    ready(Done::Reported(batch)).boxed()
}

/// A read version needs the confirmation of no log, or of any one instead of a majority.
pub(crate) fn on_confirmers(runtime: &Runtime, members: &Assignment, confirmers: &mut Confirmers) {
    if runtime.fault("commit_proxy.skip_confirmation") {
        let of_no_logs = LogQuorums::new(std::iter::empty(), false);
        *confirmers = Confirmers::Quorum(Arc::new(of_no_logs), Arc::default());
    } else if members.majority && runtime.fault("commit_proxy.one_confirmation") {
        // Each log is a quorum of a tag of its own.
        let tags: Vec<Tag> = (0..).map(Tag).take(members.logs.len()).collect();
        let of_one_log = LogQuorums::new(tags.chunks(1), true);
        *confirmers = Confirmers::Quorum(Arc::new(of_one_log), (0..tags.len()).collect());
    }
}

/// Reports an unknown outcome as a conflict, which is a bug, or a commit as unknown, which clients must tolerate.
pub(crate) fn on_answer<T>(runtime: &Runtime, result: Result<T, Refusal>) -> Result<T, Refusal> {
    match result {
        Err(Refusal::Unknown { .. }) if runtime.fault("commit_proxy.conflict_for_unknown") => {
            Err(Refusal::Conflict)
        }
        Ok(_) if runtime.fault("commit_proxy.unknown_for_committed") => {
            Err(Refusal::Unknown { reason: "the response was withheld".to_owned() })
        }
        result => result,
    }
}

/// Makes the time limit of calls independent of the bytes in flight.
pub(crate) fn on_backlog(runtime: &Runtime, bytes: usize) -> usize {
    if runtime.fault("commit_proxy.ignores_backlog") { 0 } else { bytes }
}
