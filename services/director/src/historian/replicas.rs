//! Reads the rows of events from the members of the config team, and makes them equal after a loss of the logs.

use std::collections::BTreeMap;
use std::iter;
use std::time::Duration;

use futures::future::join_all;
use plinth_api::commit_proxy::Peer;
use plinth_api::events::ClusterEvent;
use plinth_api::storage::{KeyValue, READ, RangeRead, ReadRequest};
use plinth_types::{Key, KeyRange, Mutation, Value};

use crate::config_commit::persist::commit_system;
use crate::epoch::context::EpochContext;
use crate::epoch::fatal::Fatal;
use crate::epoch::plan::Plan;

/// The time limit of one read or commit.
pub(super) const TIMEOUT: Duration = Duration::from_secs(2);
/// The number of events in one read or commit.
const PAGE_ROWS: u32 = 500;

/// Gives every member of the config team the same events: those that any responding member has.
///
/// When the logs are given up, a member may lack the last commits. The system transaction rewrites only the
/// configuration, so the replica check would take the missing events for damage. The caller must have committed that
/// transaction, because earlier versions cannot be read, and nobody else may write events meanwhile.
pub(crate) async fn reconcile(
    ctx: &EpochContext,
    plan: &Plan,
    limit: Duration,
) -> Result<(), Fatal> {
    let members = members(ctx, plan);
    let replicas = join_all(members.iter().map(|storage| read(ctx, plan, storage))).await;
    if replicas.iter().all(Option::is_none) {
        // The events must not hold up a recovery. The replica check repairs a difference later.
        tracing::warn!("cannot read the history of events, so its replicas may differ");
        return Ok(());
    }

    let rows = replicas.into_iter().flatten().flatten();
    let rows: BTreeMap<_, _> = rows.map(|row| (row.key, row.value)).collect();
    for mutations in rewrites(rows) {
        commit_system(ctx, plan, mutations, limit).await?;
    }
    Ok(())
}

/// Returns transactions that replace all events with `rows`. Each replaces one range, so an interruption loses nothing.
fn rewrites(mut rows: BTreeMap<Key, Value>) -> Vec<Vec<Mutation>> {
    let (mut rest, mut transactions) = (ClusterEvent::rows(), Vec::new());
    loop {
        let page: Vec<_> = iter::from_fn(|| rows.pop_first()).take(PAGE_ROWS as usize).collect();
        let next = rows.keys().next().cloned();

        let range = KeyRange { from: rest.from, to: next.clone().or(rest.to.clone()) };
        let sets = page.into_iter().map(|(key, value)| Mutation::Set { key, value });
        transactions.push(iter::once(Mutation::ClearRange(range)).chain(sets).collect());

        let Some(next) = next else { return transactions };
        rest.from = next;
    }
}

/// Returns the members of the config team that have taken up the epoch.
pub(super) fn members(ctx: &EpochContext, plan: &Plan) -> Vec<Peer> {
    let directory = ctx.live.directory();
    let members = plan.layout().config_team().iter().filter_map(|member| {
        let pid = directory.pid_of(&member.service)?.clone();
        Some(Peer { service: member.service.clone(), pid })
    });
    members.collect()
}

/// Reads one member's rows, oldest first, at the epoch's first version or later.
pub(super) async fn read(ctx: &EpochContext, plan: &Plan, storage: &Peer) -> Option<Vec<KeyValue>> {
    let (mut range, mut rows) = (ClusterEvent::rows(), Vec::new());
    let version = plan.versions.first;
    loop {
        let ranges = vec![RangeRead { range: range.clone(), limit: PAGE_ROWS, reverse: false }];
        let request =
            ReadRequest { epoch: ctx.epoch, version, newest: true, keys: Vec::new(), ranges };
        let page = ctx.call(storage, READ, &request, TIMEOUT).await.ok()?.ranges.pop()?;
        rows.extend(page.items);

        if !page.more {
            return Some(rows);
        }
        range.from = rows.last()?.key.successor();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rewrites_replace_every_event_and_each_keeps_those_of_its_range() {
        let rows = |ids: &mut dyn Iterator<Item = u32>| -> BTreeMap<Key, Value> {
            ids.map(|id| (ClusterEvent::key(&format!("{id:05}")), Value::default())).collect()
        };

        for (count, commits) in [(0, 1), (PAGE_ROWS, 1), (2 * PAGE_ROWS + 1, 3)] {
            let wanted = rows(&mut (0..count).map(|it| 2 * it + 1));
            let mut replica = rows(&mut (0..2 * count + 2));
            let transactions = rewrites(wanted.clone());
            assert_eq!(transactions.len(), commits);

            for mutations in transactions {
                for mutation in mutations {
                    match mutation {
                        Mutation::ClearRange(it) => {
                            replica.retain(|key, _| !it.contains(key.as_bytes()))
                        }
                        Mutation::Set { key, value } => drop(replica.insert(key, value)),
                        other => panic!("{other:?}"),
                    }
                }
                assert!(wanted.keys().all(|key| replica.contains_key(key)));
            }
            assert_eq!(replica, wanted);
        }
    }
}
