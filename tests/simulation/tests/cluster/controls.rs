//! Negative controls: each deliberate bug must be noticed by the checks that guard ordinary seeds. A harness that misses
//! one would miss the real bug that it stands for.
//!
//! Each control runs the scenario `scenarios/NAME.txt` that it is listed under, which triggers the bug whatever the seed.
//! `PLINTH_CONTROL_SEEDS=N` checks that claim with seeds 1 to N, all of which must notice.

use std::path::Path;

use plinth_test_simulation::campaign::{Campaign, Outcome, control_seeds};
use plinth_test_simulation::{Report, StandbyScript, Violation};

/// Runs one seed at a time, because the tests run beside each other.
fn campaign() -> Campaign {
    Campaign { jobs: 1, ..Campaign::new(Path::new(env!("CARGO_BIN_EXE_simulate"))) }
}

/// Asserts that the report of every seed is `expected`.
fn assert_every_seed(campaign: &Campaign, what: &str, expected: impl Fn(&Report) -> bool) {
    let seeds = control_seeds().count();
    let outcomes = control_seeds().map(|seed| campaign.run(seed).expect("a process"));
    let misses: Vec<String> = outcomes
        .filter(|outcome| !matches!(outcome, Outcome::Ran(report) if expected(report)))
        .map(|outcome| campaign.account(&outcome))
        .collect();
    assert!(misses.is_empty(), "{} of {seeds} seeds {what}:\n{}", misses.len(), misses.join("\n"));
}

/// `by` has the names of the checks that may notice the control, or prefixes of those names.
fn assert_noticed(campaign: Campaign, control: &str, by: &[&str]) {
    let campaign = campaign.with_control(control);
    let notices = |violation: &Violation| by.iter().any(|by| violation.invariant.starts_with(by));
    assert_every_seed(&campaign, &format!("did not notice {control} by {by:?}"), |report| {
        report.fired > 0 && report.violations.iter().any(notices)
    });
}

/// Makes a module for each scenario, with a test for each control and one that runs the scenario without any.
macro_rules! controls {
    ($($scenario:ident { $($name:ident: $control:literal by $by:expr;)+ })*) => {$(
        mod $scenario {
            use super::*;

            #[test]
            fn passes_without_a_control() {
                let campaign = campaign().with_scenario(stringify!($scenario));
                assert_every_seed(&campaign, "failed", |report| report.violations.is_empty());
            }

            $(#[test] fn $name() {
                assert_noticed(campaign().with_scenario(stringify!($scenario)), $control, &$by);
            })+
        }
    )*};
}

/// An acknowledged commit is not there, or another one than was acknowledged.
const LOST: [&str; 10] = [
    "acknowledged is there",
    "acknowledged_is_kept",
    "registers",
    "increment",
    "sideband",
    "set",
    "bank",
    "cycle",
    "lists",
    "replay",
];
/// A recovery has discarded commits that the storages have on disk.
const CUT_SHORT: [&str; 3] =
    ["found by a service", "acknowledged_is_kept", "layouts_follow_each_other"];
/// A transaction that has not read what it should have.
const UNSERIALIZABLE: [&str; 7] =
    ["lists", "replay", "bank", "cycle", "pairs", "registers", "each id once"];
/// A read is older than what was known when it began.
const STALE: [&str; 4] = ["sideband", "increment", "versions_follow_real_time", "real time"];
/// The checks that notice a shard with missed or stale mutations.
const DIVERGED: [&str; 9] = [
    "replicas_are_identical",
    "model",
    "registers",
    "increment",
    "replay",
    "acknowledged",
    "sideband",
    "lists",
    "backup",
];

controls! {
    steady {
        a_client_that_reuses_a_read_version: "client.old_read_version" by STALE;
        a_storage_that_skips_an_entry: "storage.skip_entry=5" by LOST;
        a_storage_that_does_not_wake_watches: "storage.forget_watches" by ["watches"];
        a_proxy_that_announces_no_commit: "commit_proxy.announces_nothing" by ["starts"];
        a_director_that_skips_the_system_transaction:
            "director.skip_system_transaction" by ["stored_config_is_recorded", "ready_is_stored"];
    }
    selectors {
        a_client_whose_selectors_miss_by_one: "client.selector_off_by_one" by ["selectors"];
    }
    prompt_pops {
        a_storage_that_pops_what_is_not_durable: "storage.pop_above_durable" by ["dropped_is_durable"];
    }
    contention {
        a_proxy_that_ignores_what_resolvers_say: "commit_proxy.ignore_verdicts" by UNSERIALIZABLE;
        a_resolver_that_ignores_reads: "resolver.ignore_reads=2" by UNSERIALIZABLE;
        a_proxy_whose_atomic_operations_conflict_with_nobody:
            "commit_proxy.atomics_do_not_conflict" by ["bank", "lists", "replay"];
        a_storage_that_reads_the_newest: "storage.read_newest" by ["replay", "registers"];
        a_storage_that_skips_the_old_header: "storage.skips_old_header" by ["model: "];
        a_storage_whose_feed_skips_a_change: "storage.feed_skips_change=2" by ["model: watch"];
    }
    shared_batches {
        a_proxy_whose_batches_share_a_version: "commit_proxy.shared_version" by ["model: shared version"];
    }
    several_proxies {
        a_proxy_that_answers_before_the_sequencer_knows: "commit_proxy.answer_before_reported" by STALE;
        a_sequencer_that_forgets_a_report: "sequencer.forget_report=5" by STALE;
    }
    rival_proxies {
        a_proxy_that_takes_itself_for_the_only_one: "commit_proxy.as_the_only_one" by STALE;
    }
    slow_log {
        a_storage_that_tells_watches_what_is_not_committed:
            "storage.watch_uncommitted" by ["model: real time", "model: read"];
        a_proxy_that_tells_a_log_of_a_commit_too_early:
            "commit_proxy.notifies_uncommitted" by ["model: real time", "model: read", "acknowledged_is_synced"];
    }
    local_logs {
        a_proxy_that_skips_a_log: "commit_proxy.skip_log" by ["acknowledged_is_synced"];
    }
    lagging_storages {
        a_storage_that_reads_too_early:
            "storage.read_too_early" by ["replay", "cycle", "lists", "registers", "sideband", "increment"];
    }
    old_reads {
        a_storage_that_returns_rows_newer_than_an_old_read:
            "storage.old_row_unchecked" by ["model: old read", "model: count"];
        a_storage_whose_large_clears_raise_no_floor:
            "storage.clear_without_floor" by ["model: old read", "model: count"];
    }
    remnants {
        a_storage_whose_remnants_lack_changes: "storage.remnants_lack_changes" by ["model: "];
    }
    leases {
        a_lease_clock_that_runs_fast: "leases.fast_clock" by ["model: early lease"];
        a_lease_clock_that_runs_slow: "leases.slow_clock" by ["model: late lease"];
    }
    batched_renewals {
        a_keeper_that_misses_batched_renewals: "leases.miss_batches" by ["model: early lease"];
    }
    throttled_leases {
        a_lease_clock_that_runs_slow: "leases.slow_clock" by ["model: late lease"];
    }
    kept_history {
        a_storage_that_keeps_no_history: "storage.keeps_no_history" by ["history_is_kept"];
    }
    value_files {
        a_storage_that_writes_rows_before_their_values:
            "storage.rows_before_values" by ["replicas_are_identical"];
        a_storage_that_removes_files_which_its_history_needs:
            "storage.removes_files_early" by ["replicas_are_identical"];
    }
    counts {
        a_storage_whose_known_counts_ignore_deletions: "storage.counts_deleted_keys" by ["model: "];
    }
    planned_move {
        a_move_that_does_not_wait_for_history: "director.hurries_moves" by ["history_is_kept"];
    }
    absent_replica {
        a_client_that_calls_an_absent_replicas_history_gone:
            "client.ignores_absent_replica" by ["history_is_kept"];
    }
    small_window {
        a_storage_that_drops_replaced_rows: "storage.drops_old_rows" by ["history_is_kept"];
    }
    quiet_ranges {
        a_storage_that_forgets_expired_deletions:
            "storage.summary_forgets_deletions" by ["quiet_ranges: hidden change"];
        a_storage_that_refuses_unchanged_ranges: "storage.refuses_quiet_ranges" by ["quiet_ranges: refused"];
    }
    stalled_storage {
        a_feed_that_trusts_a_stalled_replica: "client.feed_trusts_stalled_replica" by ["watches_do_not_stall"];
    }
    lasting_fault {
        a_lease_clock_that_runs_slow: "leases.slow_clock" by ["liveness: expiry"];
        a_feed_that_skips_every_change: "storage.feed_skips_change" by ["liveness: watches"];
        a_feed_that_skips_some_changes: "storage.feed_skips_change=2" by ["liveness: watches"];
    }
    narrow_director {
        a_leader_that_keeps_a_stuck_director:
            "coordinator.keeps_stuck_director" by ["liveness: commits"];
    }
    narrow_leader {
        a_recovery_that_tests_no_packets: "director.sends_no_echoes" by ["liveness: commits"];
    }
    moving_fault {
        a_second_copy_on_one_node: "director.doubles_copies" by ["copies_are_apart"];
        a_second_copy_that_stops_two_nodes: "director.doubles_copies" by ["liveness: commits"];
    }
    tight_disks {
        a_backlog_that_fills_the_disks: "director.ignores_free_space" by ["liveness: commits"];
    }
    cut_on_tight_disks {
        logs_that_cannot_be_popped: "storage.uses_no_relays" by ["liveness: commits"];
    }
    node_away {
        a_log_whose_locks_are_not_persisted: "log.lock_not_persisted" by ["locks_never_go_back"];
        a_locked_log_that_confirms_an_earlier_epoch:
            "log.confirm_stale" by ["locked_logs_confirm_nothing_earlier"];
        a_storage_that_takes_written_for_durable: "storage.durable_before_sync" by ["dropped_is_durable"];
    }
    blackout {
        a_log_that_acknowledges_before_it_syncs:
            "log.ack_before_sync" by ["convergence", "locks_never_go_back"];
    }
    blackout_before_flush {
        a_log_that_loses_an_entry: "log.lose_entry=3" by ["replicas_are_identical", "registers", "replay"];
    }
    blackout_before_sync {
        a_proxy_that_answers_before_the_logs_have: "commit_proxy.answer_before_logged" by LOST;
    }
    blackout_between_syncs {
        a_director_that_recovers_only_to_what_is_known_committed:
            "director.recover_to_known_committed" by LOST;
        a_director_that_recovers_only_to_a_torn_end: "director.counts_torn_logs" by LOST;
    }
    lost_coordinators {
        a_coordinator_that_takes_silence_for_none:
            "coordinator.unknown_is_none"
            by ["epochs_have_one_director", "config_never_goes_back", "acknowledged", "found by a service"];
    }
    repeated_elections {
        a_coordinator_whose_votes_are_not_persisted:
            "coordinator.vote_not_persisted" by ["panic", "epochs_have_one_director", "convergence"];
    }
    wiped_log {
        a_director_that_counts_logs_by_name:
            "director.counts_logs_by_name" by ["found by a service", "layouts_follow_each_other"];
    }
    replaced_logs {
        a_log_that_copies_nothing: "log.copy_nothing" by ["replicas_are_identical", "registers", "replay"];
    }
    deposed_director {
        a_locked_log_that_takes_pushes: "log.locked_takes_pushes" by LOST;
    }
    isolated_proxy {
        a_proxy_that_skips_the_confirmation:
            "commit_proxy.skip_confirmation"
            by ["sideband", "increment", "versions_follow_real_time", "real time", "model", "lists"];
    }
    void_batch {
        a_storage_that_keeps_what_is_void:
            "storage.keep_void" by ["replicas_are_identical", "sideband", "acknowledged", "increment"];
        a_storage_that_takes_all_for_committed: "storage.take_all_for_committed" by ["found by a service"];
    }
    slow_majority {
        a_proxy_that_commits_on_one_log: "commit_proxy.counts_one_log" by ["acknowledged_is_synced"];
    }
    blackout_with_lagging_log {
        a_director_that_recovers_to_the_lowest_end: "director.recovers_to_lowest_end" by LOST;
    }
    last_complete_log {
        a_director_that_locks_only_one_log: "director.locks_one_log" by CUT_SHORT;
    }
    interrupted_catch_up {
        a_director_that_records_a_layout_without_its_quorum:
            "director.records_before_quorum" by ["recovered_is_synced"];
        a_log_that_clears_before_it_catches_up:
            "log.clears_before_catching_up" by ["found by a service", "acknowledged_is_kept", "convergence"];
        a_storage_that_flushes_what_one_log_has: "storage.take_all_for_committed" by ["convergence"];
    }
    unrecorded_recovery_version {
        a_storage_that_flushes_the_recovery_version_early:
            "storage.take_all_for_committed" by ["convergence"];
    }
    void_tail {
        a_log_that_keeps_its_void_tail: "log.keeps_void_tail" by ["logs_share_one_history"];
        a_log_that_catches_up_without_entries: "log.copy_nothing" by ["logs_share_one_history"];
    }
    isolated_proxy_with_a_log {
        a_proxy_that_accepts_one_confirmation:
            "commit_proxy.one_confirmation"
            by ["sideband", "increment", "versions_follow_real_time", "real time", "model", "lists"];
    }
    five_logs {
        a_proxy_that_commits_on_a_majority_of_all_logs:
            "commit_proxy.counts_all_logs" by ["acknowledged_is_synced"];
        a_director_that_recovers_to_the_highest_end_of_any_tag:
            "director.recovers_to_highest_end" by ["convergence"];
    }
    interrupted_tag_move {
        a_log_that_drops_its_old_tags_early: "log.drops_old_tags" by ["convergence"];
    }
    fewer_logs {
        a_log_that_merges_nothing: "log.copy_nothing" by ["logs_share_one_history"];
    }
    added_logs {
        an_added_log_that_copies_nothing:
            "log.copy_nothing" by ["logs_share_one_history", "acknowledged is there"];
    }
    logs_on_one_node {
        a_proxy_that_takes_two_logs_on_one_node_for_a_majority:
            "commit_proxy.assumes_majority" by ["acknowledged_is_synced"];
    }
    join_beside_failed_log {
        a_director_that_hides_a_newcomer_from_one_log:
            "director.changes_teams_at_a_quorum" by ["dropped_is_durable"];
    }
    unknown_outcome {
        a_proxy_that_tells_a_conflict_where_nobody_knows:
            "commit_proxy.conflict_for_unknown"
            by ["refused is not there", "replay", "lists: duplicate", "each id once", "registers", "increment"];
        a_resolver_that_judges_what_is_too_old: "resolver.judge_too_old" by UNSERIALIZABLE;
    }
    lost_responses {
        a_client_that_tells_a_conflict_where_it_does_not_know:
            "client.conflict_for_unknown" by ["refused is not there", "replay", "lists"];
        a_client_whose_marks_are_not_read: "client.mark_not_read" by ["replay", "lists: duplicate"];
    }
    groups {
        a_group_that_omits_a_write: "client.group_omits_write" by LOST;
    }
    etcd {
        a_gateway_whose_compares_have_no_conflict_range:
            "gateway.etcd_compare_without_conflict" by ["etcd: compare", "etcd: response"];
        a_gateway_whose_progress_overtakes_events: "gateway.etcd_progress_ahead" by ["etcd: progress"];
        a_gateway_that_splits_a_revision: "gateway.etcd_split_revision" by ["etcd: watch"];
    }
    etcd_groups {
        a_round_without_conflict_ranges: "client.group_without_conflicts" by ["etcd: updates"];
        a_member_that_misses_earlier_writes: "client.member_misses_earlier_writes" by ["etcd: updates"];
    }
    etcd_lost_responses {
        a_client_that_repeats_a_txn_of_unknown_outcome: "client.conflict_for_unknown" by ["etcd: outcome"];
    }
    killed_gateways {
        a_client_whose_ids_are_not_read: "client.id_not_read" by ["each id once", "replay"];
    }
    slow_flushes {
        a_director_that_takes_what_is_committed_for_stored:
            "director.believes_the_commit" by ["ready_is_stored"];
    }
    corrupt_storage {
        a_disk_that_does_not_notice_damage:
            "disk.unnoticed_block" by ["replicas_are_identical", "replay", "registers", "found by a service"];
    }
    more_logs {
        a_director_that_counts_desired_logs: "director.counts_desired_logs" by ["convergence"];
        a_director_that_writes_old_parameters_back:
            "director.write_old_parameters_back" by ["config_identity"];
    }
    change_during_recovery {
        a_director_that_goes_on_without_a_recorded_layout:
            "director.goes_on_unrecorded" by ["kept_is_recorded", "config_identity"];
    }
    epoch_without_commits {
        a_director_that_uses_version_numbers_again:
            "director.forgets_first_version" by ["layouts_follow_each_other"];
    }
    changing_members {
        a_coordinator_that_answers_what_has_only_begun:
            "coordinator.answers_begun" by ["members_are_as_ordered"];
    }
    retired_members {
        a_foreman_that_removes_what_it_is_told_to:
            "foreman.retire_unread" by ["convergence", "serves", "acknowledged"];
    }
    slow_copy {
        a_newcomer_that_is_a_member_before_it_has_caught_up:
            "storage.whole_too_early"
            by ["replicas_are_identical", "registers", "increment", "replay", "acknowledged"];
        logs_that_keep_nothing_for_a_newcomer:
            "log.forgets_newcomers"
            by ["dropped_is_durable", "replicas_are_identical", "registers", "increment", "replay"];
    }
    moved_shard {
        a_read_from_a_member_that_has_left: "storage.leaver_serves" by DIVERGED;
    }
    split_behind {
        a_child_shard_that_starts_before_its_parent_has_ended: "storage.child_starts_early" by DIVERGED;
        a_parent_shard_that_serves_after_its_end: "storage.parent_serves" by DIVERGED;
    }
    split_and_restart {
        a_parent_shard_that_is_narrowed_instead_of_retired: "storage.narrow_parent" by DIVERGED;
    }
    sharded_feed {
        a_watch_that_runs_ahead_of_its_slowest_shard: "client.feed_ahead" by ["model: watch"];
        a_feed_that_does_not_order_a_commits_keys: "client.feed_unordered" by ["model: watch"];
    }
    sharded_etcd {
        a_feed_that_does_not_order_a_revisions_keys: "client.feed_unordered" by ["etcd: watch"];
    }
    backup {
        a_backup_that_skips_a_change: "backup.skips_change" by ["backup"];
        a_restore_to_a_version_inside_its_snapshot: "backup.restore_inside_snapshot" by ["backup"];
    }
    backup_of_a_copy {
        a_backup_that_shares_its_timeline_with_a_copy: "backup.any_token" by ["backup"];
    }
    restores {
        a_cancelled_restore_that_leaves_a_key_changed: "backup.undo_skips_step" by ["backup"];
        a_new_cluster_that_serves_half_of_a_restore: "backup.keeps_half_restore" by ["backup"];
    }
    wrong_clocks {
        a_backup_that_believes_a_wrong_clock: "backup.believes_clock" by ["backup"];
    }
    tenants {
        a_gateway_that_does_not_charge_writes: "gateway.writes_are_not_charged" by ["tenants: bound"];
        a_quota_that_takes_updates_for_new_keys: "gateway.updates_create_keys" by ["tenants: updates"];
        a_quota_that_stays_full: "gateway.quota_stays_full" by ["tenants: freed"];
        a_gateway_that_does_not_tell_tenants_apart: "gateway.one_tenant" by ["tenants: fairness"];
    }
    slow_restore {
        leases_that_expire_during_a_restore: "client.served_while_restoring" by ["backup"];
    }
}

/// These run a script of a primary and its standby. `standby.rs` runs each script without a control.
mod standby {
    use super::*;

    #[test]
    fn a_standby_that_splits_transactions() {
        let campaign = campaign().with_standby(StandbyScript::Follow);
        assert_noticed(campaign, "standby.splits_transactions", &["standby: state"]);
    }

    #[test]
    fn a_standby_that_reloads_in_place() {
        let campaign = campaign().with_standby(StandbyScript::Reloads);
        assert_noticed(campaign, "standby.reloads_in_place", &["standby: state"]);
    }

    #[test]
    fn a_primary_that_hands_over_before_its_last_upload() {
        let campaign = campaign().with_standby(StandbyScript::SlowHandover);
        assert_noticed(campaign, "standby.hands_over_early", &["standby: switch"]);
    }

    #[test]
    fn a_primary_that_ignores_its_successor() {
        let campaign = campaign().with_standby(StandbyScript::Forced);
        assert_noticed(campaign, "standby.primary_ignores_successor", &["standby: role"]);
    }

    /// A new standby begins above its primary's versions, so only the switch back needs a raise.
    #[test]
    fn a_standby_that_keeps_its_version() {
        let campaign = campaign().with_standby(StandbyScript::ThereAndBack);
        assert_noticed(campaign, "standby.keeps_version", &["standby: versions"]);
    }
}

#[test]
fn watchers_get_an_error_if_no_replica_advances() {
    let campaign = campaign().with_scenario("stalled_team");
    assert_every_seed(&campaign, "failed", |report| report.violations.is_empty());
}

/// The control of the move that seeds with lasting faults leave out. The cluster survives that move if the coordinators have
/// kept their disks, as in `moving_fault`, or if the returning one has had the time to rejoin.
#[test]
fn a_node_replaces_another_only_after_its_coordinator_has_rejoined() {
    let rejoined = campaign().with_scenario("rejoined_coordinator");
    assert_every_seed(&rejoined, "failed", |report| report.violations.is_empty());

    let voteless = campaign().with_scenario("voteless_coordinator");
    assert_every_seed(&voteless, "did not stall at the last step", |report| {
        let is_stall = |violation: &Violation| violation.invariant == "liveness: commits";
        report.marks.get("liveness.served") == Some(&1) && report.violations.iter().any(is_stall)
    });
}

#[test]
fn a_majority_survives_a_second_failure_and_interrupted_recoveries() {
    for scenario in ["second_log_failure", "interrupted_recoveries"] {
        let campaign = campaign().with_scenario(scenario);
        assert_every_seed(&campaign, "failed", |report| report.violations.is_empty());
    }
}

/// Scenarios choose their own workloads and faults. These bugs show that the random choices of ordinary seeds work too.
#[test]
fn random_seeds_notice_frequent_bugs() {
    let bugs: [(&str, &[&str]); 3] = [
        ("storage.skip_entry=100", &LOST),
        ("resolver.ignore_reads=10", &UNSERIALIZABLE),
        ("commit_proxy.answer_before_logged", &LOST),
    ];
    for (control, by) in bugs {
        let campaign = campaign().with_control(control);
        let notices = |it: &Violation| by.iter().any(|by| it.invariant.starts_with(by));
        let is_noticed = (1..=50).map(|seed| campaign.run(seed).expect("a process")).any(
            |outcome| matches!(outcome, Outcome::Ran(report) if report.violations.iter().any(notices)),
        );
        assert!(is_noticed, "no seed noticed {control}");
    }
}

/// A log loses its last batch each time that it opens its store, as after a power cut, and reports that.
const TORN: &str = "log.tear_end@log-1@node-1";

/// The director goes by the other logs, whatever else fails.
#[test]
fn a_log_with_a_torn_end_loses_nothing() {
    let campaign = campaign().with_control(TORN).with_faults(&["kill several", "blackout"]);
    let (mut accounts, mut torn) = (String::new(), 0);
    let note = |outcome: Outcome| {
        if let Outcome::Ran(report) = &outcome {
            torn += report.fired;
        }
        if !outcome.is_well() {
            accounts.push_str(&campaign.account(&outcome));
        }
        true
    };
    campaign.run_all(1..=6, note).expect("processes");
    assert!(accounts.is_empty(), "{accounts}");
    assert!(torn > 0, "no end was ever torn");
}

/// Orders to remove members, as of a director whose layout is an old one.
const ORDERED_AWAY: &str = "director.retires_members";

/// Whether all that is wrong is that logs share a node: such orders remove logs that nobody names, too, and
/// the logs are spread again only onto those that stand by.
fn is_only_unspread(outcome: &Outcome) -> bool {
    let is_unspread = |violation: &Violation| {
        violation.invariant == "convergence" && violation.seen.starts_with("the logs of tag")
    };
    matches!(outcome, Outcome::Ran(report) if report.violations.iter().all(is_unspread))
}

/// Foremen check such orders at the coordinators, whatever else fails.
#[test]
fn foremen_that_read_what_is_recorded_remove_no_member() {
    let campaign = campaign().with_control(ORDERED_AWAY);
    let mut accounts = String::new();
    let note = |outcome: Outcome| {
        if !is_only_unspread(&outcome) {
            accounts.push_str(&campaign.account(&outcome));
        }
        true
    };
    campaign.run_all(1..=4, note).expect("processes");
    assert!(accounts.is_empty(), "{accounts}");
}
