//! Invariant 17 over any history of three logs with lost pushes, late pages, pops, compactions, crashes and recoveries.

use plinth_api::log::{CatchUpPage, Generation};
use plinth_types::{Tag, Version};
use proptest::prelude::*;
use proptest::sample::Index;

use crate::fixture::USER;
use crate::quorum::{BOTH, Quorum};

const TAG_LISTS: [&[Tag]; 4] = [&[], &[USER], &[Tag::SYSTEM], BOTH];

/// Something that happens to one log.
#[derive(Clone, Debug)]
enum Step {
    /// A batch with one of [`TAG_LISTS`] goes to the other logs, and to this one unless it is lost.
    Batch {
        tags: usize,
        is_lost: bool,
    },
    /// An earlier push arrives late, or again.
    LatePush(Index),
    /// The queued rows become a write that is not synced yet.
    BeginWrite,
    Sync,
    /// The pages in flight arrive, and the next ones are requested.
    Pages,
    /// The members of a tag pop what is committed.
    Pop(Tag),
    Compact,
    /// The power fails, and this many of the unsynced writes survive.
    Crash(usize),
    /// The other logs decide the recovery version.
    Recover,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        8 => (0..TAG_LISTS.len(), any::<bool>()).prop_map(|(tags, is_lost)| Step::Batch { tags, is_lost }),
        2 => any::<Index>().prop_map(Step::LatePush),
        3 => Just(Step::BeginWrite),
        8 => Just(Step::Sync),
        10 => Just(Step::Pages),
        2 => prop::sample::select(BOTH.to_vec()).prop_map(Step::Pop),
        1 => Just(Step::Compact),
        1 => (0_usize..3).prop_map(Step::Crash),
        2 => Just(Step::Recover),
    ]
}

fn recover(quorum: &mut Quorum, late: usize) {
    let recovery_version = quorum.recover(&[(late + 1) % 3, (late + 2) % 3]);
    for log in 0..3 {
        let is_behind = quorum.logs[log].machine.end() < recovery_version;
        quorum.join(log, is_behind.then_some(BOTH));
    }
}

/// Applies a step to a log. `in_flight` has the pages that the log has requested and not received.
fn apply(
    quorum: &mut Quorum,
    log: usize,
    step: Step,
    in_flight: &mut Option<(Generation, Vec<CatchUpPage>)>,
) {
    let epoch = quorum.generation.epoch;
    let is_open = |quorum: &Quorum, log: usize| quorum.logs[log].machine.confirm(epoch).is_ok();
    match step {
        Step::Batch { tags, is_lost } => {
            let batch = quorum.next_batch(TAG_LISTS[tags]);
            for receiver in (0..3).filter(|it| *it != log || !is_lost) {
                assert_eq!(quorum.push(receiver, &batch).is_ok(), is_open(quorum, receiver));
            }
        }
        Step::LatePush(_) if quorum.history.is_empty() => {}
        Step::LatePush(at) => {
            let batch = quorum.history[at.index(quorum.history.len())].clone();
            let is_accepted = is_open(quorum, log) && batch.epoch == epoch;
            assert_eq!(quorum.push(log, &batch).is_ok(), is_accepted);
        }
        Step::BeginWrite => quorum.logs[log].take_rows(),
        Step::Sync => quorum.logs[log].sync(),
        Step::Pages => {
            if let Some((generation, pages)) = in_flight.take() {
                quorum.logs[log].machine.append_pages(generation, pages);
            }
            let generation = quorum.generation;
            *in_flight = quorum.fetch(log).map(|pages| (generation, pages));
        }
        Step::Pop(tag) => {
            let committed = quorum.committed;
            assert_eq!(quorum.pop(log, tag, committed), is_open(quorum, log));
        }
        Step::Compact => {
            let own = &mut quorum.logs[log];
            if let Some(position) = own.machine.begin_compaction() {
                own.machine.compact(position, &own.disk).unwrap();
            }
        }
        Step::Crash(kept) => {
            let acknowledged = quorum.logs[log].machine.durable();
            quorum.logs[log].crash(kept);
            assert!(quorum.logs[log].machine.end() >= acknowledged);
        }
        Step::Recover => recover(quorum, log),
    }
}

proptest! {
    #[test]
    fn every_log_holds_a_prefix_of_the_history(
        steps in prop::collection::vec((0_usize..3, step()), 1..120),
        memory_bytes in prop::sample::select(vec![0, 300, u64::MAX]),
    ) {
        let mut quorum = Quorum::new(&[BOTH; 3], memory_bytes);
        let mut in_flight = [None, None, None];
        for (log, step) in steps {
            apply(&mut quorum, log, step, &mut in_flight[log]);

            // A version is committed once two logs have synced it.
            let mut durable: Vec<Version> = quorum.logs.iter().map(|it| it.machine.durable()).collect();
            durable.sort_unstable();
            quorum.committed = quorum.committed.max(durable[1]);
            (0..3).for_each(|log| quorum.assert_prefix(log));
        }

        recover(&mut quorum, 0);
        for log in 0..3 {
            quorum.catch_up(log);
            prop_assert_eq!(quorum.logs[log].machine.durable(), quorum.generation.recovery_version);
        }
    }
}
