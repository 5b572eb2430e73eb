//! Processes that the benchmark started, and those that they started in turn.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::bail;
use plinth_test_launcher::signal;
use rustix::process::Signal;
use tokio::time::{Instant, sleep};

/// How long a process may take to end.
const END: Duration = Duration::from_secs(30);
/// Between two looks.
const LOOK: Duration = Duration::from_millis(2);

/// `kill -9` of processes, and the wait until none of them runs.
pub(crate) async fn kill_all(processes: &[u32]) -> anyhow::Result<()> {
    for process in processes {
        // It may have ended because another one did.
        let _ = signal(*process, Signal::KILL);
    }
    let deadline = Instant::now() + END;
    for process in processes {
        while parent_if_running(*process).is_some() {
            if Instant::now() >= deadline {
                bail!("process {process} does not end");
            }
            sleep(LOOK).await;
        }
    }
    Ok(())
}

/// Processes that are stopped until this is dropped.
pub(crate) struct Paused(Vec<u32>);

impl Paused {
    pub(crate) fn new(processes: &[u32]) -> anyhow::Result<Paused> {
        let paused = Paused(processes.to_vec());
        for process in processes {
            signal(*process, Signal::STOP)?;
        }
        Ok(paused)
    }
}

impl Drop for Paused {
    fn drop(&mut self) {
        for process in &self.0 {
            // It may have been killed meanwhile.
            let _ = signal(*process, Signal::CONT);
        }
    }
}

/// A process and everything below it.
pub(crate) fn tree(root: u32) -> anyhow::Result<Vec<u32>> {
    let mut children = BTreeMap::<u32, Vec<u32>>::new();
    for entry in std::fs::read_dir("/proc")? {
        let name = entry?.file_name();
        let Some(process) = name.to_str().and_then(|name| name.parse().ok()) else { continue };
        if let Some(parent) = parent_if_running(process) {
            children.entry(parent).or_default().push(process);
        }
    }
    let mut found = vec![root];
    let mut next = 0;
    while let Some(process) = found.get(next).copied() {
        found.extend(children.remove(&process).unwrap_or_default());
        next += 1;
    }
    Ok(found)
}

pub(crate) fn all_running(processes: &[u32]) -> bool {
    processes.iter().all(|process| parent_if_running(*process).is_some())
}

/// The parent of a process that is no zombie.
fn parent_if_running(process: u32) -> Option<u32> {
    let stat = std::fs::read_to_string(format!("/proc/{process}/stat")).ok()?;
    let (_, rest) = stat.rsplit_once(')')?;
    let mut fields = rest.split_ascii_whitespace();
    let state = fields.next()?;
    let parent = fields.next()?.parse().ok()?;
    (!matches!(state, "Z" | "X")).then_some(parent)
}

/// The resident memory of processes, in bytes. Pages that several processes share count once: most of what small
/// processes have is their executable.
pub(crate) fn resident(processes: &[u32]) -> u64 {
    processes.iter().filter_map(|process| memory_field(*process, "smaps_rollup", "Pss:")).sum()
}

/// Returns the peak resident memory of a process in bytes, or `None` if it has ended.
pub(crate) fn peak_resident(process: u32) -> Option<u64> {
    memory_field(process, "status", "VmHWM:")
}

fn memory_field(process: u32, file: &str, name: &str) -> Option<u64> {
    let text = std::fs::read_to_string(format!("/proc/{process}/{file}")).ok()?;
    let line = text.lines().find_map(|line| line.strip_prefix(name))?;
    let kib: u64 = line.split_ascii_whitespace().next()?.parse().ok()?;
    Some(kib << 10)
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use plinth_test_launcher::Process;

    use super::*;

    #[tokio::test]
    async fn a_tree_is_found_and_killed_to_the_last() {
        let mut command = Command::new("sh");
        command.args(["-c", "sleep 1000 & sleep 1000 & wait"]);
        let owned = Process::spawn(&mut command).expect("sh");
        let deadline = Instant::now() + END;
        let all = loop {
            let all = tree(owned.id()).expect("/proc");
            if all.len() == 3 {
                break all;
            }
            assert!(Instant::now() < deadline, "{all:?}");
            sleep(LOOK).await;
        };
        assert!(resident(&all) > 0);
        assert!(peak_resident(owned.id()).is_some());
        kill_all(&all).await.expect("killed");
        assert_eq!(all.iter().find_map(|process| parent_if_running(*process)), None);
    }
}
