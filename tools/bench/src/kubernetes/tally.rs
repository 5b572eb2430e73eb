//! Counts and times the requests of the mix, and turns them into the figures of a window.

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;
use std::time::Duration;

use plinth_grpc::CallError;
use plinth_load::CpuMeter;
use serde::Serialize;
use tokio::time::Instant;

use crate::machine::written_bytes;
use crate::processes::all_running;

/// Both systems keep three copies, one on each node.
const NODES: f64 = 3.0;

/// Why a request or a watch did not succeed.
#[derive(Debug)]
pub(super) enum Failure {
    Call(CallError),
    Timeout,
    /// The server has cancelled a watch, for this reason.
    Cancelled(String),
    /// All objects of a resource are in use or deleted.
    NoObject,
    /// The server has returned something that a correct one cannot.
    Wrong(&'static str),
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Failure::Call(error) => write!(f, "a call failed: {error}"),
            Failure::Timeout => write!(f, "a call timed out"),
            Failure::Cancelled(reason) => write!(f, "a watch was cancelled: {reason}"),
            Failure::NoObject => write!(f, "a request found no idle object"),
            Failure::Wrong(finding) => write!(f, "wrong result: {finding}"),
        }
    }
}

impl From<CallError> for Failure {
    fn from(error: CallError) -> Failure {
        Failure::Call(error)
    }
}

impl From<anyhow::Error> for Failure {
    fn from(error: anyhow::Error) -> Failure {
        Failure::Call(CallError::Transport(error))
    }
}

/// Everything that has happened since a window began.
#[derive(Default)]
pub(super) struct Tally {
    /// The requests of the mix that succeeded. Full lists and periodic calls are not among them.
    pub(super) requests: u64,
    pub(super) compactions: u64,
    pub(super) updates: Vec<Duration>,
    pub(super) events: Vec<Duration>,
    pub(super) lists: Vec<Duration>,
    value_bytes: u64,
    last_write: Option<Instant>,
    longest_pause: Duration,
    errors: BTreeMap<String, u64>,
    wrong: BTreeMap<String, u64>,
}

impl Tally {
    /// Records an acknowledged write.
    pub(super) fn wrote(&mut self, value_bytes: usize) {
        self.value_bytes += value_bytes as u64;
        if let Some(previous) = self.last_write.replace(Instant::now()) {
            self.longest_pause = self.longest_pause.max(previous.elapsed());
        }
    }

    /// Counts a failure, and prints the first of each kind.
    pub(super) fn failed(&mut self, failure: &Failure) {
        let (counts, kind) = match failure {
            Failure::Call(CallError::Status { code, .. }) => {
                (&mut self.errors, format!("status {code}"))
            }
            Failure::Call(CallError::Transport(_)) => (&mut self.errors, "connection".to_owned()),
            Failure::Timeout => (&mut self.errors, "timeout".to_owned()),
            Failure::Cancelled(reason) => (&mut self.errors, format!("watch cancelled: {reason}")),
            Failure::NoObject => (&mut self.errors, "no idle object".to_owned()),
            Failure::Wrong(finding) => (&mut self.wrong, (*finding).to_owned()),
        };

        let count = counts.entry(kind).or_default();
        if *count == 0 {
            eprintln!("bench: {failure}");
        }
        *count += 1;
    }
}

/// Measures the time that passes, and the resources that the servers and this process use meanwhile.
pub(super) struct Meters<'a> {
    started: Instant,
    servers: &'a [u32],
    directory: &'a Path,
    server_cpu: CpuMeter,
    generator_cpu: CpuMeter,
    written_before: Option<u64>,
}

pub(super) struct Usage {
    time: Duration,
    server_cpu: Option<Duration>,
    generator_cpu: Option<Duration>,
    written_bytes: Option<u64>,
}

impl<'a> Meters<'a> {
    /// Begins to measure these processes, and the disk that holds `directory`.
    pub(super) fn start(servers: &'a [u32], directory: &'a Path) -> Meters<'a> {
        Meters {
            started: Instant::now(),
            servers,
            directory,
            server_cpu: CpuMeter::start(servers),
            generator_cpu: CpuMeter::start(&[std::process::id()]),
            written_before: written_bytes(directory),
        }
    }

    pub(super) fn read(mut self) -> Usage {
        let written = written_bytes(self.directory).zip(self.written_before);
        Usage {
            time: self.started.elapsed(),
            // The time of a server that has ended is unknown.
            server_cpu: self.server_cpu.read().filter(|_| all_running(self.servers)),
            generator_cpu: self.generator_cpu.read(),
            written_bytes: written.map(|(now, before)| now.saturating_sub(before)),
        }
    }
}

/// The figures of one stretch of the mix. A figure that could not be measured is `None`.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Window {
    pub(crate) seconds: f64,
    pub(crate) per_second: f64,
    /// The processor time of all servers for each request.
    pub(crate) cpu_us: Option<f64>,
    pub(crate) generator_cpu_us: Option<f64>,
    /// The bytes of all values whose writes were acknowledged.
    pub(crate) value_bytes: u64,
    /// The bytes that reached the disk for each of those, per node.
    pub(crate) written_per_byte: Option<f64>,
    /// The time from when an update was due until its response.
    pub(crate) update_p50_ms: Option<f64>,
    pub(crate) update_p99_ms: Option<f64>,
    /// The time from when a put was due until its event, at each watcher.
    pub(crate) event_p50_ms: Option<f64>,
    pub(crate) event_p99_ms: Option<f64>,
    /// The median time of a full list.
    pub(crate) list_ms: Option<f64>,
    /// The longest time between two acknowledged writes.
    pub(crate) longest_pause_ms: f64,
    pub(crate) compactions: u64,
    /// Failed requests and interrupted watches, by cause.
    pub(crate) errors: BTreeMap<String, u64>,
    /// Incorrect responses and events, by kind.
    pub(crate) wrong: BTreeMap<String, u64>,
}

impl Window {
    pub(super) fn new(mut tally: Tally, usage: &Usage) -> Window {
        let per_request = |cpu: Option<Duration>| {
            (tally.requests > 0).then_some(cpu?.as_secs_f64() * 1e6 / tally.requests as f64)
        };
        let written_bytes = usage.written_bytes.filter(|_| tally.value_bytes > 0);
        Window {
            seconds: usage.time.as_secs_f64(),
            per_second: tally.requests as f64 / usage.time.as_secs_f64(),
            cpu_us: per_request(usage.server_cpu),
            generator_cpu_us: per_request(usage.generator_cpu),
            value_bytes: tally.value_bytes,
            written_per_byte: written_bytes
                .map(|bytes| bytes as f64 / NODES / tally.value_bytes as f64),
            update_p50_ms: percentile_ms(&mut tally.updates, 50),
            update_p99_ms: percentile_ms(&mut tally.updates, 99),
            event_p50_ms: percentile_ms(&mut tally.events, 50),
            event_p99_ms: percentile_ms(&mut tally.events, 99),
            list_ms: percentile_ms(&mut tally.lists, 50),
            longest_pause_ms: tally.longest_pause.as_secs_f64() * 1e3,
            compactions: tally.compactions,
            errors: tally.errors,
            wrong: tally.wrong,
        }
    }
}

impl fmt::Display for Window {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:.0} s, {:.0} requests/s", self.seconds, self.per_second)?;
        for (name, figure, unit) in [
            ("CPU", self.cpu_us, "µs"),
            ("written", self.written_per_byte, "bytes per byte"),
            ("update p99", self.update_p99_ms, "ms"),
            ("event p99", self.event_p99_ms, "ms"),
            ("list", self.list_ms, "ms"),
            ("longest pause", Some(self.longest_pause_ms), "ms"),
        ] {
            if let Some(figure) = figure {
                write!(f, ", {name} {figure:.1} {unit}")?;
            }
        }

        for (name, counts) in [("failed", &self.errors), ("wrong", &self.wrong)] {
            if !counts.is_empty() {
                write!(f, ", {name} {counts:?}")?;
            }
        }
        Ok(())
    }
}

fn percentile_ms(times: &mut [Duration], percent: usize) -> Option<f64> {
    if times.is_empty() {
        return None;
    }
    let (_, time, _) = times.select_nth_unstable(times.len() * percent / 100);
    Some(time.as_secs_f64() * 1e3)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn costs_are_per_request_and_per_node() {
        let mut tally = Tally { requests: 100, ..Tally::default() };
        tally.updates = (1..=200).rev().map(Duration::from_millis).collect();
        tally.wrote(1_000);
        tally.failed(&Failure::Timeout);
        tally.failed(&Failure::Wrong("a lie"));
        let usage = Usage {
            time: Duration::from_secs(2),
            server_cpu: Some(Duration::from_secs(1)),
            generator_cpu: None,
            written_bytes: Some(6_000),
        };

        let window = Window::new(tally, &usage);
        assert_eq!(window.per_second, 50.0);
        assert_eq!(window.cpu_us, Some(10_000.0));
        assert_eq!(window.written_per_byte, Some(2.0));
        assert_eq!(window.update_p99_ms.map(f64::round), Some(199.0));
        assert_eq!(window.event_p99_ms, None);
        assert_eq!(window.errors, [("timeout".to_owned(), 1)].into());
        assert_eq!(window.wrong, [("a lie".to_owned(), 1)].into());
    }
}
