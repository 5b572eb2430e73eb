//! The trials of `make test-helm` that need no Kubernetes. They are in `tests/trials/deployment`.

use std::path::Path;
use std::process::Command;

use anyhow::ensure;
use plinth_test_processes::{executable, python};

use crate::Outcome;

#[test]
fn restarting_and_emptying_nodes_in_turn_loses_no_write_watch_or_lease() -> Outcome {
    let status = Command::new(python()?)
        .args(["-Bu", "-m", "deployment"])
        .arg(executable()?)
        .env("PYTHONPATH", Path::new(env!("CARGO_MANIFEST_DIR")).join("../trials"))
        .status()?;
    ensure!(status.success(), "the trials ended with {status}");
    Ok(())
}
