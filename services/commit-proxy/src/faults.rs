//! Deliberate faults, which the real runtime never has. Most are bugs that simulations must notice.

use std::time::Duration;

use plinth_api::commit_proxy::Assignment;
use plinth_api::resolver::Verdict;
use plinth_runtime::Runtime;
use plinth_types::Mutation;

use crate::command::Command;
use crate::quorum::QuorumFaults;
use crate::refusal::Refusal;
use crate::transaction::Transaction;

/// How late is late.
const LATE: Duration = Duration::from_millis(50);

/// A call that nobody waits for, as over a slow network.
pub(crate) async fn late<T>(call: impl Future<Output = T>) -> T {
    tokio::time::sleep(LATE).await;
    call.await
}

/// The only proxy of an epoch does as one of several, which is no fault, or one of several as the only one.
pub(crate) fn on_assignment(runtime: &Runtime, assignment: &mut Assignment) {
    assignment.unique_versions &= !runtime.fault("commit_proxy.shared_version");
    assignment.majority |= runtime.fault("commit_proxy.assumes_majority");
    if assignment.is_only_proxy {
        assignment.is_only_proxy = !runtime.fault("commit_proxy.as_one_of_several");
    } else {
        assignment.is_only_proxy = runtime.fault("commit_proxy.as_the_only_one");
    }
}

pub(crate) fn of_quorum(runtime: &Runtime) -> QuorumFaults {
    QuorumFaults {
        skips_first_log: runtime.fault("commit_proxy.skip_log"),
        counts_one_log: runtime.fault("commit_proxy.counts_one_log"),
        ignores_tags: runtime.fault("commit_proxy.counts_all_logs"),
        is_unbounded: runtime.fault("commit_proxy.unbounded_pushes"),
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

/// No empty batch goes out; and as it counts as under way, no other follows it.
pub(crate) fn on_commands(runtime: &Runtime, mut commands: Vec<Command>) -> Vec<Command> {
    let empty = commands.iter().find_map(|command| match command {
        Command::Begin { batch, tickets, .. } if tickets.is_empty() => Some(*batch),
        _ => None,
    });
    if let Some(empty) = empty.filter(|_| runtime.fault("commit_proxy.no_empty_batch")) {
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
