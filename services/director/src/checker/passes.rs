//! Starts, advances and finishes passes. Pure.

use std::collections::BTreeSet;

use plinth_api::check::{CheckPass, CheckStatus, DataSize, ReplicaDamage};
use plinth_types::StoreId;

use super::vote::ChunkOutcome;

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

/// Records a chunk of the pass `of`, unless another pass has replaced it meanwhile.
pub(super) fn record(status: &mut CheckStatus, of: &CheckPass, outcome: ChunkOutcome, now_ms: u64) {
    let running = status.running.as_mut();
    let Some(pass) = running.filter(|pass| pass.started_unix_ms == of.started_unix_ms) else {
        return;
    };
    let is_news = outcome.damaged.iter().any(|damage| !includes(&status.damaged, damage));
    for damage in &outcome.damaged {
        pass.verified.remove(&damage.store);
        add(&mut pass.damaged, damage);
        add(&mut status.damaged, damage);
    }
    for skipped in outcome.skipped {
        pass.verified.remove(&skipped.store);
        if pass.skipped.iter().all(|known| known.store != skipped.store) {
            pass.skipped.push(skipped);
        }
    }
    pass.checked += outcome.size;
    if is_news && !pass.fast {
        // A replica is rebuilt only after a whole pass has verified another one, so get that done quickly.
        start(status, true, now_ms);
    } else if let Some(next) = outcome.next {
        pass.position = next;
        let percent = pass
            .expected
            .and_then(|all| pass.checked.rows.saturating_mul(100).checked_div(all.rows));
        pass.percent = percent.unwrap_or(0).min(99) as u32;
    } else {
        (pass.percent, pass.finished_unix_ms) = (100, Some(now_ms));
        // Damage disappears if its rows are overwritten, but only a pass that compared every replica can show that.
        if pass.skipped.is_empty() {
            status.damaged.clone_from(&pass.damaged);
        }
        status.last = status.running.take();
    }
}

/// Returns true if `known` has damage of the same replica that is at least as serious.
pub(super) fn includes(known: &[ReplicaDamage], damage: &ReplicaDamage) -> bool {
    known.iter().any(|known| known.store == damage.store && known.kind >= damage.kind)
}

fn add(known: &mut Vec<ReplicaDamage>, damage: &ReplicaDamage) {
    if !includes(known, damage) {
        known.retain(|known| known.store != damage.store);
        known.push(damage.clone());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checker::vote::tests::outcome;

    fn run(status: &mut CheckStatus, fast: bool, chunks: &[&str]) {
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
    fn a_second_request_joins_the_pass_and_cancelling_keeps_its_position() {
        let mut status = CheckStatus::default();
        run(&mut status, true, &["aaa"]);
        set_speed(&mut status, true, 5);
        set_speed(&mut status, false, 6);
        let pass = status.running.unwrap();
        assert_eq!((pass.fast, pass.position), (false, "a".into()));
    }
}
