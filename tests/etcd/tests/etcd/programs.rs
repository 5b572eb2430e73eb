//! Patroni, Traefik and CoreDNS on Plinth. The trials are in `tests/trials/programs`.

use std::path::Path;
use std::process::Command;

use anyhow::ensure;
use plinth_test_processes::{executable, python};

use crate::Outcome;

fn run_trial(name: &str) -> Outcome {
    let status = Command::new(python()?)
        .args(["-Bu", "-m", "programs"])
        .arg(executable()?)
        .arg(name)
        .env("PYTHONPATH", Path::new(env!("CARGO_MANIFEST_DIR")).join("../trials"))
        .status()?;
    ensure!(status.success(), "the trial ended with {status}");
    Ok(())
}

/// The programs share a cluster to save time. The trial reports each one's result, and fails if any of them does.
#[test]
fn patroni_traefik_and_coredns_survive_a_rolling_restart_and_a_frozen_node() -> Outcome {
    run_trial("faults")
}

#[test]
fn a_protected_etcd_with_patroni_moves_to_plinth_and_back_with_its_passwords() -> Outcome {
    run_trial("move")
}

#[test]
fn patroni_keeps_writing_and_leading_through_the_switch_from_a_followed_etcd() -> Outcome {
    run_trial("follow")
}
