//! Memory cgroups, version 1 or 2. They are children of this process's cgroup, so its limits still apply.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, ensure};

const MOUNT: &str = "/sys/fs/cgroup";

/// The cgroup in which this process was started.
pub(super) struct Parent {
    directory: PathBuf,
    is_v2: bool,
}

impl Parent {
    pub(super) fn prepare() -> anyhow::Result<Parent> {
        let parent = Parent::parse(&fs::read_to_string("/proc/self/cgroup")?);
        let parent = parent.context("this process is in no memory cgroup")?;
        if parent.is_v2 {
            parent.enable_controller()?;
        }
        Ok(parent)
    }

    /// If both versions are mounted, the memory controller belongs to version 1.
    fn parse(memberships: &str) -> Option<Parent> {
        let v1 = memberships.lines().find_map(|line| line.split_once(":memory:"));
        let directory = match v1 {
            Some((_, path)) => format!("{MOUNT}/memory{path}"),
            None => {
                MOUNT.to_owned() + memberships.lines().find_map(|line| line.strip_prefix("0::"))?
            }
        };
        Some(Parent { directory: directory.into(), is_v2: v1.is_none() })
    }

    /// Version 2 gives controllers only to the children of a cgroup without processes, so this one moves to a leaf.
    fn enable_controller(&self) -> anyhow::Result<()> {
        if fs::read_to_string(self.directory.join("cgroup.subtree_control"))?.contains("memory") {
            return Ok(());
        }
        ensure!(
            fs::read_to_string(self.directory.join("cgroup.procs"))?.lines().count() == 1,
            "{} has other processes; start the trial with `systemd-run --scope --property Delegate=yes`",
            self.directory.display()
        );
        let leaf = self.directory.join("plinth-bench");
        fs::create_dir_all(&leaf)?;
        set(&leaf, "cgroup.procs", std::process::id())?;
        set(&self.directory, "cgroup.subtree_control", "+memory")
    }

    /// Creates a cgroup whose processes share `bytes` of memory, page cache included, and do not swap.
    pub(super) fn create(&self, name: &str, bytes: u64) -> anyhow::Result<Cgroup> {
        let directory = self.directory.join(format!("plinth-{}-{name}", std::process::id()));
        fs::create_dir(&directory)
            .with_context(|| format!("cannot create {}", directory.display()))?;
        let cgroup = Cgroup { directory, is_v2: self.is_v2 };
        set(&cgroup.directory, cgroup.name("memory.limit_in_bytes", "memory.max"), bytes)?;
        let swap = cgroup.name("memory.swappiness", "memory.swap.max");
        if cgroup.directory.join(swap).exists() {
            set(&cgroup.directory, swap, 0)?;
        }
        Ok(cgroup)
    }
}

/// Removed when dropped, which succeeds only after its processes have exited.
pub(super) struct Cgroup {
    directory: PathBuf,
    is_v2: bool,
}

impl Cgroup {
    /// A command that joins the cgroup before it executes, so that all of its memory and children are counted.
    pub(super) fn command(&self, executable: &Path) -> Command {
        let mut command = Command::new("sh");
        command.args(["-c", r#"echo $$ >"$0" && exec "$@""#]);
        command.arg(self.directory.join("cgroup.procs")).arg(executable);
        command
    }

    pub(super) fn processes(&self) -> Vec<u32> {
        let text = fs::read_to_string(self.directory.join("cgroup.procs")).unwrap_or_default();
        text.lines().filter_map(|line| line.parse().ok()).collect()
    }

    /// The highest usage so far, page cache included.
    pub(super) fn peak_bytes(&self) -> Option<u64> {
        self.counter(self.name("memory.max_usage_in_bytes", "memory.peak"), "")
    }

    /// The current size of heaps and stacks, which the kernel cannot reclaim.
    pub(super) fn anonymous_bytes(&self) -> Option<u64> {
        self.counter("memory.stat", self.name("rss ", "anon "))
    }

    pub(super) fn oom_kills(&self) -> Option<u64> {
        self.counter(self.name("memory.oom_control", "memory.events"), "oom_kill ")
    }

    fn name(&self, v1: &'static str, v2: &'static str) -> &'static str {
        if self.is_v2 { v2 } else { v1 }
    }

    fn counter(&self, file: &str, prefix: &str) -> Option<u64> {
        let text = fs::read_to_string(self.directory.join(file)).ok()?;
        text.lines().find_map(|line| line.strip_prefix(prefix))?.parse().ok()
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir(&self.directory) {
            eprintln!("bench: cannot remove {}: {error}", self.directory.display());
        }
    }
}

fn set(directory: &Path, file: &str, value: impl ToString) -> anyhow::Result<()> {
    let path = directory.join(file);
    fs::write(&path, value.to_string()).with_context(|| format!("cannot write {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_memory_cgroup_is_found_in_either_version() {
        let find = |text| Parent::parse(text).map(|parent| (parent.directory, parent.is_v2));
        assert_eq!(find("4:memory:/a\n0::/b\n"), Some(("/sys/fs/cgroup/memory/a".into(), false)));
        assert_eq!(find("0::/b.scope\n"), Some(("/sys/fs/cgroup/b.scope".into(), true)));
        assert_eq!(find("1:cpu:/\n"), None);
    }
}
