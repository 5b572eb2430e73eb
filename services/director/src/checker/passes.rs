//! Starts, advances and finishes passes. Pure.

use std::collections::BTreeSet;

use plinth_api::check::{
    CheckPass, CheckStatus, DataSize, REPAIRED_VALUES, RepairedReplica, ReplicaDamage,
    SkippedReplica,
};
use plinth_types::StoreId;

use super::vote::{ChunkOutcome, Member};

/// Time from the end of a pass to the start of the next background pass.
const REST_MS: u64 = 5 * 60 * 1_000;

fn start(status: &mut CheckStatus, fast: bool, now_ms: u64) {
    // The start time identifies a pass, so it must increase even if the clock does not.
    let earlier = status.running.iter().chain(&status.last);
    let started_unix_ms =
        earlier.map(|pass| pass.started_unix_ms.saturating_add(1)).fold(now_ms, u64::max);
    status.running = Some(CheckPass { started_unix_ms, fast, ..CheckPass::default() });
}

pub(super) fn start_if_due(status: &mut CheckStatus, now_ms: u64) {
    let finished = status.last.as_ref().and_then(|pass| pass.finished_unix_ms);
    if status.running.is_none() && finished.is_none_or(|at| now_ms.abs_diff(at) >= REST_MS) {
        start(status, false, now_ms);
    }
}

/// Starts a fast pass from the first key unless one is running, or slows the running pass down.
pub(super) fn set_speed(status: &mut CheckStatus, fast: bool, now_ms: u64) {
    match &mut status.running {
        Some(pass) if pass.fast => pass.fast = fast,
        _ if fast => start(status, true, now_ms),
        _ => {}
    }
}

/// Notes the members before the first chunk. A replica that joins later is not verified by this pass.
pub(super) fn prepare(
    status: &mut CheckStatus,
    members: BTreeSet<StoreId>,
    expected: Option<DataSize>,
) {
    if let Some(pass) = &mut status.running {
        (pass.verified, pass.expected) = (members, expected);
    }
}

/// The result of one step of the storages' scrubs.
#[derive(Debug, Default)]
pub(super) struct ScrubOutcome {
    /// The storages that need another step.
    pub(super) remaining: BTreeSet<StoreId>,
    pub(super) damaged: Vec<ReplicaDamage>,
    pub(super) skipped: Vec<SkippedReplica>,
}

/// Records a chunk of the pass `of`, unless another pass has replaced it meanwhile.
pub(super) fn record(status: &mut CheckStatus, of: &CheckPass, outcome: ChunkOutcome, now_ms: u64) {
    let ChunkOutcome { size, next, damaged, lost_key, skipped } = outcome;
    let failed = damaged.iter().map(|it| it.store).chain(skipped.iter().map(|it| it.store));
    let failed: BTreeSet<StoreId> = failed.collect();
    let Some(pass) = record_failures(status, of, &damaged, skipped, now_ms) else { return };
    pass.verified.retain(|store| !failed.contains(store));
    pass.checked += size;
    pass.lost_keys.extend(lost_key);

    if let Some(next) = next {
        pass.position = next;
        let percent = pass
            .expected
            .and_then(|all| pass.checked.rows.saturating_mul(100).checked_div(all.rows));
        pass.percent = percent.unwrap_or(0).min(99) as u32;
    } else {
        // A replica may have been skipped because damage holds it up.
        let skipped = pass.skipped.iter().map(|it| it.store);
        pass.unscrubbed = pass.verified.iter().copied().chain(skipped).collect();
        pass.percent = 99;
        finish_if_scrubbed(status, now_ms);
    }
}

/// Records a step of the scrubs. A replica stays verified whatever they find, since its rows can still be copied.
pub(super) fn record_scrub(
    status: &mut CheckStatus,
    of: &CheckPass,
    ScrubOutcome { remaining, damaged, skipped }: ScrubOutcome,
    now_ms: u64,
) {
    if let Some(pass) = record_failures(status, of, &damaged, skipped, now_ms) {
        pass.unscrubbed = remaining;
        finish_if_scrubbed(status, now_ms);
    }
}

/// Returns true if the pass `of` is still running, and may repair another value of a replica.
pub(super) fn may_repair(status: &CheckStatus, of: &CheckPass, store: StoreId) -> bool {
    let Some(pass) = &status.running else { return false };
    pass.started_unix_ms == of.started_unix_ms
        && pass.repaired.iter().all(|known| known.store != store || known.values < REPAIRED_VALUES)
}

/// Counts a repaired value in the running pass.
pub(super) fn record_repair(status: &mut CheckStatus, member: &Member) {
    let Some(pass) = &mut status.running else { return };
    if let Some(known) = pass.repaired.iter_mut().find(|known| known.store == member.store) {
        known.values += 1;
    } else {
        let Member { store, service } = member.clone();
        pass.repaired.push(RepairedReplica { service, store, values: 1 });
    }
}

/// Records damage that a storage has found by itself. A fast pass then establishes whether it can be rebuilt.
pub(super) fn suspect(status: &mut CheckStatus, damage: &ReplicaDamage, now_ms: u64) {
    if !includes(&status.damaged, damage) {
        add(&mut status.damaged, damage);
        set_speed(status, true, now_ms);
    }
}

/// Returns the pass `of`, unless it has been replaced, now or earlier.
fn record_failures<'a>(
    status: &'a mut CheckStatus,
    of: &CheckPass,
    damaged: &[ReplicaDamage],
    skipped: Vec<SkippedReplica>,
    now_ms: u64,
) -> Option<&'a mut CheckPass> {
    let pass = status.running.as_mut().filter(|it| it.started_unix_ms == of.started_unix_ms)?;
    let is_news = damaged.iter().any(|damage| !includes(&status.damaged, damage));
    for damage in damaged {
        add(&mut pass.damaged, damage);
        add(&mut status.damaged, damage);
    }
    for skipped in skipped {
        if pass.skipped.iter().all(|known| known.store != skipped.store) {
            pass.skipped.push(skipped);
        }
    }

    if is_news && !pass.fast {
        // A replica is rebuilt only after a whole pass has verified another one, so get that done quickly.
        start(status, true, now_ms);
        return None;
    }
    status.running.as_mut()
}

fn finish_if_scrubbed(status: &mut CheckStatus, now_ms: u64) {
    let Some(mut pass) = status.running.take_if(|pass| pass.unscrubbed.is_empty()) else { return };
    (pass.percent, pass.finished_unix_ms) = (100, Some(now_ms));

    // Damage disappears if its rows are overwritten, but only a pass that compared every replica can show that.
    if pass.skipped.is_empty() {
        status.damaged.clone_from(&pass.damaged);
    } else {
        // Damage outside the rows needs no other replica to refute it.
        status.damaged.retain(|it| it.is_in_rows() || !is_flawless(&pass, it.store));
    }
    status.last = Some(pass);
}

/// Returns true if a finished pass has compared and scrubbed a replica, and found nothing. Every
/// verified replica is scrubbed to the end, unless that lists it as damaged or skipped.
fn is_flawless(pass: &CheckPass, store: StoreId) -> bool {
    pass.verified.contains(&store)
        && pass.damaged.iter().all(|it| it.store != store)
        && pass.skipped.iter().all(|it| it.store != store)
}

/// Returns true if `known` has damage of the same replica that is at least as serious.
pub(super) fn includes(known: &[ReplicaDamage], damage: &ReplicaDamage) -> bool {
    let severity = |it: &ReplicaDamage| (it.kind, it.is_in_rows());
    known.iter().any(|known| known.store == damage.store && severity(known) >= severity(damage))
}

fn add(known: &mut Vec<ReplicaDamage>, damage: &ReplicaDamage) {
    if !includes(known, damage) {
        known.retain(|known| known.store != damage.store);
        known.push(damage.clone());
    }
}

#[cfg(test)]
mod tests {
    use plinth_types::Tag;

    use super::*;
    use crate::checker::vote::tests::outcome;
    use crate::samples::service;

    fn run(status: &mut CheckStatus, fast: bool, chunks: &[&str]) {
        compare(status, fast, chunks);
        scrub(status, &[], &[]);
    }

    fn damage(store: u128) -> ReplicaDamage {
        ReplicaDamage::of_store(service("storage-1@node-1"), StoreId(store), Tag(1))
    }

    fn scrub(status: &mut CheckStatus, remaining: &[u128], damaged: &[u128]) {
        let Some(pass) = status.running.clone().filter(|it| !it.unscrubbed.is_empty()) else {
            return;
        };
        let outcome = ScrubOutcome {
            remaining: remaining.iter().copied().map(StoreId).collect(),
            damaged: damaged.iter().copied().map(damage).collect(),
            skipped: Vec::new(),
        };
        record_scrub(status, &pass, outcome, 0);
    }

    fn compare(status: &mut CheckStatus, fast: bool, chunks: &[&str]) {
        start(status, fast, 0);
        prepare(status, (0..3).map(StoreId).collect(), None);
        let pass = status.running.clone().unwrap();
        chunks.iter().for_each(|chunk| record(status, &pass, outcome(chunk), 0));
    }

    #[test]
    fn a_replica_is_verified_only_if_it_passed_every_chunk() {
        let mut status = CheckStatus::default();
        run(&mut status, true, &["aab", "?cc", "zzz"]);
        let last = status.last.unwrap();
        assert_eq!((last.verified, last.checked.keys), (BTreeSet::from([StoreId(1)]), 3));
    }

    #[test]
    fn new_damage_starts_one_fast_pass_and_only_a_complete_pass_clears_it() {
        let mut status = CheckStatus::default();
        run(&mut status, false, &["aaa", "bbc", "zzz"]);
        let restarted = status.running.clone().unwrap();
        assert!(restarted.fast && restarted.position.0.is_empty() && status.last.is_none());
        run(&mut status, false, &["bbc", "zzz"]);
        assert_eq!(status.running, None);
        run(&mut status, false, &["??z"]);
        assert_eq!(status.damaged.len(), 1);
        run(&mut status, false, &["zzz"]);
        assert_eq!(status.damaged, []);
    }

    #[test]
    fn a_pass_ends_with_the_last_scrub_and_damage_in_the_history_leaves_the_rows_verified() {
        let mut status = CheckStatus::default();
        compare(&mut status, true, &["zzz"]);
        scrub(&mut status, &[2], &[1]);
        assert_eq!((&status.last, &status.damaged), (&None, &vec![damage(1)]));

        scrub(&mut status, &[], &[]);
        let last = status.last.unwrap();
        assert_eq!((last.verified.len(), last.damaged), (3, vec![damage(1)]));
    }

    #[test]
    fn damage_that_a_storage_reports_starts_a_fast_pass_which_may_find_it_in_the_rows() {
        let mut status = CheckStatus::default();
        suspect(&mut status, &damage(1), 0);
        assert!(status.running.as_ref().unwrap().fast && !status.damaged[0].is_in_rows());

        compare(&mut status, true, &["a!a"]);
        suspect(&mut status, &damage(1), 0);
        assert!(status.damaged.len() == 1 && status.damaged[0].is_in_rows());
    }

    #[test]
    fn a_scrub_clears_a_suspicion_while_another_replica_is_down() {
        let mut status = CheckStatus::default();
        (0..4).for_each(|store| suspect(&mut status, &damage(store), 0));
        compare(&mut status, true, &["zz?"]);
        scrub(&mut status, &[0], &[1]);
        assert_eq!(status.damaged.len(), 4);

        // Replica 1 failed its scrub, 2 was skipped, and 3 was not part of the pass.
        scrub(&mut status, &[], &[]);
        assert_eq!(status.damaged, [damage(1), damage(2), damage(3)]);
    }

    #[test]
    fn a_replica_that_was_skipped_in_its_scrub_stays_suspected() {
        let mut status = CheckStatus::default();
        suspect(&mut status, &damage(0), 0);
        compare(&mut status, true, &["zzz"]);
        let pass = status.running.clone().unwrap();
        let ReplicaDamage { service, store, .. } = damage(0);
        let skipped = vec![SkippedReplica { service, store, reason: "down".to_owned() }];
        record_scrub(&mut status, &pass, ScrubOutcome { skipped, ..ScrubOutcome::default() }, 0);
        assert_eq!((status.running, status.damaged), (None, vec![damage(0)]));
    }

    #[test]
    fn a_pass_repairs_a_limited_number_of_values_in_each_replica() {
        let mut status = CheckStatus::default();
        compare(&mut status, true, &[]);
        let pass = status.running.clone().unwrap();
        let member = Member { store: StoreId(1), service: service("storage-1@node-1") };
        for _ in 0..REPAIRED_VALUES {
            assert!(may_repair(&status, &pass, member.store));
            record_repair(&mut status, &member);
        }
        assert!(!may_repair(&status, &pass, member.store));
        assert!(may_repair(&status, &pass, StoreId(2)));

        start(&mut status, true, 0);
        assert!(!may_repair(&status, &pass, StoreId(2)));
    }

    #[test]
    fn a_pass_names_the_lost_keys() {
        let mut status = CheckStatus::default();
        run(&mut status, true, &["111", "222", "zzz"]);
        let last = status.last.unwrap();
        assert_eq!((last.lost_keys, last.verified.len()), (vec!["1".into(), "2".into()], 0));
    }

    #[test]
    fn a_second_request_joins_the_pass_and_cancelling_keeps_its_position() {
        let mut status = CheckStatus::default();
        run(&mut status, true, &["aaa"]);
        set_speed(&mut status, true, 5);
        set_speed(&mut status, false, 6);
        let pass = status.running.unwrap();
        assert_eq!((pass.fast, pass.position), (false, "a".into()));
    }
}
