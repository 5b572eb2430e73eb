//! Finds the source files and pages that the checks and generators read.

use std::path::{Path, PathBuf};

use anyhow::Context as _;

/// The files of code below a directory, in the order of their names.
pub(crate) fn collect(directory: &Path, files: &mut Vec<PathBuf>) -> anyhow::Result<()> {
    collect_by_extension(directory, "rs", files)
}

/// Adds the files with an extension below a directory, and sorts all by name.
pub(crate) fn collect_by_extension(
    directory: &Path,
    wanted: &str,
    files: &mut Vec<PathBuf>,
) -> anyhow::Result<()> {
    let entries = std::fs::read_dir(directory).with_context(|| directory.display().to_string())?;
    for entry in entries {
        let path = entry?.path();
        if path.is_dir() && !path.ends_with("target") {
            collect_by_extension(&path, wanted, files)?;
        } else if path.extension().is_some_and(|extension| extension == wanted) {
            files.push(path);
        }
    }
    files.sort();
    Ok(())
}
