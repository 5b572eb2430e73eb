//! Finds a recovery that has discarded this storage's commits while the storage was away.
//!
//! An assignment has only the latest recovery version, which is above every version of the epochs before the last. A storage
//! that may have missed an epoch would therefore follow the logs on top of commits that no other replica has. It first asks
//! the logs for the generations in between.

use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use plinth_api::log::{self, Generation};
use plinth_api::storage::Assignment;
use plinth_api::{CallError, Nothing, Target};
use plinth_service::{Context, Reply};
use plinth_types::{Epoch, Version};

use crate::refusal::Refusal;
use crate::support::command::{Command, refuse};
use crate::support::env::Env;

/// How long a log may take to list its generations.
const TIMEOUT: Duration = Duration::from_millis(500);

/// Asks the logs in the background, and then returns the assignment to the driver. `seen` is the newest epoch that the storage
/// has taken part in, and `newest` the newest version that it knows to be committed.
pub(crate) fn check(
    env: &Env,
    assignment: Assignment,
    seen: Epoch,
    newest: Version,
    reply: Reply<Nothing>,
) {
    let (context, commands) = (env.context.clone(), env.commands.clone());
    let task = async move {
        let Some(generations) = fetch_generations(&context, &assignment, seen).await else {
            return refuse(reply, Refusal::Starting("no log has listed the missed epochs"));
        };
        let discarding = find_discarding(&generations, assignment.generation, seen, newest);
        drop(commands.send(Command::AssignChecked(assignment, discarding, reply)).await);
    };
    drop(env.context.scope().spawn("missed epochs", task));
}

/// Returns the longest list of generations, or the first that reaches back to `seen`. Returns `None` if no log responds.
async fn fetch_generations(
    context: &Context,
    assignment: &Assignment,
    seen: Epoch,
) -> Option<Vec<Generation>> {
    let mut calls = FuturesUnordered::new();
    for log in &assignment.logs {
        let target = Target::from(&log.peer.pid);
        calls.push(async move {
            context.peers().call(&target, &log::STATUS, &Nothing {}, None, TIMEOUT).await
        });
    }

    let mut longest: Option<Vec<Generation>> = None;
    while let Some(result) = calls.next().await {
        let generations = match result {
            Ok(status) => status.generations,
            Err(error @ CallError::Problem(_)) if !error.may_pass() => Vec::new(),
            Err(_) => continue,
        };
        if generations.first().is_some_and(|oldest| oldest.epoch <= seen) {
            return Some(generations);
        }
        if longest.as_ref().is_none_or(|longest| longest.len() < generations.len()) {
            longest = Some(generations);
        }
    }
    longest
}

/// Returns the generation between `seen` and `current` whose recovery has discarded version `newest`, if there is one.
fn find_discarding(
    generations: &[Generation],
    current: Generation,
    seen: Epoch,
    newest: Version,
) -> Option<Generation> {
    let is_missed =
        |generation: &&Generation| seen < generation.epoch && generation.epoch < current.epoch;
    let missed: Vec<Generation> = generations.iter().filter(is_missed).copied().collect();

    let successors = missed.iter().skip(1).chain([&current]);
    for (generation, next) in missed.iter().zip(successors) {
        // An interrupted recovery decides nothing: the next one may keep more.
        let has_committed = next.recovery_version >= generation.first_version;

        // A storage that was stopped just after an assignment has later versions on disk than epochs. So only versions that
        // no surviving commit can have are proof.
        let is_void = newest < generation.first_version || newest > current.recovery_version;
        if has_committed && newest > generation.recovery_version && is_void {
            return Some(*generation);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    fn generation(epoch: u64, recovery_version: u64) -> Generation {
        Generation {
            epoch: Epoch(epoch),
            recovery_version: Version(recovery_version),
            first_version: Version(recovery_version + 1_000),
        }
    }

    #[test]
    fn only_a_missed_epoch_that_has_committed_discards_a_version() {
        for (case, seen, newest, latest_recovery, expected) in [
            ("kept", 7, 2_000, 5_000, None),
            ("discarded", 7, 2_001, 5_000, Some(8)),
            ("discarded, and above all later commits", 7, 6_000, 5_000, Some(8)),
            ("an interrupted recovery", 7, 2_001, 2_500, None),
            ("a commit of the missed epoch", 7, 4_000, 5_000, None),
            ("not missed", 8, 2_001, 5_000, None),
        ] {
            let current = generation(9, latest_recovery);
            let generations = [generation(7, 0), generation(8, 2_000), current];
            let found = find_discarding(&generations, current, Epoch(seen), Version(newest));
            assert_eq!(found.map(|found| found.epoch.0), expected, "{case}");
        }
    }
}
