//! etcd's API as its clients see it, on real processes.
//!
//! Starting a cluster costs more than most checks, so a test is a cluster and runs many *cases*. The cases that describe
//! etcd's behaviour also run on a real etcd, which keeps their expectations honest.

#![allow(clippy::unwrap_used, clippy::expect_used)]

mod accounts;
mod bad_input;
mod bursts;
mod cases;
mod certificates;
mod commands;
mod compare;
mod concurrency;
mod differences;
mod failures;
mod following;
mod go_example;
mod grpcio;
mod history;
mod import;
mod kubernetes;
mod kv;
mod large_ranges;
mod leases;
mod open_calls;
mod permissions;
mod programs;
mod resumed_watches;
mod runbooks;
mod security;
mod shared_locks;
mod snapshots;
mod switches;
mod tenant_moves;
mod watches;

use plinth_test_etcd::{Etcd, Plinth};

use crate::cases::{cases, run};

type Outcome = anyhow::Result<()>;

/// Runs the cases that hold for every server of etcd's API.
fn conform(url: &str) -> Outcome {
    let concurrent = cases![
        kv::rows_count_their_changes,
        kv::ranges_are_counted_filtered_and_sorted,
        kv::pages_of_an_old_revision_ignore_later_writes,
        kv::transactions_see_their_own_writes,
        kv::concurrent_increments_are_not_lost,
        kv::large_values_are_returned_whole,
        kv::invalid_requests_get_etcds_errors,
        watches::events_carry_rows_and_previous_rows,
        watches::history_is_replayed_and_a_future_revision_is_awaited,
        watches::one_stream_carries_filtered_watches_that_are_cancelled_separately,
        leases::keys_belong_to_their_latest_lease,
        leases::only_a_lease_that_is_not_renewed_expires,
        leases::chosen_ids_are_unique_until_revoked,
        concurrency::a_lock_is_granted_in_order_of_arrival,
        concurrency::a_lock_has_one_holder,
        concurrency::observers_follow_an_election,
        bad_input::oversized_and_malformed_messages_are_refused,
    ];
    // This comes first, because the others leave leases that expire with their keys.
    run(url, &cases![watches::lists_and_progress_have_the_revision_of_the_last_write])?;
    run(url, &concurrent)?;
    // These need a server that nobody else writes to, or affect all keys.
    run(url, &cases![watches::progress_reaches_the_latest_revision_on_an_idle_server])?;
    run(url, &cases![kv::compaction_ends_reads_and_watches_of_older_revisions])?;
    let cached = cases![
        kubernetes::a_get_from_the_cache_sees_every_earlier_write,
        kubernetes::the_header_of_a_failed_txn_covers_the_write_that_defeated_it,
    ];
    run(url, &cached)?;
    // These would delay the cases that have time limits.
    let bursts = cases![
        bursts::every_renewal_of_a_burst_gets_a_response,
        bursts::every_watch_of_a_burst_gets_a_response,
    ];
    run(url, &bursts)?;
    runbooks::probes_respond_in_text(url)?;
    runbooks::watches_work_over_websocket(url)?;
    commands::etcdctl_works(url)
}

#[test]
fn etcd_passes_the_common_cases() -> Outcome {
    conform(&Etcd::start(&[])?.url)
}

#[test]
fn plinth_passes_the_common_cases_and_its_own() -> Outcome {
    let plinth = Plinth::dev()?;
    // Each of these boundaries lies among the keys of a case.
    let boundaries = [
        "kv::ranges_are_counted_filtered_and_sorted/c",
        "kv::transactions_see_their_own_writes/b",
        "watches::events_carry_rows_and_previous_rows/b",
    ];
    plinth.cli.run(&[&["shards", "split"], &boundaries[..]].concat())?;
    conform(&plinth.url())?;
    let own = cases![
        differences::administration_is_unimplemented,
        differences::keys_and_leases_have_plinths_limits,
        bad_input::a_deeply_nested_transaction_is_refused,
        bad_input::a_watcher_that_does_not_read_delays_nobody,
    ];
    run(&plinth.url(), &own)?;
    differences::metrics_have_plinths_names(&plinth)?;
    differences::both_apis_share_their_keys(&plinth)
}
