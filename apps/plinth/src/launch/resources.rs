//! A node's share of the machine, and how its memory is divided among its services.

use std::num::NonZero;

use plinth_node::limits::Tuning;

use crate::flags::ResourceArgs;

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
        let default = || {
            let (machine, limit) =
                (plinth_os::machine_memory_bytes(), plinth_os::memory_limit_bytes());
            default_memory(machine.map(size), limit.map(size), nodes)
        };
        let processors = std::thread::available_parallelism().map_or(1, NonZero::get);
        Resources {
            memory: args.memory.map_or_else(default, size),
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
        tuning.gateway.memory = self.memory;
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

/// Returns each node's bytes, given those of the machine and the cgroup's limit.
fn default_memory(machine: Option<usize>, limit: Option<usize>, nodes: usize) -> usize {
    // The other half is left to the page cache and to other programs.
    let machine = machine.map_or(1 << 30, |total| total / 2);
    // `--memory` is not a hard limit, whereas the cgroup's is.
    let usable = limit.map_or(machine, |limit| machine.min(limit / 4 * 3));
    (usable / nodes).max(512 * MIB)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_leaves_headroom_below_a_limit() {
        let default = |limit: usize| default_memory(Some(8_192 * MIB), Some(limit * MIB), 1) / MIB;
        assert_eq!([512, 1_024, 4_096, 8_192].map(default), [512, 768, 3_072, 4_096]);
    }

    #[test]
    fn the_engine_gets_what_the_queues_leave() {
        let engine = |mib: usize| Resources { memory: mib * MIB, threads: 1 }.divide().1 / MIB;
        assert_eq!([512, 1_024, 4_096, 65_536].map(engine), [64, 320, 1_824, 63_008]);
    }
}
