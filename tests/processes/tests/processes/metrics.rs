//! Runs the dashboard and the alerts of `monitoring/` in a real Prometheus. The trial is in `tests/trials/dashboard`.

use std::path::Path;
use std::process::Command;

use anyhow::ensure;
use plinth_test_processes::{executable, python};

use crate::Outcome;

fn run_trial(flags: &[&str]) -> Outcome {
    let status = Command::new(python()?)
        .args(["-Bu", "-m", "dashboard"])
        .arg(executable()?)
        .args(flags)
        .env("PYTHONPATH", Path::new(env!("CARGO_MANIFEST_DIR")).join("../trials"))
        .status()?;
    ensure!(status.success(), "the trial ended with {status}");
    Ok(())
}

#[test]
fn every_panel_shows_a_loaded_cluster_that_has_recovered() -> Outcome {
    run_trial(&[])
}

#[test]
fn every_panel_counts_a_shared_process_once() -> Outcome {
    run_trial(&["--one-process"])
}
