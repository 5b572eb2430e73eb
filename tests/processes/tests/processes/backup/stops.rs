//! An orderly stop finishes the backup, or reports what is missing.

use anyhow::ensure;

use super::{backed_up, fails_with, offline, plinth, start, text};
use crate::Outcome;

#[test]
fn down_uploads_the_last_commits_or_says_that_it_could_not() -> Outcome {
    let directory = tempfile::tempdir()?;
    let path = |name: &str| directory.path().join(name);
    let url = format!("file://{}", text(&path("backup"))?);
    let down = |name: &str| offline(&["down", "--data-dir", text(&path(name))?]);

    let original = start(&path("original"), 3, &["--one-process"])?;
    plinth(&original, &["backup", "start", &url])?;
    backed_up(&original, "first", "v")?;
    // No upload is due by itself before the stop.
    plinth(&original, &["backup", "start", &url, "--interval", "30s"])?;
    plinth(&original, &["put", "last", "acknowledged"])?;
    down("original")?;

    let restored = start(&path("restored"), 1, &["--one-process", "--from", &url])?;
    ensure!(plinth(&restored, &["get", "last"])?.trim() == "acknowledged");
    plinth(&restored, &["backup", "start", &url])?;
    backed_up(&restored, "first", "w")?;
    std::fs::rename(path("backup"), path("unmounted"))?;
    plinth(&restored, &["put", "last", "lost"])?;
    fails_with(down("restored"), "were not uploaded")
}
