//! Finds the processes that remain of a cluster, including those whose parent has died.

use std::collections::BTreeSet;
use std::path::Path;

/// The living processes whose command line names this directory or something in it: everything that
/// a cluster there consists of. The directory must be one of the test's own.
///
/// # Errors
/// `/proc` can't be read.
pub fn processes_of(directory: &Path) -> anyhow::Result<Vec<u32>> {
    use std::os::unix::ffi::OsStrExt as _;
    let named = directory.as_os_str().as_bytes();
    let mut found = Vec::new();
    for entry in std::fs::read_dir("/proc")? {
        let Some(pid) = entry?.file_name().to_str().and_then(|name| name.parse().ok()) else {
            continue;
        };
        // A process that has ended meanwhile, or is a zombie, has no command line.
        let line = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        if line.windows(named.len()).any(|part| part == named) {
            found.push(pid);
        }
    }
    Ok(found)
}

/// Whether a process has ended: it is no more, or nobody has asked yet how it ended. One that is ending
/// loses its command line first, and its ports later.
#[must_use]
pub fn has_ended(os_pid: u32) -> bool {
    let stat = std::fs::read_to_string(format!("/proc/{os_pid}/stat"));
    stat.ok()
        .and_then(|stat| stat.rsplit_once(')').map(|(_, rest)| rest.trim_start().to_owned()))
        .is_none_or(|rest| rest.starts_with(['Z', 'X']))
}

/// Tells what is left of a cluster in a directory, until it is gone with its ports.
#[derive(Debug, Default)]
pub struct Remains(BTreeSet<u32>);

impl Remains {
    /// The processes that have not ended; those that live are told to `each`.
    ///
    /// # Errors
    /// `/proc` can't be read.
    pub fn look(&mut self, directory: &Path, each: impl Fn(u32)) -> anyhow::Result<&BTreeSet<u32>> {
        let living = processes_of(directory)?;
        living.iter().copied().for_each(each);
        self.0.extend(living);
        self.0.retain(|pid| !has_ended(*pid));
        Ok(&self.0)
    }
}
