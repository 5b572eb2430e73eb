//! A process of a cluster's directory, held: its id can't become another process' before it is signalled.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use plinth_api::coordinator::ProcessRow;
use plinth_os::ProcessHandle;
use rustix::process::Signal;

use crate::files::data_dir::node_directory;

/// A process that is what the cluster says it is.
pub(super) struct Handle {
    pub(super) row: ProcessRow,
    /// Whether the whole node runs in this process.
    pub(super) is_node: bool,
    process: ProcessHandle,
}

impl Handle {
    /// Holds a process that the cluster of this directory lists.
    ///
    /// # Errors
    /// It has ended, or the process of that id is another one by now, or one of another directory or machine.
    pub(super) fn new(row: ProcessRow, data_dir: &Path) -> anyhow::Result<Handle> {
        let shown = format!("{}@{} (process {})", row.service, row.node, row.os_pid);
        let process = ProcessHandle::open(row.os_pid);
        let process = process.with_context(|| format!("{shown} does not run on this machine"))?;
        // Only now that it is held does the command line belong to what will be signalled.
        let line = plinth_os::process_command_line(row.os_pid).unwrap_or_default();
        let directory = node_directory(data_dir, &row.node);
        let is_node = is_whole_node(&line, &row, &directory);
        ensure!(
            is_node || belongs_to(&line, &row, &directory),
            "{shown} is not a separate process started in {}, so the drill was not started",
            data_dir.display()
        );
        Ok(Handle { row, is_node, process })
    }

    pub(super) fn signal(&self, signal: Signal) -> anyhow::Result<()> {
        let ProcessRow { service, node, os_pid, .. } = &self.row;
        self.process
            .signal(signal)
            .with_context(|| format!("{service}@{node} (process {os_pid}) can't be signalled"))
    }
}

/// Whether a command line is that of a foreman whose workers run in its own process.
fn is_whole_node(line: &[u8], row: &ProcessRow, node_directory: &Path) -> bool {
    let foreman = ProcessRow { service: "foreman-1".to_owned(), ..row.clone() };
    let has_all = line.split(|byte| *byte == 0).any(|part| part == b"--one-process");
    // A node that was started by hand needs no flag for that, but its workers have the foreman's process.
    let is_worker = row.service != foreman.service;
    (has_all || is_worker) && belongs_to(line, &foreman, node_directory)
}

/// Whether a command line is that of this service in a node's directory.
fn belongs_to(line: &[u8], row: &ProcessRow, node_directory: &Path) -> bool {
    let parts: Vec<&[u8]> = line.split(|byte| *byte == 0).collect();
    let after = |flag: &str| {
        let at = parts.iter().position(|part| *part == flag.as_bytes())?;
        parts.get(at + 1).copied()
    };
    let Some(command) = parts.get(1).copied() else { return false };
    let Some(given) = after("--data-dir").map(|path| PathBuf::from(OsStr::from_bytes(path))) else {
        return false;
    };
    let kind = row.service.rsplit_once('-').map_or(&*row.service, |(kind, _)| kind);
    // A foreman has the node's directory itself, and its workers have one each below it.
    let (is_it, theirs) = if kind == "foreman" {
        (matches!(command, b"node" | b"foreman"), Some(given.as_path()))
    } else {
        let is_named = after("--name") == Some(row.service.as_bytes());
        (command == kind.as_bytes() && is_named, given.parent())
    };
    let is_there = match (theirs.map(Path::canonicalize), node_directory.canonicalize()) {
        (Some(Ok(theirs)), Ok(ours)) => theirs == ours,
        _ => false,
    };
    is_it && after("--node") == Some(row.node.as_str().as_bytes()) && is_there
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_is_known_by_its_command_line() {
        let directory = tempfile::tempdir().unwrap();
        let node = directory.path().join("node-1");
        std::fs::create_dir(&node).unwrap();
        let row = |service: &str| ProcessRow {
            service: service.to_owned(),
            node: "node-1".parse().unwrap(),
            os_pid: 1,
            url: String::new(),
            role: String::new(),
        };
        let line = |words: &str| words.replace("NODE", node.to_str().unwrap()).replace(' ', "\0");
        let is =
            |words: &str, service: &str| belongs_to(line(words).as_bytes(), &row(service), &node);
        let log = "plinth log --node node-1 --name log-1 --data-dir NODE/log-1";
        assert!(is(log, "log-1"));
        assert!(is("plinth node --node node-1 --data-dir NODE", "foreman-1"));
        let whole = |words: &str| is_whole_node(line(words).as_bytes(), &row("log-1"), &node);
        assert!(whole("plinth node --node node-1 --data-dir NODE --one-process"));
        assert!(whole("plinth node --node node-1 --data-dir NODE"));
        assert!(!whole(log));
        let separate = line("plinth node --node node-1 --data-dir NODE --one-process=false");
        assert!(!is_whole_node(separate.as_bytes(), &row("foreman-1"), &node));
        assert!(!whole("plinth node --node node-2 --data-dir NODE --one-process"));
        for (words, service) in [
            (log, "log-2"),
            (log, "storage-1"),
            (log, "foreman-1"),
            ("plinth log --node node-2 --name log-1 --data-dir NODE/log-1", "log-1"),
            ("plinth log --node node-1 --name log-1 --data-dir NODE/../../log-1", "log-1"),
            ("plinth dev --data-dir NODE", "log-1"),
            ("bash", "log-1"),
            ("", "log-1"),
        ] {
            assert!(!is(words, service), "{words}: {service}");
        }
    }
}
