//! An orderly stop finishes the backup, or reports what is missing.

use std::process::Command;

use anyhow::ensure;
use plinth_test_processes::executable;

use super::{backed_up, plinth, start, text};
use crate::Outcome;

#[test]
fn down_uploads_the_last_commits_or_says_that_it_could_not() -> Outcome {
    let directory = tempfile::tempdir()?;
    let path = |name: &str| directory.path().join(name);
    let url = format!("file://{}", text(&path("backup"))?);
    let warnings_of_down = |name: &str| -> anyhow::Result<String> {
        let output =
            Command::new(executable()?).args(["down", "--data-dir"]).arg(path(name)).output()?;
        ensure!(output.status.success(), "{output:?}");
        Ok(String::from_utf8(output.stderr)?)
    };

    let original = start(&path("original"), 3, &["--one-process"])?;
    plinth(&original, &["backup", "start", &url])?;
    backed_up(&original, "first", "v")?;
    // No upload is due by itself before the stop.
    plinth(&original, &["backup", "start", &url, "--interval", "30s"])?;
    plinth(&original, &["put", "last", "acknowledged"])?;
    let warnings = warnings_of_down("original")?;
    ensure!(warnings.is_empty(), "{warnings}");

    let restored = start(&path("restored"), 1, &["--one-process", "--from", &url])?;
    ensure!(plinth(&restored, &["get", "last"])?.trim() == "acknowledged");
    plinth(&restored, &["backup", "start", &url])?;
    backed_up(&restored, "first", "w")?;
    std::fs::rename(path("backup"), path("unmounted"))?;
    plinth(&restored, &["put", "last", "lost"])?;
    let warnings = warnings_of_down("restored")?;
    ensure!(warnings.contains("were not uploaded"), "{warnings}");
    Ok(())
}
