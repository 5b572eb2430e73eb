//! Processor time of processes, as the operating system accounts for it.

use std::collections::BTreeMap;
use std::time::Duration;

use plinth_os::process_cpu_time;

/// Measures how much processor time some processes take, all their threads together, to 10 ms each.
#[derive(Clone, Debug)]
pub struct CpuMeter {
    /// Where each stood at the start.
    start: BTreeMap<u32, Duration>,
    /// The newest reading: of a process that has ended since, its last one.
    last: BTreeMap<u32, Duration>,
}

impl CpuMeter {
    /// Begins to measure. A process that is not there counts nothing.
    #[must_use]
    pub fn start(processes: &[u32]) -> CpuMeter {
        let start: BTreeMap<u32, Duration> = processes
            .iter()
            .filter_map(|process| Some((*process, process_cpu_time(*process)?)))
            .collect();
        CpuMeter { last: start.clone(), start }
    }

    /// What they took since the start; none where none of them could be measured.
    pub fn read(&mut self) -> Option<Duration> {
        for (process, last) in &mut self.last {
            if let Some(now) = process_cpu_time(*process) {
                *last = now;
            }
        }
        let taken = |(process, last): (&u32, &Duration)| last.saturating_sub(self.start[process]);
        (!self.last.is_empty()).then(|| self.last.iter().map(taken).sum())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_not_there_counts_nothing() {
        assert_eq!(CpuMeter::start(&[u32::MAX]).read(), None);
        assert!(CpuMeter::start(&[std::process::id()]).read().is_some());
    }
}
