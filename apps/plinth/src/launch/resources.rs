//! A node's share of the machine, and how its memory is divided among its services.

use std::fs;
use std::num::NonZero;
use std::path::Path;

use super::limits::Tuning;
use crate::cli::ResourceArgs;

const MIB: usize = 1 << 20;
/// The processes themselves, the resolver's conflict history, and the storage's recent changes for watches.
const FIXED: usize = 160 * MIB;
/// Storages and logs count the bytes of keys and values. With their indexes they take about twice as much.
const OVERHEAD: usize = 2;

/// What one node may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Resources {
    pub(crate) memory: usize,
    pub(crate) threads: usize,
}

impl Resources {
    /// Returns the resources of each of `nodes` nodes that share this machine.
    pub(crate) fn of(args: ResourceArgs, nodes: usize) -> Resources {
        let nodes = nodes.max(1);
        let size = |bytes: u64| usize::try_from(bytes).unwrap_or(usize::MAX);
        let default_memory = || {
            let cgroups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
            let limit = cgroup_limit(&cgroups, |path| fs::read_to_string(path).ok());
            // The other half is left to the page cache and to other programs.
            let machine = machine_memory().map_or(1 << 30, |total| total / 2);
            (size(limit.map_or(machine, |limit| limit.min(machine))) / nodes).max(512 * MIB)
        };
        let processors = std::thread::available_parallelism().map_or(1, NonZero::get);
        Resources {
            memory: args.memory.map_or_else(default_memory, size),
            threads: args.threads.map_or((processors / nodes / 2).clamp(1, 8), usize::from),
        }
    }

    /// The flags that give another process the same resources.
    pub(crate) fn arguments(self) -> [String; 2] {
        [format!("--memory={}", self.memory), format!("--threads={}", self.threads)]
    }

    /// Returns the services' limits, and the bytes that remain for the storage engine. Queues stop growing at their
    /// default sizes, so that on a large machine nearly everything goes to the engine's cache.
    pub(crate) fn divide(self) -> (Tuning, usize) {
        let mut tuning = Tuning::default();
        let share = |parts_in_32: usize, least: usize, most: usize| {
            (self.memory / 32 * parts_in_32).clamp(least, most)
        };
        tuning.gateway_budget = share(2, 32 * MIB, tuning.gateway_budget);
        tuning.storage.window_bytes = share(3, 48 * MIB, tuning.storage.window_bytes);
        tuning.storage.replaced_bytes = share(3, 48 * MIB, tuning.storage.replaced_bytes);
        tuning.commit_proxy.waiting_bytes = share(1, 32 * MIB, tuning.commit_proxy.waiting_bytes);
        let log =
            share(1, 16 * MIB, usize::try_from(tuning.log.memory_bytes).unwrap_or(usize::MAX));
        tuning.log.memory_bytes = log as u64;
        let services = FIXED
            + 4 * tuning.gateway_budget
            + OVERHEAD * (tuning.storage.window_bytes + log)
            + tuning.commit_proxy.waiting_bytes;
        (tuning, self.memory.saturating_sub(services))
    }
}

fn machine_memory() -> Option<u64> {
    let info = fs::read_to_string("/proc/meminfo").ok()?;
    let total = info.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    total.trim().strip_suffix(" kB")?.parse::<u64>().ok().map(|kib| kib << 10)
}

/// Returns the lowest memory limit of this process's cgroup and its ancestors, in version 1 or 2.
fn cgroup_limit(memberships: &str, read: impl Fn(&Path) -> Option<String>) -> Option<u64> {
    let hierarchies = memberships.lines().filter_map(|line| match line.split_once(":memory:") {
        Some((_, path)) => Some(("/sys/fs/cgroup/memory", path, "memory.limit_in_bytes")),
        None => Some(("/sys/fs/cgroup", line.strip_prefix("0::")?, "memory.max")),
    });
    let files = hierarchies.flat_map(|(root, path, file)| {
        let groups = Path::new(path.trim_start_matches('/')).ancestors();
        groups.map(move |group| Path::new(root).join(group).join(file))
    });
    files.filter_map(|file| read(&file)?.trim().parse().ok()).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_engine_gets_what_the_queues_leave() {
        let engine = |mib: usize| Resources { memory: mib * MIB, threads: 1 }.divide().1 / MIB;
        assert_eq!([512, 1_024, 4_096, 65_536].map(engine), [64, 320, 1_824, 63_008]);
    }

    #[test]
    fn the_lowest_limit_of_the_cgroup_and_its_ancestors_applies() {
        let read = |path: &Path| match path.to_str()? {
            "/sys/fs/cgroup/a/b/memory.max" => Some("max\n".to_owned()),
            "/sys/fs/cgroup/a/memory.max" => Some("2000\n".to_owned()),
            // A container sees its own cgroup at the root, whatever path it is told.
            "/sys/fs/cgroup/memory/memory.limit_in_bytes" => Some("1000\n".to_owned()),
            _ => None,
        };
        assert_eq!(cgroup_limit("0::/a/b\n", read), Some(2_000));
        assert_eq!(cgroup_limit("4:memory:/docker/1\n0::/\n", read), Some(1_000));
        assert_eq!(cgroup_limit("0::/other\n", read), None);
    }
}
